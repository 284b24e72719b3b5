"""Reads from an object's code which attributes its methods change. The answer is the same in all learners and epochs."""

from __future__ import annotations

import dis
import inspect
from contextlib import suppress
from types import CodeType
from typing import Any

import numpy as np
import torch

REFILLING = {"clear", "extend", "fill", "fill_", "zero_"}  # calls that change a container
REWINDING = "reset", "refill", "rewind", "set_", "shuffle"  # `__init__` and the script may both call such methods


def _codes(kind: type, name: str) -> list[CodeType]:
    """Return the code of a method or a setter, of what its decorators wrap, and of the inherited methods that it calls."""
    codes = list[CodeType]()
    for member in (vars(base)[name] for base in kind.__mro__ if name in vars(base)):
        own, waiting = list[Any](), [member.fset if isinstance(member, property) else member]
        while waiting:
            if inspect.isfunction(function := waiting.pop()) and function not in own:
                own.append(function)
                for cell in function.__closure__ or ():
                    with suppress(ValueError):  # the cell is empty
                        waiting.append(cell.cell_contents)
        codes += (function.__code__ for function in own)
        if not any(name in function.__code__.co_names for function in own):
            break
    return codes


def _instructions(owner: Any, *methods: str) -> dict[str, list[dis.Instruction]]:
    """Return the instructions of these methods, and of the object's methods that they call, by the method's name."""
    found, waiting = dict[str, list[dis.Instruction]](), list(methods)
    while waiting:
        if (name := waiting.pop()) not in found:
            for code in (codes := _codes(type(owner), name)):
                codes += filter(inspect.iscode, code.co_consts)
                found.setdefault(name, []).extend(dis.get_instructions(code))
                waiting += code.co_names
    return found


def assigned(owner: Any, *methods: str) -> set[str]:
    """Return the attributes that these methods assign, and "[]" if they change a container."""
    steps = [step for method in _instructions(owner, *methods).values() for step in method]
    refills = any(x.opname in ("STORE_SUBSCR", "STORE_SLICE") or str(x.argval) in REFILLING for x in steps)
    return {x.argval for x in steps if x.opname == "STORE_ATTR"} | ({"[]"} if refills else set())


def script_may_rewind(sampler: Any) -> bool:
    """Return whether the script may rewind this unused sampler between its loops. Without that, a second loop may never end.

    The signs are a public method that changes the sampler, or an empty set or mask, which probably marks used samples.
    """
    if any(map(_is_unmarked, getattr(sampler, "__dict__", {}).values())):
        return True
    others = {*_instructions(sampler, "__iter__", "__len__"), "state_dict", "load_state_dict"}
    others |= {name for name in _instructions(sampler, "__init__") if not name.startswith(REWINDING)}
    public = [name for name in dir(type(sampler)) if not name.startswith("_") and name not in others]
    return bool(assigned(sampler, *public) - {"epoch", "_epoch"})


def _is_unmarked(value: Any) -> bool:
    if isinstance(value, np.ndarray | torch.Tensor):
        return str(value.dtype).endswith("bool") and not value.any()
    if isinstance(value, list):
        return bool(value) and all(x is False for x in value)
    return isinstance(value, set) and not value
