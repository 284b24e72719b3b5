# Only the tasks import the helper. A program must not get results from two versions of it.
# prints: first: 1
# prints: ...helper.py on this worker differs from the file that submitted the task...
import pathlib

import plesio


def first():
    import helper

    return helper.VALUE


def second():
    import helper

    return helper.VALUE


if __name__ == "__main__":
    pathlib.Path("helper.py").write_text("VALUE = 1\n")
    with plesio.connect(workers=1) as client:
        print("first:", client.submit(first).result(100))
        pathlib.Path("helper.py").write_text("VALUE = 22\n")
        print("second:", client.submit(second).exception(100))
