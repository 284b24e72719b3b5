# exit: 1
# prints: ...workers cannot import <lambda>, ... define it at the top level of a module
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(lambda x: x + 1, 1).result())
