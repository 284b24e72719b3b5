"""Reads from the code which attributes a method or the script changes. The answer is the same in all learners and epochs."""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
import sys
import traceback
from contextlib import suppress
from types import CodeType
from typing import Any

import numpy as np
import torch

from plesio.training.prepared.place import is_library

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


def set_by_script() -> set[str]:
    """Return the attributes of a sampler that the user's running loops set, as in `loader.sampler.position = 0`.

    Such a line often assigns the value that the user's sampler has anyway, so a comparison of values cannot find it.
    """
    changed = (_changed_by(node) for block in _repeated_blocks() for node in ast.walk(block))
    return {x.attr for x in changed if isinstance(x, ast.Attribute) and "sampler" in ast.unparse(x.value).lower()}


def _repeated_blocks() -> list[ast.AST]:
    """Return the user's loops that run now, and the user's functions that run inside them."""
    blocks = list[ast.AST]()
    for frame, line in reversed([x for x in traceback.walk_stack(sys._getframe()) if not is_library(x[0])]):
        repeated = frame.f_code.co_name if blocks else None
        with suppress(SyntaxError):  # the user has edited the file since its start
            for x in ast.walk(ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))):
                if isinstance(x, ast.For | ast.While) or (isinstance(x, ast.FunctionDef) and x.name == repeated):
                    blocks += [x] if x.lineno <= line <= (x.end_lineno or 0) else []
    return blocks


def _changed_by(node: ast.AST) -> ast.AST | None:
    """Return `x` if this node is the target in `x = 0` or `x[:] = 0`, or the method in `x.clear()`."""
    if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
        return node
    if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
        return node.value
    return node.value if isinstance(node, ast.Attribute) and node.attr in REFILLING else None


def _is_unmarked(value: Any) -> bool:
    if isinstance(value, np.ndarray | torch.Tensor):
        return str(value.dtype).endswith("bool") and not value.any()
    if isinstance(value, list):
        return bool(value) and all(x is False for x in value)
    return isinstance(value, set) and not value
