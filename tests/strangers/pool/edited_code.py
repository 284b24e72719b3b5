# One pool stays up. The user edits a script and its helper, and then runs another project with the same file names.
# prints: script 1 helper 1
# prints: script 2 helper 1
# prints: script 2 helper 2
# prints: script 2 helper 3
# prints: script 4 helper 4
# prints: "script 5 helper 5"
# prints: "script 5 helper 6"
import subprocess
from pathlib import Path

import plesio

JOB = """
import helper, plesio
def version(record=None):
    return f"script %d helper {helper.VERSION}"
if __name__ == "__main__":
    print(plesio.connect().submit(version).result())
"""


def edit_and_run(project, script, helper, command):
    Path(project).mkdir(exist_ok=True)
    Path(project, "job.py").write_text(JOB % script)
    Path(project, "helper.py").write_text(f"VERSION = {helper}")
    subprocess.run(command, shell=True, check=True)


with plesio.connect(workers=1):
    edit_and_run("a", 1, 1, "python a/job.py")
    edit_and_run("a", 2, 1, "python a/job.py")
    edit_and_run("a", 2, 2, "python a/job.py")
    edit_and_run("b", 2, 3, "python b/job.py")
    edit_and_run("a", 4, 4, "plesio submit --wait a/job.py:version")
    Path("in.jsonl").write_text("{}\n")
    edit_and_run("a", 5, 5, "plesio map a/job.py:version in.jsonl --out one && cat one/part*")
    edit_and_run("a", 5, 6, "plesio map a/job.py:version in.jsonl --out two && cat two/part*")
