"""Decides what a run with local steps does when it gets worse, and which version it saves (invariant I9). Pure.

If losses rise over several rounds, plain averaging replaces the outer optimizer. If the held-out loss stays high, the run
goes back to its best version. docs/decisions/0017 has the reasons.
"""

from __future__ import annotations

from plesio.records import Contribution
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import recovery
from plesio.training.core.losses import Losses
from plesio.training.core.state import DurableRun
from plesio.training.core.transaction import RunTransaction

# A run counts as getting worse after this many high training losses, or this many high held-out losses, in a row.
HIGH_TRAINING, HIGH_HELD_OUT = 4, 2
MOST_RETURNS = 2  # how often a run may go back to its best version; further attempts would probably fail, too
MOST_MOMENTUM = 0.96  # if the learners' optimizers have more momentum, an outer momentum makes the training unstable
MEASURE_WAIT_S = 10.0  # a run waits at least this long for the held-out loss of its last version


def react(tx: RunTransaction) -> bool:
    """If the losses get worse, first remove the outer momentum. If that does not help, roll back to the best version.

    Returns True if the roll-back must wait until the newest version is committed. Otherwise, the run could hand out
    data again for an epoch that the scripts have finished.
    """
    durable, losses = tx.durable, tx.durable.losses
    assert durable.merged is not None
    if tx.strategy().kind != "local" or durable.strategy_after_roll_back.kind != "local":
        return False
    worse = _held_out_is_worse(losses)
    if not durable.setbacks and (worse or losses.training.high >= HIGH_TRAINING):
        name, trend = ("held-out", losses.held_out) if worse else ("training", losses.training)
        tx.emit(f.MomentumRemoved(durable.merged, name, trend.lowest, trend.newest))
    elif worse and len(durable.setbacks) <= MOST_RETURNS and durable.live_members and not tx.volatile.leaving:
        if durable.provisional:
            return True
        _go_back(tx)
    return False


def check_momentum(tx: RunTransaction, pushes: list[Contribution]) -> bool:
    """Warn once if the learners' own momentum is high. Return whether the round of these pushes must be a plain average.

    Such a momentum makes successive deltas similar, even if they point the wrong way. The adaptive outer step would take
    this for agreement, and add its full momentum. A fixed outer momentum is the user's choice, so it stays.
    """
    outer, known = tx.strategy().outer, tx.durable.high_momentum
    if tx.strategy().sends != "delta" or not outer.momentum:
        return False
    high = next((push for push in pushes if push.momentum > MOST_MOMENTUM), None)
    if high is not None and (known is None or known.averaging != outer.adaptive):
        tx.emit(f.HighMomentum(high.contributor, high.momentum, outer.adaptive))
    return outer.adaptive and tx.durable.high_momentum is not None


def is_alert(durable: DurableRun) -> bool:
    """Return whether a loss has just become high, so that the held-out loss should be measured soon."""
    losses = durable.losses
    return 0 < losses.training.high <= 4 * HIGH_TRAINING or 0 < losses.held_out.high < HIGH_HELD_OUT


def _held_out_is_worse(losses: Losses) -> bool:
    """Return whether the held-out loss stays high, and overfitting does not explain this."""
    held_out, training, best = losses.held_out, losses.training, losses.best
    if held_out.high < HIGH_HELD_OUT or held_out.first is None or best is None or best.loss is None:
        return False
    if not held_out.is_above(held_out.newest, best.loss):
        return False
    if training.first is None:  # a value that has never fallen may be an accuracy
        return best.number > 0 and held_out.newest > held_out.first
    return training.newest > (training.first if best.training_loss is None else best.training_loss)


def _go_back(tx: RunTransaction) -> None:
    """Continue with the best version's model. All learners join again, and drop their work on the worse model."""
    durable, best = tx.durable, tx.durable.losses.best
    assert durable.merged is not None and best is not None and best.loss is not None
    members = durable.live_members
    tx.emit(f.WentBack(durable.merged, durable.losses.held_out.newest, best.number, best.loss, best.snapshot))
    for member in members:
        recovery.end_member(tx, member, "left")
    recovery.roll_back(tx, planned=True)
    recovery.resend_to_synchronizer(tx)
    for member in members:
        tx.order(e.Rejoin(member.name, member.generation, "the run goes back to its best version"))


def awaits_last_loss(tx: RunTransaction) -> bool:
    """Return whether the run must wait for its last version's held-out loss. If so, set when to check again."""
    assert tx.durable.merged is not None
    last = tx.durable.losses.candidates.get(tx.durable.merged.number)
    until_s = tx.volatile.closed_s + MEASURE_WAIT_S + 4 * tx.volatile.evaluation_cost_s
    if last is None or last.loss is not None or not tx.is_ready(last.evaluator) or tx.now_s >= until_s:
        return False
    tx.volatile.recheck_s = until_s
    return True


def choose_model(tx: RunTransaction) -> f.BestChosen | None:
    """Return the fact that makes the best version the run's result; None if the last version is not worse.

    If no learner has measured the last version, it counts as worse only if the newest measured loss was high.
    """
    durable, losses, best = tx.durable, tx.durable.losses, tx.durable.losses.best
    assert durable.merged is not None
    if tx.strategy().kind != "local" or best is None or best.loss is None or best.snapshot == durable.snapshot:
        return None
    last = losses.candidates.get(durable.merged.number)
    loss = losses.held_out.newest if last is None or last.loss is None else last.loss
    if losses.held_out.is_above(loss, best.loss) or (last is not None and last.loss == loss > best.loss):
        return f.BestChosen(durable.merged, loss, best.number, best.loss, best.snapshot)
    return None
