# prints: ...another task has loaded its own module 'plugin'...
# prints: ...another task has loaded its own module 'util'...
# never: a has got b
"""Two programs have their own `util.py`. A coroutine imports it after the other program's task has run in its slot."""

import subprocess
import sys
import time
from pathlib import Path

import plesio

PROGRAM = """
import asyncio, os, sys, plesio
from importlib import import_module

async def name(waits):
    if waits:
        os.mkdir("runs-now")
        while not os.path.exists("go"):  # during a wait for the pool, a spare slot could get the other task
            await asyncio.sleep(0.01)
    names = []
    for load in (lambda: import_module("plugin"), load_settings):
        try:
            names.append(load().NAME)
        except Exception as error:
            names.append(str(error))
    return names

def load_settings():
    import settings
    return settings

if __name__ == "__main__":
    future = plesio.connect().submit(name, sys.argv[1] == "a", retries=0, timeout_s=120)
    for text in future.result(120):
        print(sys.argv[1], "has got", text)
"""

for program in "ab":
    Path(program).mkdir()
    Path(program, "util.py").write_text(f"NAME = {program!r}")
    Path(program, "plugin.py").write_text(f"NAME = {program!r}")
    Path(program, "settings.py").write_text("from util import NAME")
    Path(program, f"{program}_main.py").write_text(PROGRAM)

with plesio.connect(workers=1):
    first = subprocess.Popen([sys.executable, "a/a_main.py", "a"])
    while first.poll() is None and not Path("runs-now").exists():
        time.sleep(0.01)
    subprocess.run([sys.executable, "b/b_main.py", "b"], timeout=120)
    Path("go").touch()
    first.wait(120)
