# exit: 1
# prints: ...does not hold lock 'report'; release a lock in the same thread or asyncio task, and with the same Lock object...
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.lock("report").acquire()
        client.lock("report").release()
