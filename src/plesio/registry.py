"""The names of codecs, strategies, stores and policies. A class is imported when its name is used for the first time.

CONTRIBUTING.md says how to add a class. Codecs can also come from other installed packages, which register them
under the entry point group `plesio.codecs`.
"""

from __future__ import annotations

import difflib
import functools
import importlib
from typing import TYPE_CHECKING, Any

from plesio.errors import UnknownName, UserError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint


class Registry(dict[str, str]):
    """Maps names to the classes of one kind, such as codecs. A class is written as "module:Class".

    `group`: the entry point group in which other packages can register more classes of this kind.
    """

    def __init__(self, kind: str, classes: dict[str, str], group: str = "") -> None:
        super().__init__(classes)
        self.kind = kind
        self.group = group

    def check(self, name: str) -> None:
        """Raise UnknownName, with a similar name or all names, if `name` is not registered. Does not import the class."""
        known = {*self, *_installed(self.group)}
        if name not in known:
            similar = difflib.get_close_matches(name, known, n=1)
            advice = f"did you mean {similar[0]!r}?" if similar else f"known are: {', '.join(sorted(known))}"
            if self.group:
                install = f"If another package defines this {self.kind}, install that package on this machine"
                advice += f" {install}" if similar else f". {install}"
            raise UnknownName(f"{self.kind} {name!r} is unknown; {advice}")

    def load(self, name: str) -> Any:
        """Import and return the class. Raises UnknownName, or UserError if the package that registers it is broken."""
        if name not in self:
            self.check(name)
            return self._load_installed(name, _installed(self.group)[name])
        module, _, attribute = self[name].partition(":")
        return getattr(importlib.import_module(module), attribute)

    def _load_installed(self, name: str, entries: list[EntryPoint]) -> Any:
        what = f"{self.kind} {name!r}"
        packages = sorted(entry.dist.name if entry.dist else entry.value for entry in entries)
        if len(entries) > 1:
            raise UserError(f"{what} is registered by the packages {' and '.join(packages)}; uninstall all but one")
        try:
            found = entries[0].load()
        except Exception as error:  # The package's code may raise anything.
            raise UserError(
                f"{what} of the package {packages[0]!r} cannot be loaded: {error!r}; repair or uninstall the package"
            ) from error
        if getattr(found, "name", None) != name:
            raise UserError(
                f"the package {packages[0]!r} registers {entries[0].value} as {what}, but the attribute `name` of the class "
                "is different; correct it in the package, or uninstall the package"
            )
        return found


@functools.cache
def _installed(group: str) -> dict[str, list[EntryPoint]]:
    """Return the entry points of a group, by name. Several packages may have registered the same name."""
    from importlib.metadata import entry_points

    found: dict[str, list[EntryPoint]] = {}
    for entry in entry_points(group=group) if group else ():
        found.setdefault(entry.name, []).append(entry)
    return found


CODECS = Registry(
    "codec",
    {
        "none": "plesio.codecs.cast:Identity",
        "bf16": "plesio.codecs.cast:Bf16",
        "fp16": "plesio.codecs.cast:Fp16",
        "int8": "plesio.codecs.int8:Int8",
        "int4": "plesio.codecs.int4:Int4",
        "int2": "plesio.codecs.int2:Int2",
        "nf4": "plesio.codecs.nf4:NF4",
        "codebook": "plesio.codecs.codebook:Codebook",
        "sign": "plesio.codecs.sign:Sign",
        "topk": "plesio.codecs.topk:TopK",
        "randomk": "plesio.codecs.randomk:RandomK",
        "powersgd": "plesio.codecs.powersgd:PowerSGD",
    },
    group="plesio.codecs",
)

# All codecs whose names can occur in packets. Users cannot choose "pieces", but other codecs use it in their packets.
STAGES = Registry("codec", CODECS | {"pieces": "plesio.codecs.pieces:Pieces"}, CODECS.group)

# Codecs that only choose one of CODECS for each tensor. The packet contains the name of the chosen codec.
COMPOSED = Registry("codec", {"byrole": "plesio.codecs.roles:ByRole", "adaptive": "plesio.codecs.adaptive:Adaptive"})

STRATEGIES = Registry(
    "strategy",
    {
        "sync": "plesio.training.strategies.presets:Sync",
        "stale": "plesio.training.strategies.presets:Stale",
        "async": "plesio.training.strategies.presets:Async",
        "localsgd": "plesio.training.strategies.presets:LocalSGD",
        "diloco": "plesio.training.strategies.presets:DiLoCo",
        "streaming": "plesio.training.strategies.presets:StreamingDiLoCo",
        "eager": "plesio.training.strategies.presets:Eager",
        "sparseloco": "plesio.training.strategies.presets:SparseLoCo",
        "asyncdiloco": "plesio.training.strategies.presets:AsyncDiLoCo",
        "decoupled": "plesio.training.strategies.presets:Decoupled",
        "hierarchical": "plesio.training.strategies.presets:Hierarchical",
        "elastic": "plesio.training.strategies.presets:Elastic",
    },
)

STORES = Registry(
    "store",
    {
        "memory": "plesio.journal.memory:MemoryStore",
        "sqlite": "plesio.journal.sqlite:SqliteStore",
        "postgres": "plesio.journal.postgres:PostgresStore",
    },
)

ORDERS = Registry(
    "order",
    {
        "fifo": "plesio.pool.policies.fifo:Fifo",
        "priority": "plesio.pool.policies.priority:Priority",
        "aging": "plesio.pool.policies.aging:Aging",
    },
)

PLACEMENTS = Registry(
    "placement",
    {
        "least-loaded": "plesio.pool.policies.least_loaded:LeastLoaded",
        "power-of-two": "plesio.pool.policies.power_of_two:PowerOfTwo",
        "rate-aware": "plesio.pool.policies.rate_aware:RateAware",
        "learning": "plesio.pool.policies.learning:Learning",
    },
)
