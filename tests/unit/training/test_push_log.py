"""A learner's side of the ledger."""

from __future__ import annotations

from plesio.records import Version
from plesio.training.core.push_log import PATIENCE, SETTLING_STEPS, PushLog
from plesio.training.strategies.presets import Decoupled


def test_a_roll_back_after_a_refused_push_does_not_make_the_learner_rejoin() -> None:
    push_log = PushLog(run="r", name="a", generation=1, base=Version(1, 0))
    for _ in range(100):
        push_log.add_step(1, [(0, 0)])
        push = push_log.make_push("none", 0.1, last=False)
        assert push_log.push_refused(push.seq, "stale") == [push.seq]
        assert not push_log.partly_pushed and not push_log.has_split_unit((push.seq,))


def test_by_default_a_learner_pushes_when_its_former_push_is_merged() -> None:
    """So the number of steps between two pushes fits the link. But a learner does not keep its work to itself for ever."""
    push_log, strategy = PushLog(run="r", name="a", generation=1, base=Version(1, 0)), Decoupled()

    def steps_until_due() -> int:
        for steps in range(1, 1000):
            push_log.add_step(1)
            if push_log.is_due(strategy):
                push_log.make_push("none", 0.1, last=False)
                return steps
        raise AssertionError("no push is due")

    assert steps_until_due() == strategy.every
    for _ in range(2 * strategy.every):
        push_log.add_step(1)
        assert not push_log.is_due(strategy)
    push_log.advance(Version(1, 1), merged_seq=1)
    assert steps_until_due() == SETTLING_STEPS
    assert steps_until_due() == PATIENCE * (2 * strategy.every + SETTLING_STEPS), "the former push is not merged"


def test_by_default_a_learner_pushes_less_often_if_exchanges_interrupt_its_loop_for_long() -> None:
    push_log = PushLog(run="r", name="a", generation=1, base=Version(1, 0))
    for _ in range(30):
        push_log.add_step(1)
    assert push_log.is_due(Decoupled(), cost_steps=1.0) and not push_log.is_due(Decoupled(), cost_steps=2.0)
    assert push_log.is_due(Decoupled(every=8), cost_steps=2.0)
