# Only the tasks import the helper. A program must not get results from two versions of it.
# prints: first: 1
# prints: ...helper.py on this worker differs from the file that submitted the task...
# prints: after a new import: 22
import importlib
import pathlib
import sys

import plesio

JOBS = """
def first():
    import helper
    return helper.VALUE
def second():
    import helper
    return helper.VALUE
"""

if __name__ == "__main__":
    pathlib.Path("helper.py").write_text("VALUE = 1\n")
    pathlib.Path("jobs.py").write_text(JOBS)
    importlib.invalidate_caches()
    jobs = importlib.import_module("jobs")
    with plesio.connect(workers=1) as client:
        print("first:", client.submit(jobs.first).result(100))
        pathlib.Path("helper.py").write_text("VALUE = 22\n")
        print("second:", client.submit(jobs.second).exception(100))
        del sys.modules["jobs"]
        print("after a new import:", client.submit(importlib.import_module("jobs").second).result(100))
