"""Finds global variables that a program changes, and that its task reads. A worker has only their values from the import.

The search reads one file; `imported_globals` combines several. It prefers a missed variable to a false warning.
"""

from __future__ import annotations

import ast
import contextlib
import functools
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

type Access = tuple[object, ...]  # a variable, and its attributes or keys: `config.limits["low"]` is (config, limits, low)

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
CHANGING_METHODS = frozenset({"update", "setdefault", "append", "extend", "add", "insert", "pop", "remove", "clear", "sort"})
CHANGED = (
    "this program changes the global variable {0}, which {1} reads, but workers have only the value from the file's "
    "import; pass the value to {1} as an argument"
)


@dataclass
class GlobalUses:
    """What a piece of code does with global variables.

    `calls`: the names that it calls. `by_method`: the objects of which it calls one of the CHANGING_METHODS.
    `methods`: the attributes that it calls, such as a function of an imported module.
    """

    reads: set[Access] = field(default_factory=set)
    writes: set[Access] = field(default_factory=set)
    by_method: set[Access] = field(default_factory=set)
    calls: set[object] = field(default_factory=set)
    methods: set[Access] = field(default_factory=set)

    def changed_names(self) -> set[object]:
        return {x[0] for x in self.writes | self.by_method}


def main_guards(statements: Iterable[ast.stmt]) -> list[ast.If]:
    """Return the statements `if __name__ == "__main__":`."""
    comparisons = (x for x in statements if isinstance(x, ast.If) and isinstance(x.test, ast.Compare))
    return [x for x in comparisons if ast.unparse(x.test) == "__name__ == '__main__'"]


class FileGlobals:
    """The uses of global variables in a file. One instance serves all functions of the file."""

    def __init__(self, source: bytes) -> None:
        statements: list[ast.stmt] = []
        with contextlib.suppress(SyntaxError, ValueError):  # the file was edited, which the worker reports
            statements = ast.parse(source).body
        self._source, self.statements, guards = source, statements, main_guards(statements)
        imported = [y for x in statements for y in (x.orelse if isinstance(x, ast.If) and x in guards else [x])]
        plain = [x for x in imported if not isinstance(x, DEFINITIONS)]
        self._definitions = {x.name: _uses(x.body, _local_names(x)) for x in imported if isinstance(x, DEFINITIONS)}
        self._bases = {x.name: _uses(x.bases).reads for x in imported if isinstance(x, ast.ClassDef)}
        self._classes = {x.name for x in imported if isinstance(x, ast.ClassDef)}
        self._main = self._with_definitions(_uses([y for x in guards for y in x.body]), self._classes, only_calls=True)
        decorators = [ast.Call(y, [], []) for x in imported for y in getattr(x, "decorator_list", ())]
        at_import, decorating = _uses(plain), _uses(decorators).calls
        arguments = _uses(y for x in decorators if isinstance(x.func, ast.Call) for y in (*x.func.args, *x.func.keywords))
        mentioned = at_import.reads | arguments.reads | {(x,) for x in decorating}
        indirect = self._with_definitions(GlobalUses(mentioned, calls=at_import.calls))
        self._imported, self._used_by_import = imported, {x[0] for x in indirect.reads}
        nodes = [y for x in plain for y in ast.walk(x)]
        aliases = {x.asname or x.name.partition(".")[0] for x in nodes if isinstance(x, ast.alias)}
        can_change_any = "*" in aliases or indirect.calls & {"exec", "globals"}
        names = (at_import.changed_names() | self._classes) - indirect.changed_names() - aliases
        self._variables = set() if can_change_any else names
        self._literals, self._at_import = dict(_literals(plain, nodes, self._used_by_import)), at_import

    @functools.cached_property
    def imports(self) -> dict[object, tuple[str, ...]]:
        """For each imported name: the module, which may be relative, followed by the name in that module, if any."""
        found: dict[object, tuple[str, ...]] = {}
        for node in (y for x in self.statements for y in ast.walk(x)):
            if isinstance(node, ast.ImportFrom):
                found |= {x.asname or x.name: ("." * node.level + (node.module or ""), x.name) for x in node.names}
            elif isinstance(node, ast.Import):
                found |= {x.asname or (top := x.name.partition(".")[0]): (x.name if x.asname else top,) for x in node.names}
        return found

    def program(self, with_import: bool) -> GlobalUses:
        """Return the uses of global variables under the main guard. `with_import`: add those of the file's top level."""
        parts = (self._main, self._at_import) if with_import else (self._main,)
        total = GlobalUses(*(set().union(*sets) for sets in zip(*(vars(x).values() for x in parts), strict=True)))
        return self._with_definitions(total, self._classes, only_calls=True)

    def used_by(self, function: str) -> GlobalUses:
        """Return the uses of global variables in a function, and in the file's functions that it mentions."""
        return self._with_definitions(GlobalUses({(own := function.partition(".")[0],)}), self._classes - {own})

    def differences(self, name: str, values: Mapping[str, Any]) -> list[Access] | None:
        """Return the parts of a variable that differ from its literal; None if it has no literal."""
        if name not in self._literals:
            return None
        return _differences((name,), values.get(name, self._literals[name]), self._literals[name])

    def code_for(self, function: str, all_variables: bool = True) -> bytes:
        """Return the lines that a worker can run when it imports the file, and calls this function.

        `all_variables`: include the assignments of variables that neither the function nor the import reads.
        """
        reads = self._with_definitions(GlobalUses({(function.partition(".")[0],)})).reads
        while bases := self._bases_of(reads) - reads:
            reads |= self._with_definitions(GlobalUses(bases)).reads
        used, lines = self._used_by_import | {x[0] for x in reads}, self._source.splitlines()
        found = (x for x in self._imported if not isinstance(x, DEFINITIONS) or x.name in used)
        found = (x for x in found if all_variables or not _assigns_only(x) or _assigns_only(x) & used)
        return b"\n".join(line for x in found for line in lines[x.lineno - 1 : x.end_lineno])

    def _bases_of(self, reads: set[Access]) -> set[Access]:
        return {base for x in reads for base in self._bases.get(str(x[0]), ())}

    def changed_variable(self, function: str, values: Mapping[str, Any]) -> str:
        """Return a variable that `function` reads, and that the program changes after the import; '' if none is found.

        `values`: the module's global variables in this program.
        """
        start = GlobalUses({(function.partition(".")[0],)})
        variables = self._variables - self._with_definitions(start).changed_names()
        reads = self.used_by(function).reads
        reads = {x for x in reads if x[0] in variables and (len(x) > 1 or x[0] not in self._classes)}
        changes = [y for name in {str(x[0]) for x in reads} for y in self._changes(name, values)]
        return min((str(x[0]) for x in reads for y in changes if x[: len(y)] == y[: len(x)]), default="")

    def _changes(self, name: str, values: Mapping[str, Any]) -> list[Access]:
        """Return the changed parts of a variable. Compare it with its literal if it has one; otherwise read the script."""
        is_container = issubclass(type(values.get(name)), dict | list | set | deque)  # `isinstance` would load a lazy proxy
        writes = self._main.writes | (self._main.by_method if is_container else set())
        in_main = [x for x in writes if x[0] == name and values.get("__name__") == "__main__"]
        if (differing := self.differences(name, values)) is None:
            return in_main
        may_be_registry = self._literals[name] in ({}, [], set()) and not in_main  # other modules' imports may fill it
        return [] if may_be_registry else differing

    def _with_definitions(self, first: GlobalUses, skipped: Collection[str] = (), only_calls: bool = False) -> GlobalUses:
        """Add the uses of each function or class that the code mentions, directly or not. `only_calls`: that it calls."""
        total, pending, seen = GlobalUses(), [first], set[object](skipped)
        while pending:
            uses = pending.pop()
            for part, found in vars(uses).items():
                getattr(total, part).update(found)
            names = (uses.calls if only_calls else {x[0] for x in uses.reads}) - seen
            seen |= names
            pending += [self._definitions[str(x)] for x in names if x in self._definitions]
        return total


