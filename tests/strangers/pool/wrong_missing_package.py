# exit: 1
# prints: ...cannot import 'thumbnails:resize'...install the function's package on the worker's machine...
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit("thumbnails:resize", "cat.jpg").result())
