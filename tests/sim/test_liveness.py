"""Invariant I6 in virtual time: a dead, stopped or slow learner delays the others only for a bounded time."""

from __future__ import annotations

import pytest

from plesio.core.failure_detector import SUSPICION_FLOOR_S
from plesio.core.shared_facts import Fact
from plesio.sim.training.cluster import Cluster
from plesio.training.core import facts as f
from plesio.training.strategies.presets import Decoupled, Sync
from plesio.training.strategies.schedule import Schedule

STEP_S = 0.1
LONGEST_STEP_S = 1.2 * STEP_S  # the simulated learner's steps vary by a fifth
SLACK_S = 0.3  # for messages and the coordinator's ticks
EVERY = 4
AT_S = 8.0  # when the learner is killed or stopped


class RoundTimes:
    """A run that records when each round closes."""

    def __init__(self, seed: int, schedule: Schedule, speeds: tuple[float, ...] = (STEP_S,) * 3, units: int = 700) -> None:
        self.cluster = Cluster(seed, schedule, learners=len(speeds), units=units, speeds=speeds)
        self.times_s: list[float] = []
        self.rounds: list[f.RoundClosed] = []
        commit = self.cluster.journal.on_commit

        def noted(facts: list[Fact]) -> None:
            commit(facts)
            closed = [x for x in facts if isinstance(x, f.RoundClosed)]
            self.rounds += closed
            self.times_s += [self.cluster.world.now_s] * len(closed)

        self.cluster.journal.on_commit = noted

    def run_with(self, fault: str) -> None:
        """Run to the end. At AT_S, one learner is killed, or stopped for a minute."""
        cluster = self.cluster

        def inject() -> None:
            victim = cluster.learners[f"learner-{cluster.world.seed % 3}"]
            if fault == "stopped":
                victim.paused = True
                cluster.world.at(60.0, victim.resume)
            else:
                cluster.kill(victim)

        cluster.world.at(AT_S, inject)
        cluster.run()

    def longest_gap_s(self, after_s: float) -> float:
        """Return the longest time between two rounds that closed after `after_s`, or around it."""
        times_s = [t for t in self.times_s if t > after_s]
        assert len(times_s) > 10, "too few rounds to measure"
        before_s = max((t for t in self.times_s if t <= after_s), default=after_s)
        return max(b - a for a, b in zip([before_s, *times_s], times_s, strict=False))


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("fault", ["stopped", "killed"])
def test_a_lost_learner_delays_a_quorum_by_at_most_the_grace_period(seed: int, fault: str) -> None:
    main = Decoupled(every=EVERY)
    seen = RoundTimes(seed, Schedule.of(main))
    seen.run_with(fault)
    cycle_s = EVERY * LONGEST_STEP_S  # the time in which each of the other learners pushes once
    grace_s = main.barrier.overlap * LONGEST_STEP_S
    assert seen.longest_gap_s(AT_S) <= cycle_s + grace_s + SLACK_S


@pytest.mark.parametrize("seed", range(12))
def test_a_stopped_learner_delays_synchronous_rounds_until_it_is_suspected(seed: int) -> None:
    seen = RoundTimes(seed, Schedule.of(Sync()))
    seen.run_with("stopped")
    assert seen.longest_gap_s(AT_S) <= SUSPICION_FLOOR_S + LONGEST_STEP_S + SLACK_S
    stopped = [
        closed for closed, at_s in zip(seen.rounds, seen.times_s, strict=True) if AT_S + 5.0 < at_s < AT_S + 50.0
    ]
    assert max(closed.contributors for closed in stopped) == 2, "rounds do not wait for a suspected learner"


@pytest.mark.parametrize("seed", range(12))
def test_a_slow_learner_delays_a_quorum_by_at_most_the_grace_period(seed: int) -> None:
    main = Decoupled(every=EVERY)
    seen = RoundTimes(seed, Schedule.of(main), speeds=(STEP_S, STEP_S, 20 * STEP_S))
    seen.cluster.run()
    cycle_s, grace_s = EVERY * LONGEST_STEP_S, main.barrier.overlap * LONGEST_STEP_S
    busy_s = (
        seen.cluster.world.now_s - 3 * EVERY * 20 * LONGEST_STEP_S
    )  # at the end, rounds wait for the slow learner's last push
    gaps_s = [b - a for a, b in zip(seen.times_s, seen.times_s[1:], strict=False) if 1.0 < b < busy_s]
    assert len(gaps_s) > 10 and max(gaps_s) <= cycle_s + grace_s + SLACK_S
    assert {closed.contributors for closed in seen.rounds} >= {2, 3}, "the slow learner's pushes are merged too"


@pytest.mark.parametrize("seed", range(4))
def test_equal_learners_that_do_not_wait_push_in_the_same_rounds(seed: int) -> None:
    seen = RoundTimes(seed, Schedule.of(Decoupled()), speeds=(STEP_S,) * 8, units=2400)
    seen.cluster.run()
    later = [closed.contributors for closed in seen.rounds[len(seen.rounds) // 2 :]]
    assert len(later) > 10 and sum(later) / len(later) > 7, "rounds of fewer learners make the loss worse"
