# exit: 1
# prints: ...name is 42; it must be of type str
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        user_id = 42
        with client.lock(user_id):
            print("updated")
