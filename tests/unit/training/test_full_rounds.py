"""With `sync`, each round has a step of every learner while the epoch has enough batches, in any order of events."""

from __future__ import annotations

import random
from collections import deque

import pytest

from plesio.records import Contribution, Dataset, Version
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.transaction import RunState
from plesio.training.core.units import to_spans
from plesio.training.learner.units import LeasedUnits
from plesio.training.strategies.text import parse


def units_in_rounds(learners: int, batches: int, group: int, seed: int) -> list[int]:
    """Let learners join, ask ahead and push in a random order for one epoch. Return the number of units in each round."""
    state, chance, version, sizes = RunState(), random.Random(seed), Version(1, 0), []
    units = {f"learner-{index}": LeasedUnits() for index in range(learners)}
    pushes, joined, closed = dict.fromkeys(units, 0), set(), deque[f.RoundClosed]()
    waits: set[str] = set()

    def give(*stimuli: s.Stimulus) -> None:
        facts, effects = core.handle_all(state, 0.0, stimuli)
        closed.extend(fact for fact in facts if isinstance(fact, f.RoundClosed))
        for grant in (effect for effect in effects if isinstance(effect, e.GrantUnits)):
            units[grant.to].grant(grant)

    give(s.TakeLead(1), s.StartRun(RunSpec(run="r", learners=learners, schedule=parse("sync"))), s.SynchronizerUp("y", None))
    for _ in range(2000):
        name = chance.choice(list(units))
        own = units[name]
        own.group = group
        if name not in joined:
            joined.add(name)
            give(s.Join(name, "x", "m", 10), s.SnapshotWritten("y", version, "0", "digest"), s.ReportBase(name, 1, version))
        elif closed and chance.random() < 0.3:
            done = closed.popleft()
            version, waits = done.version, waits - {push[0] for push in done.pushes}
            sizes.append(done.tokens)
            give(s.Merged("y", version))
        elif own.open_request is None and own.over is None and chance.random() < 0.7:
            give(own.request(name, 1, 8, Dataset(batches, 1, 0), 0))
        elif own.waiting and name not in waits and not closed and (len(own.waiting) >= group or own.none_free):
            ended = [own.waiting.popleft() for _ in range(min(group, len(own.waiting)))]
            pushes[name] += 1
            waits.add(name)
            give(s.PushArrived("y", Contribution("r", name, 1, pushes[name], (version,), len(ended), 1, to_spans(ended))))
        if sum(sizes) == batches:
            break
    return sizes


@pytest.mark.parametrize(
    ("learners", "batches", "group"), [(2, 12, 1), (2, 13, 1), (3, 7, 1), (4, 3, 1), (4, 38, 1), (2, 25, 4), (3, 24, 2)]
)
def test_only_the_last_round_of_an_epoch_can_lack_batches(learners: int, batches: int, group: int) -> None:
    full, rest = divmod(batches, learners * group)
    for seed in range(20):
        assert units_in_rounds(learners, batches, group, seed) == full * [learners * group] + [rest] * (rest > 0), seed
