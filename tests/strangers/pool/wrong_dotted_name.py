# exit: 1
# prints: ...'math.sqrt' is not the name of a function; write package.module:function or script.py:function
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit("math.sqrt", 2).result())
