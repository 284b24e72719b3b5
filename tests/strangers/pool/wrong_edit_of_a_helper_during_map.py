# The function imports its helper late. The helper is edited, and then another program submits a task.
# prints: ...names was edited after the map began...add --restart...
# prints: new results: False
from pathlib import Path

import plesio
from plesio.batch.mapping import map_records

helper = Path("names.py")


def label(record):
    import names

    return names.slowly()


def edit(progress):
    if progress.records and "old" in helper.read_text():
        helper.write_text("def slowly(): return 'new'")
        with plesio.connect() as other:
            other.submit(abs, 1).result()


if __name__ == "__main__":
    helper.write_text("import time\ndef slowly(): return time.sleep(0.02) or 'old'")
    Path("in.jsonl").write_text("1\n" * 1000)
    try:
        map_records(label, "in.jsonl", "out", pool=lambda: plesio.connect(workers=1), batch=1, part_records=8, progress=edit)
    except plesio.errors.PlesioError as error:
        print(error)
    print("new results:", "new" in "".join(map(Path.read_text, Path("out").glob("part-*"))))
