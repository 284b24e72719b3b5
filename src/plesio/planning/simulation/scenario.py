"""The description of a cluster and its run, as `plesio simulate` reads it from a TOML file."""

from __future__ import annotations

import difflib
import math
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, inspect

from plesio import permissions
from plesio.errors import UserError

Positive = Annotated[float, Meta(gt=0, le=1e18)]
Amount = Annotated[float, Meta(ge=0, le=1e18)]
Share = Annotated[float, Meta(ge=0, le=1)]
Count = Annotated[int, Meta(ge=1, le=100_000)]


class Table(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A table of the file."""


class Straggling(Table, frozen=True):
    """How the time of a step varies around `step_s`.

    normal: with a deviation of `spread` times `step_s`. exponential: `spread` of it is exponential, the rest is fixed.
    pareto: it has this `shape`, and the mean `step_s`. markov: each step can begin (`to_slow`) or end (`to_fast`) a phase in
    which steps take `slowdown` times as long.
    """

    kind: Literal["normal", "exponential", "pareto", "markov"] = "normal"
    spread: Share = 0.1
    shape: Annotated[float, Meta(gt=1, le=1e6)] = 3.0
    slowdown: Positive = 3.0
    to_slow: Share = 0.01
    to_fast: Share = 0.1


class LearnerGroup(Table, frozen=True):
    """`count` equal learners. With `mbps`, each has its own machine; without it, they run on the synchronizer's.

    `speed_spread`: each learner's `step_s` is multiplied once by exp(x), where x is normal with this standard deviation.
    `latency_ms`: one way. `drop`: the share of lost packets.
    `site`: the name of a shared link. `price`: for one machine and one hour.
    `mtbf_s`: replaces that of FaultSettings for these machines.
    """

    step_s: Annotated[float, Meta(ge=1e-4, le=1e6)]
    count: Count = 1
    speed_spread: Share = 0.0
    straggling: Straggling | None = None
    mbps: Positive | None = None
    down_mbps: Positive | None = None
    latency_ms: Amount = 0.0
    drop: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    site: str = ""
    watts: Amount = 300.0
    idle_watts: Amount = 60.0
    price: Amount = 0.0
    mtbf_s: Positive | None = None


class LinkChange(Table, frozen=True):
    """From `at_s`, and for `for_s`, a link has this speed; 0 cuts it. The link is that of a `site`, or of some `learners`.

    Learners are numbered from 0, in the order of the file. Without `site` and `learners`, all learners' links change.
    """

    at_s: Amount
    mbps: Amount
    for_s: Positive = 1e18
    site: str = ""
    learners: tuple[Annotated[int, Meta(ge=0)], ...] = ()


class PreemptionWave(Table, frozen=True):
    """At `at_s`, this `share` of the learners is killed. They return after `for_s`."""

    at_s: Amount
    share: Share
    for_s: Amount = 60.0


class FaultSettings(Table, frozen=True):
    """How often the simulated processes fail, and how long they are away.

    `mtbf_s`: the mean time for which one learner works between two faults. `rate`: its chance of a fault in each step.
    `kind`: what a fault does to the learner.
    - 'crash': the learner is away for `repair_s`, and loses its unmerged work.
    - 'stall': the learner pauses for `repair_s`, and keeps its work.
    - 'elastic': one of the learner's chips fails, and the learner goes on without it. Much later, the learner pauses for
      `repair_s` to take the chip back. Other chips that return during this pause cause no further pause.

    The coordinator and the synchronizer start again `restart_s` after a crash.
    """

    mtbf_s: Positive | None = None
    rate: Share = 0.0
    repair_s: Amount = 30.0
    kind: Literal["crash", "stall", "elastic"] = "crash"
    waves: tuple[PreemptionWave, ...] = ()
    coordinator_mtbf_s: Positive | None = None
    synchronizer_mtbf_s: Positive | None = None
    restart_s: Amount = 3.0


class ProcessCosts(Table, frozen=True):
    """Seconds of plesio's own work on the whole model. `plesio plan --probe` measures them; the defaults are one CPU core's.

    `merge_s`: for a round with one push. `commit_s`: for the coordinator's journal and the messages of one round.
    """

    encode_s: Amount | None = None
    decode_s: Amount | None = None
    apply_s: Amount | None = None
    merge_s: Amount | None = None
    snapshot_s: Amount | None = None
    commit_s: Amount = 0.004


class ClusterScenario(Table, frozen=True):
    """`strategy`, `codec`, `every`, `start_rounds`: as for `plesio run`. The simulation ends at `duration_s`, or `rounds`.

    `synchronizer_mbps`: the link of the synchronizer's machine; by default it has no limit. `sites`: the Mbit/s of each
    shared link. `topology`: with ring, tree or two-level, learners add up their pushes among themselves.
    """

    parameters: Annotated[float, Meta(ge=1, le=1e15)]
    learners: Annotated[tuple[LearnerGroup, ...], Meta(min_length=1)]
    tokens_per_step: Annotated[int, Meta(ge=1, le=1 << 26)] = 8192
    bytes_per_parameter: Literal[2, 4, 8] = 4
    strategy: str = "decoupled"
    codec: str = ""
    every: Count | Literal["auto"] | None = None
    start_rounds: Annotated[int, Meta(ge=0)] | None = None
    topology: Literal["star", "ring", "tree", "two-level"] = "star"
    duration_s: Annotated[float, Meta(gt=0, le=1e9)] = 3600.0
    rounds: Annotated[int, Meta(ge=2)] | None = None
    synchronizer_mbps: Positive | None = None
    sites: dict[str, Positive] = {}
    changes: tuple[LinkChange, ...] = ()
    faults: FaultSettings = FaultSettings()
    costs: ProcessCosts = ProcessCosts()
    joules_per_gb: Amount = 0.0

    @property
    def machines(self) -> list[LearnerGroup]:
        """One entry for each learner: each LearnerGroup is repeated `count` times."""
        return [group for group in self.learners for _ in range(group.count)]

    def faults_per_s(self, machine: LearnerGroup) -> float:
        """Return how often a machine fails while it works."""
        return 1 / (machine.mtbf_s or self.faults.mtbf_s or math.inf) + self.faults.rate / machine.step_s

    def link_mbps(self, machine: LearnerGroup) -> float:
        """Return the speed of a machine's slowest link, without that of the synchronizer."""
        return min(x or math.inf for x in (machine.mbps, machine.down_mbps, self.sites.get(machine.site)))


def load_scenario(source: str | Path | Mapping[str, Any]) -> ClusterScenario:
    """Load a scenario from a TOML file or from a dict. Raises UserError, which names a wrong field and its valid values."""
    if isinstance(source, Mapping):
        return _checked(source)
    try:
        return _checked(tomllib.loads(permissions.read(Path(source)).decode("utf-8-sig")))
    except (OSError, ValueError, UserError) as error:
        raise UserError(f"{source}: {getattr(error, 'strerror', error)}") from error


def _checked(content: Mapping[str, Any]) -> ClusterScenario:
    found = msgspec.convert(_check(content, inspect.type_info(ClusterScenario), ""), ClusterScenario)
    count = len(found.machines)
    for table in ("learners", "changes"):
        for index, entry in enumerate(getattr(found, table)):
            if entry.site and entry.site not in found.sites:
                known = f", which has {', '.join(found.sites)}" if found.sites else ""
                mend = f"add `{entry.site} = MBPS` to [sites]{known}"
                raise UserError(f"{table}[{index}].site {entry.site!r} has no speed; {mend}")
    for index, change in enumerate(found.changes):
        if max(change.learners, default=0) >= count or (change.site and change.learners):
            raise UserError(f"changes[{index}] must name either a site, or learners from 0 to {count - 1}")
    if found.topology == "two-level" and not all(group.site for group in found.learners):
        raise UserError("topology 'two-level' needs a `site` in each [[learners]]; add them, or choose another topology")
    return found


def _check(value: Any, kind: Any, path: str) -> Any:
    """Return a value for `msgspec.convert`, whose own messages do not say what to write instead."""
    options = [x for x in getattr(kind, "types", [kind]) if not isinstance(x, inspect.NoneType)]
    if value is None and isinstance(kind, inspect.UnionType) and kind.includes_none:
        return None
    for option in options:
        match option, value:
            case inspect.StructType(), Mapping():
                return _check_table(value, option, path)
            case inspect.VarTupleType(), list() | tuple() if len(value) >= (option.min_length or 0):
                return [_check(x, option.item_type, f"{path}[{index}]") for index, x in enumerate(value)]
            case inspect.DictType(), Mapping():
                return {key: _check(x, option.value_type, f"{path}.{key}") for key, x in value.items()}
            case inspect.LiteralType(), str() | int() if value in option.values:
                return value
            case inspect.StrType(), str():
                return value
            case inspect.IntType() | inspect.FloatType(), int() | float() if _is_within(value, option):
                return int(value) if isinstance(option, inspect.IntType) else value
    wanted = " or ".join(_describe(x, path) for x in options)
    form = ", without quotes, such as 3.5e8" if isinstance(value, str) and isinstance(options[0], inspect.FloatType) else ""
    raise UserError(f"{path} = {value!r} is not valid; write {wanted}{form}")


def _check_table(table: Mapping[str, Any], kind: Any, path: str) -> dict[str, Any]:
    fields, prefix = {field.name: field for field in kind.fields}, f"{path}." if path else ""
    for key in (key for key in table if key not in fields):
        near = difflib.get_close_matches(str(key), fields, 1, 0.7)
        mend = f"did you mean {near[0]!r}?" if near else f"the keys here are {', '.join(fields)}"
        raise UserError(f"the key {prefix}{key} is unknown; {mend}")
    for field in (field for field in fields.values() if field.required and field.name not in table):
        raise UserError(f"{prefix}{field.name} is missing; write {_describe(field.type, prefix + field.name)}")
    return {key: _check(value, fields[key].type, prefix + key) for key, value in table.items()}


def _is_within(value: float, kind: Any) -> bool:
    if isinstance(value, bool) or not math.isfinite(value) or (isinstance(kind, inspect.IntType) and value % 1):
        return False
    limits = (kind.gt, value.__gt__), (kind.ge, value.__ge__), (kind.lt, value.__lt__), (kind.le, value.__le__)
    return all(limit is None or getattr(float(value), holds.__name__)(limit) for limit, holds in limits)


def _describe(kind: Any, path: str) -> str:
    match kind:
        case inspect.IntType() | inspect.FloatType():
            limits = {"above": kind.gt, "of at least": kind.ge, "below": kind.lt, "at most": kind.le}
            words = " and ".join(f"{word} {x:g}" for word, x in limits.items() if x is not None and x < 1e15)
            return f"a {'whole ' * isinstance(kind, inspect.IntType)}number {words}"
        case inspect.LiteralType():
            return " or ".join(map(repr, kind.values))
        case inspect.VarTupleType(item_type=inspect.StructType() as item):
            needed = " and ".join(field.name for field in item.fields if field.required)
            return f"at least one table [[{path}]] with {needed}"
    return "a text in quotes" if isinstance(kind, inspect.StrType) else "a list" if hasattr(kind, "item_type") else "a table"