def _assigns_only(statement: ast.stmt) -> set[object]:
    """Return the variable if the statement is an assignment of one variable; otherwise an empty set."""
    match statement:
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            return {name}
    return set()


def _differences(access: Access, value: object, literal: object) -> list[Access]:
    """Return the parts of a variable whose value is no longer that of its literal."""
    if type(value) is dict and type(literal) is dict:
        return [x for key in {*value, *literal} for x in _differences((*access, key), value.get(key), literal.get(key))]
    with contextlib.suppress(Exception):  # a list may now contain an object, such as an array, that cannot be compared
        if value == literal:
            return []
    return [access]


def _literals(statements: list[ast.stmt], nodes: list[ast.AST], read: set[object]) -> Iterator[tuple[str, object]]:
    """Yield the name and value of each variable that the import assigns only once, with a literal.

    `nodes`: all nodes of the statements. `read`: the names that the import reads. It might change such a container.
    """
    names = [x for x in nodes if isinstance(x, ast.Name)]
    stored, mentioned = Counter(x.id for x in names if isinstance(x.ctx, ast.Store)), Counter(x.id for x in names)
    for statement in statements:
        match statement:
            case ast.Assign([ast.Name(name)], node) | ast.AnnAssign(ast.Name(name), _, node) if node and stored[name] == 1:
                if isinstance(node, ast.Constant) or (mentioned[name] == 1 and name not in read):
                    with contextlib.suppress(ValueError, TypeError):  # not a literal
                        yield name, ast.literal_eval(node)


def _local_names(definition: ast.AST) -> set[str]:
    nodes = list(ast.walk(definition))
    bound = {x.id for x in nodes if isinstance(x, ast.Name) and not isinstance(x.ctx, ast.Load)}
    bound |= {x.arg for x in nodes if isinstance(x, ast.arg)}
    return bound - {name for x in nodes if isinstance(x, ast.Global) for name in x.names}


def _uses(code: Iterable[ast.AST], local: Iterable[str] = ()) -> GlobalUses:
    uses, outermost = GlobalUses(), set(local)
    pending = [(node, outermost) for node in code]
    while pending:
        node, hidden = pending.pop()
        if isinstance(node, (*DEFINITIONS, ast.Lambda, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)):
            hidden = hidden | _local_names(node)
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.Call) and (access := _access(node.func)) and access[0] not in hidden:
            uses.calls.update(access if len(access) == 1 else ())
            if len(access) > 1:  # a method may read all of its object; `get` reads one key
                key = [x.value for x in node.args[:1] if access[-1] == "get" and isinstance(x, ast.Constant)]
                kind = uses.writes if access[-1] == "load_state_dict" else uses.reads
                (uses.by_method if access[-1] in CHANGING_METHODS else kind).add((*access[:-1], *key))
                uses.methods.add(access)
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
