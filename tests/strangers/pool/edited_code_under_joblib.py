# prints: a.py: 1 1
# prints: a.py: 2 1
# prints: a.py: 2 2
# prints: b.py: 3 2
"""joblib keeps its processes between a slot's tasks. They must not run the code from before an edit."""

import subprocess
import sys
from pathlib import Path

import plesio

JOB = """
import helper, joblib, plesio
def version():
    return f"%d {helper.VERSION}"
def task():
    return min(joblib.Parallel(2)(joblib.delayed(version)() for _ in range(4)))
def end():
    joblib.externals.loky.get_reusable_executor().shutdown()
if __name__ == "__main__":
    with plesio.connect() as client:
        print(f"{__file__[-4:]}: {client.submit(task).result()}")
        if __file__.endswith("b.py"):
            client.submit(end).result()
"""

with plesio.connect(workers=1):
    for name, script, helper in ("a.py", 1, 1), ("a.py", 2, 1), ("a.py", 2, 2), ("b.py", 3, 2):
        Path(name).write_text(JOB % script)
        Path("helper.py").write_text(f"VERSION = {helper}")
        subprocess.run([sys.executable, "-B", name], check=True)
