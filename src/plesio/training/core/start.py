"""How the default strategy begins: when its synchronous rounds end, and how careful its first outer steps are. Pure.

Synchronous rounds improve the result, but the learners wait for the network and for each other. With a slow link or a slow
learner, this costs more time than the better result saves. Then the rounds end early.
"""

from __future__ import annotations

import math

from plesio.training.core.state import DurableRun
from plesio.training.core.transaction import RunTransaction

SHARE_OF_STEPS = 1 / 8  # the synchronous rounds take at most this share of the run's steps
PATIENCE_S = 3.0  # the rounds go on at least until learners have waited for this many seconds in total
SLOW = 0.25  # the rounds are slow if the fastest learner waits for more than this share of the time that it computes
NOISY_STEPS = 4.0  # see `first_share`
CAREFUL_STEPS, INDEPENDENT_STEPS, FEW_STEPS = 100, 32, 3  # see `chance_cosine`
MOMENTUM_STEPS = 2  # if all recent rounds have fewer steps, they are plain averages; docs/decisions/0017 has the reason
USUAL_STEPS = 1000.0  # assumed number of steps of each learner, if the run's end is unknown


def ends_now(tx: RunTransaction, tokens: int) -> bool:
    """Return whether the phase ends with the round that closes now. `tokens`: the number of tokens in this round."""
    durable, volatile = tx.durable, tx.volatile
    assert durable.merged is not None
    if not durable.timeline.schedule.phases[len(durable.ends)].may_end_early:
        return False
    if any(not name.startswith("learner-") for name in tx.learners_without_state()):
        return True  # otherwise all learners would wait until another machine has downloaded the model
    step_s = min((beats.step_s for beats in volatile.heartbeats.values() if beats.step_s), default=0.0)
    if durable.merged.number > 0:  # the wait before the first round is not counted: learners start at different times
        volatile.start_wait_s += max(0.0, tx.now_s - volatile.closed_s - step_s)
    if durable.merged.number + 1 >= SHARE_OF_STEPS * planned_steps(durable, tokens):
        return True
    return volatile.start_wait_s > max(PATIENCE_S, SLOW * step_s * durable.merged.number)


def first_share(every: float) -> float:
    """Return how much of the first round's change to apply in a run without synchronous rounds.

    The first steps of optimizers such as Adam have full length, but follow the noise of single batches. A smaller share
    works like a warm-up of the learning rate. It costs at most the progress of NOISY_STEPS steps.
    `every`: how many steps each learner has contributed to the round, on average.
    """
    return 1.0 - NOISY_STEPS / max(every, 2 * NOISY_STEPS)


def chance_cosine(every: float, steps: float, longest: float, halved: bool = False) -> float:
    """Return the cosine between successive deltas below which the outer step takes no momentum.

    An inner momentum of .9 repeats each gradient's noise in the next steps. So deltas of fewer than INDEPENDENT_STEPS
    are similar by chance. This adds about .4 to their cosine for 8 steps, and .2 for 16. Outer momentum from this
    similarity works like a higher learning rate: it harms at the start, but helps later. So the returned value falls to 0
    between CAREFUL_STEPS steps and twice as many. It does not fall if no recent round had over FEW_STEPS steps, as with
    very short epochs. There the two momenta would multiply, and make the training unstable.
    `every`: see `first_share`. `steps`: how many steps of each learner are merged.
    `longest`: about the largest `every` of the recent rounds.
    `halved`: whether half of the run's learners are absent. Then the value does not fall, as the mean has more noise.
    """
    fading = min(1.0, max(float(halved), 2.0 - steps / CAREFUL_STEPS, 2.0 - longest / FEW_STEPS))
    return fading * 0.2 * math.log2(INDEPENDENT_STEPS / min(max(every, 2.0), INDEPENDENT_STEPS))


def planned_steps(durable: DurableRun, tokens: int) -> float:
    """Estimate how many steps each learner takes in the whole run. `tokens`: tokens per step, summed over all learners."""
    learners = max(1, len(durable.live_members))
    plans = []
    if durable.spec is not None and durable.spec.until_tokens is not None:
        plans.append(durable.spec.until_tokens / max(1, tokens))
    if durable.dataset is not None and durable.dataset.epochs:
        plans.append(durable.dataset.units * durable.dataset.epochs / learners)
    return min(plans, default=USUAL_STEPS)
