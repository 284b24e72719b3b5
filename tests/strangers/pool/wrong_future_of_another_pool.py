# exit: 1
# prints: ...task 1-1 belongs to another pool; pass future.result() instead of the future
import plesio

if __name__ == "__main__":
    with plesio.connect(folder="a", workers=1) as a, plesio.connect(folder="b", workers=1) as b:
        one, two = a.submit(abs, 1), b.submit(abs, 2)
        print(b.submit(max, one, 0).result())
