"""Finds global variables that a program changes, and that its task reads. A worker has only their values from the import.

The search reads only the file of the task's function. It prefers a missed variable to a false warning.
"""

from __future__ import annotations

import ast
import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

type Access = tuple[object, ...]  # a variable, and its attributes or keys: `config.limits["low"]` is (config, limits, low)

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
CHANGING_METHODS = frozenset(
    {"update", "setdefault", "append", "extend", "add", "insert", "pop", "remove", "clear", "sort", "load_state_dict"}
)
CHANGED = (
    "this program changes the global variable {0}, which {1} reads, but workers have only the value from the file's "
    "import; pass the value to {1} as an argument"
)


class GlobalUses(NamedTuple):
    """What a piece of code does with global variables. `calls`: the names that it calls directly."""

    reads: set[Access]
    writes: set[Access]
    calls: set[object]


def main_guards(statements: Iterable[ast.stmt]) -> list[ast.If]:
    """Return the statements `if __name__ == "__main__":`."""
    return [x for x in statements if isinstance(x, ast.If) and ast.unparse(x.test) == "__name__ == '__main__'"]


def changed_variable(statements: list[ast.stmt], function: str, values: Mapping[str, Any]) -> str:
    """Return a variable that `function` reads, and that the program changes after the import; '' if none is found.

    `statements`: those of the function's file. `values`: the module's global variables in this program.
    """
    guards = main_guards(statements)
    imported = [x for x in statements if x not in guards]
    functions = {x.name: _uses(x.body, _local_names(x)) for x in imported if isinstance(x, DEFINITIONS)}
    plain = [x for x in imported if not isinstance(x, DEFINITIONS)]
    decorators = [y for x in imported for y in getattr(x, "decorator_list", ())]
    task = _with_functions(GlobalUses({(function.partition(".")[0],)}, set(), set()), functions)
    at_import = _uses([*plain, *decorators], set())
    in_functions = _with_functions(at_import._replace(writes=set()), functions)
    if in_functions.calls & {"exec", "globals"}:  # the import can change any variable
        return ""
    variables = {x[0] for x in at_import.writes} | {x.name for x in imported if isinstance(x, ast.ClassDef)}
    variables -= {x[0] for x in task.writes | in_functions.writes}
    reads = [x for x in task.reads if x[0] in variables and not _is_imported(x[0], plain)]
    read_at_import = {x[0] for x in in_functions.reads}
    changes = [y for x, first in _literals(plain, read_at_import) for y in _differences((x,), values.get(x, first), first)]
    if values.get("__name__") == "__main__":
        changes += _with_functions(_uses([y for x in guards for y in x.body], set()), functions, only_calls=True).writes
    found = (str(x[0]) for x in reads for y in changes if x[: len(y)] == y[: len(x)])
    return min(found, default="")


def _differences(access: Access, value: object, literal: object) -> list[Access]:
    """Return the parts of a variable whose value is no longer that of its literal."""
    if type(value) is dict and type(literal) is dict:
        return [x for key in {*value, *literal} for x in _differences((*access, key), value.get(key), literal.get(key))]
    with contextlib.suppress(Exception):  # a list may now contain an object, such as an array, that cannot be compared
        if type(value) is type(literal) and value == literal:
            return []
    return [access]


def _is_imported(name: object, statements: list[ast.stmt]) -> bool:
    aliases = (y for x in statements for y in ast.walk(x) if isinstance(y, ast.alias))
    return any(name == (x.asname or x.name.partition(".")[0]) or x.name == "*" for x in aliases)


def _literals(statements: list[ast.stmt], read: set[object]) -> Iterator[tuple[str, object]]:
    """Yield the name and value of each variable that the import assigns only once, with a literal.

    Skip a container that is empty, as a cache or a registry is. Also skip it if the import reads it, and so may change it.
    """
    names = [y for x in statements for y in ast.walk(x) if isinstance(y, ast.Name)]
    stored, mentioned = Counter(x.id for x in names if isinstance(x.ctx, ast.Store)), Counter(x.id for x in names)
    for statement in statements:
        match statement:
            case ast.Assign([ast.Name(name)], node) | ast.AnnAssign(ast.Name(name), _, node) if node and stored[name] == 1:
                with contextlib.suppress(ValueError, TypeError):  # not a literal
                    value = ast.literal_eval(node)
                    if isinstance(node, ast.Constant) or (value and mentioned[name] == 1 and name not in read):
                        yield name, value


def _with_functions(first: GlobalUses, functions: dict[str, GlobalUses], only_calls: bool = False) -> GlobalUses:
    """Add the uses of each function that the code mentions, directly or not. `only_calls`: of each that it calls."""
    total, pending, left = GlobalUses(set(), set(), set()), [first], dict(functions)
    while pending:
        uses = pending.pop()
        total = GlobalUses(total.reads | uses.reads, total.writes | uses.writes, total.calls | uses.calls)
        names = uses.calls if only_calls else {x[0] for x in uses.reads}
        pending += [left.pop(name) for name in list(left) if name in names]
    return total


def _local_names(definition: ast.AST) -> set[str]:
    nodes = list(ast.walk(definition))
    bound = {x.id for x in nodes if isinstance(x, ast.Name) and not isinstance(x.ctx, ast.Load)}
    bound |= {x.arg for x in nodes if isinstance(x, ast.arg)}
    return bound - {name for x in nodes if isinstance(x, ast.Global) for name in x.names}


def _uses(code: Iterable[ast.AST], local: set[str]) -> GlobalUses:
    uses, pending = GlobalUses(set(), set(), set()), [(node, local) for node in code]
    while pending:
        node, hidden = pending.pop()
        if isinstance(node, (*DEFINITIONS, ast.Lambda, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)):
            hidden = hidden | _local_names(node)
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.Call) and (access := _access(node.func)) and access[0] not in hidden:
            uses.calls.update(access if len(access) == 1 else ())
            if len(access) > 1:  # a method may read all of its object; `get` reads one key
                key = [x.value for x in node.args[:1] if access[-1] == "get" and isinstance(x, ast.Constant)]
                (uses.writes if access[-1] in CHANGING_METHODS else uses.reads).add((*access[:-1], *key))
                children.remove(node.func)
        elif (access := _access(node)) and access[0] not in hidden:
            (uses.reads if isinstance(getattr(node, "ctx", None), ast.Load) else uses.writes).add(access)
            children = [x.slice for x in ast.walk(node) if isinstance(x, ast.Subscript)]
        pending += [(child, hidden) for child in children]
    return uses


def _access(node: ast.AST) -> Access:
    """Return the variable, attributes and keys that an expression names, up to its first computed key; else ()."""
    match node:
        case ast.Name(name):
            return (name,)
        case ast.Attribute(inner, key) | ast.Subscript(inner, ast.Constant(key)) if not _has_computed_key(inner):
            return (*access, key) if (access := _access(inner)) else ()
        case ast.Attribute(inner) | ast.Subscript(inner):
            return _access(inner)
    return ()


def _has_computed_key(node: ast.AST) -> bool:
    return any(isinstance(x, ast.Subscript) and not isinstance(x.slice, ast.Constant) for x in ast.walk(node))
