# A library that was imported halfway often cannot be imported again, as torch cannot. Later tasks need it.
# prints: first: timed out
# prints: second: 42
import pathlib
import sys

import plesio

LIBRARY = """
import builtins, os, signal, time
assert not hasattr(builtins, "has_begun"), "this library can only be initialized once per process"
builtins.has_begun = True
if not os.path.exists("slept"):
    open("slept", "w").close()
    time.sleep(0.1)
    while signal.getitimer(signal.ITIMER_REAL)[0]:  # until the task's timeout
        time.sleep(0.01)
    time.sleep(0.1)
VALUE = 42
"""


def work(folder):
    sys.path.append(folder)
    import fragile

    print("a file named a\udcff")
    return fragile.VALUE


if __name__ == "__main__":
    (folder := pathlib.Path("site-packages").absolute()).mkdir()
    (folder / "fragile.py").write_text(LIBRARY)
    with plesio.connect(workers=1) as client:
        print("first:", client.submit(work, str(folder), timeout_s=2).exception(100).kind)
        pathlib.Path("slept").touch()
        print("second:", client.submit(work, str(folder)).result(100))
