# prints: refused: ...bill.py on this worker differs from the file that submitted the task...
# prints: after a reload: 5
# never: new code for the old program
"""A module is edited while a program runs that has imported it. The program's arguments are meant for the old code."""

import functools
import importlib
from pathlib import Path

import plesio
from plesio.errors import TaskFailed

if __name__ == "__main__":
    file = Path(__file__).with_name("bill.py")
    file.write_text("def refund(euros):\n    return 100 * euros\ndef log(text):\n    pass\n")
    bill = importlib.import_module("bill")
    with plesio.connect(workers=1) as client:
        bill.log = functools.wraps(bill.log)(lambda text: print(text))  # this does not execute the module again
        file.write_text("def refund(cents):\n    return cents\n")
        try:
            print("new code for the old program:", client.submit(bill.refund, 5).result(100))
        except TaskFailed as error:
            print("refused:", error)
        print("after a reload:", client.submit(importlib.reload(bill).refund, 5).result(100))
