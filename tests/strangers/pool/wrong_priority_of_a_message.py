# exit: 1
# prints: ...priority is 'high'; it must be of type int
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.queue("mail").put("hello", priority="high").result(60)
