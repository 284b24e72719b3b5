# The function's file is edited during a map, and then another program submits a task.
# prints: ...labels.py was edited after the map began...add --restart...
# prints: new results: False
from pathlib import Path

import plesio
from plesio.batch.mapping import map_records

code = Path("labels.py")


def edit(progress):
    if "old" in code.read_text() and Path("called").exists():
        code.write_text(code.read_text().replace("old", "new"))
        with plesio.connect() as other:
            other.submit(abs, 1).result()


if __name__ == "__main__":
    code.write_text(
        "import time\ndef label(n):\n    open('called', 'w').close()\n    time.sleep(0.02)\n    return 'old'"
    )
    Path("in.jsonl").write_text("1\n" * 1000)
    with plesio.connect(workers=1) as client:
        try:
            map_records("labels.py:label", "in.jsonl", "out", pool=client, batch=1, part_records=8, progress=edit)
        except plesio.errors.TaskFailed as error:
            print(error)
    print("new results:", any("new" in part.read_text() for part in Path("out").glob("part-*")))
