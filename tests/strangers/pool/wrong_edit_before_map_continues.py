# A map is interrupted. An edit of its helper matters, and an edit of another module on the same worker does not.
# prints: rates was edited after the map began...restore the code...add --restart...
# prints: continued: True {'2'}
import contextlib
from pathlib import Path

import plesio
from plesio.batch.mapping import map_records

PRICES = """import os, time
from rates import RATE
def price(n):
    time.sleep(0 if os.path.exists("fast") else 0.02)
    return n * RATE
"""


def press_ctrl_c(progress):
    if progress.records:
        Path("fast").touch()
        raise KeyboardInterrupt


def convert(client, rate, other, **options):
    Path("rates.py").write_text(f"RATE = {rate}")
    Path("other.py").write_text(f"import rates\ndef get(): return {other}")
    client.submit("other:get").result()
    return map_records("prices.py:price", "in.jsonl", "out", pool=client, batch=1, part_records=16, **options)


if __name__ == "__main__":
    Path("prices.py").write_text(PRICES)
    Path("in.jsonl").write_text("1\n" * 500)
    with plesio.connect(workers=1) as client:
        with contextlib.suppress(KeyboardInterrupt):
            convert(client, rate=2, other=0, progress=press_ctrl_c)
        try:
            convert(client, rate=3, other=0)
        except plesio.errors.UserError as error:
            print(error)
        summary = convert(client, rate=2, other=1)
    print("continued:", summary.resumed_from > 0, {n for p in Path("out").glob("part-*") for n in p.read_text().split()})
