# prints: before the edit: 500
# prints: executed again: 5
# prints: lazy: 5
"""A program executes an edited module without `importlib.reload`, as a debugger does. Its tasks must run the new code."""

import importlib.util
import sys
from pathlib import Path

import plesio

OLD, NEW = "def refund(euros):\n    return 100 * euros\n", "def refund(cents):\n    return cents\n"


def load(name, make_loader):
    Path(__file__).with_name(f"{name}.py").write_text(OLD)
    importlib.invalidate_caches()
    spec = importlib.util.find_spec(name)
    spec.loader = make_loader(spec.loader)
    sys.modules[name] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":
    bill, lazy = load("bill", lambda loader: loader), load("lazy_bill", importlib.util.LazyLoader)
    with plesio.connect(workers=1) as client:
        print("before the edit:", client.submit(bill.refund, 5).result(100))
        for name in ("bill.py", "lazy_bill.py"):
            Path(__file__).with_name(name).write_text(NEW)
        bill.__spec__.loader.exec_module(bill)
        print("executed again:", client.submit(bill.refund, 5).result(100))
        print("lazy:", client.submit(lazy.refund, 5).result(100))
