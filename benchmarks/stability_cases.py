"""The cases of the stability suite: small models on which an unsuitable outer step diverges or learns slowly.

Each case runs under the virtual clock with the shipped code: see plesio/sim/training/tensors.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from benchmarks import stability_tasks as tasks
from plesio.errors import CodecError
from plesio.sim.training.tensors import Script, TensorCluster
from plesio.training.strategies.text import parse

STEP_S = 0.1  # how long the fastest learner needs for a step
DEFAULT, AVERAGING = "default", "averaging"
SETTINGS = {  # the settings to compare, each with its options of the strategy
    DEFAULT: "",
    AVERAGING: "lr=1, momentum=0",
    "(.9, .5)": "lr=0.9, momentum=0.5",
    "(.7, .9)": "lr=0.7, momentum=0.9",
}
EVEN = (1.0, 1.0, 1.0)


@dataclass(frozen=True)
class Case:
    """A run. every, start: the options --every and --start-rounds; None: not given. steps: of all learners together.

    speeds: of the learners, compared with the fastest one. delay: how many steps a push or a version is under way, each.
    blocking: whether learners wait for the merged version after each push. bound: the largest held-out loss at the end
    with default settings; None: only the comparisons of `problems` count.
    """

    name: str
    script: Callable[[int], Script]
    every: int | None = None
    start: int | None = None
    steps: int = 1500
    delay: float = 0.5
    speeds: tuple[float, ...] = EVEN
    blocking: bool = False
    bound: float | None = None


CASES = (
    Case("toy", tasks.toy, 32, 60, 2560, 1, bound=0.02),
    Case("toy, short start", tasks.toy, 32, 5, 2560, 1, bound=0.02),
    Case("toy, H=8", tasks.toy, 8, 60, 2560, 1, bound=0.02),
    Case("toy, H=8, short start", tasks.toy, 8, 5, 2560, 1, bound=0.02),
    Case("toy, H=8, late versions", tasks.toy, 8, 5, 2560, 4, bound=0.05),
    Case("toy, H=8, later versions", tasks.toy, 8, 5, 2560, 6, bound=0.1),
    Case("toy, H=4, blocking", tasks.toy, 4, 0, 1600, 0, (1.0, 1.0), True, bound=0.1),
    Case("toy, speeds 1:1:3", tasks.toy, 16, 20, 2560, 1, (1 / 3, 1 / 3, 1.0), bound=0.05),
    Case("logistic, blocking", tasks.logistic, 32, 0, 960, 0, blocking=True, bound=0.5),
    Case("MLP, late versions", tasks.mlp, 8, 0, 2400, 4, bound=4),
    Case("RMSprop", tasks.rmsprop, steps=1200),
    Case("batch norm", tasks.batch_norm, steps=1200),
    Case("GAN", tasks.gan, steps=3000),
    Case("fine-tuning", tasks.fine_tuning, steps=900),
    Case("tiny data", partial(tasks.logistic, samples=48), steps=600),
    Case("very long H", tasks.mlp, 200, steps=1800),
    Case("six speeds", tasks.noisy_line, 8, 0, 1200, 1, (1.0, 0.9, 0.8, 0.7, 0.6, 0.5), bound=0.05),
)

SOLVED = 0.005  # a loss below this share of the loss at the start counts as 0: the noise between seeds is larger


def simulate(case: Case, setting: str, seed: int) -> tuple[float, float]:
    """Train with these settings. Returns the held-out loss (at the start, at the end); inf if it became NaN or Inf."""
    options = ", ".join(filter(None, [SETTINGS[setting], "overlap=0, k=99" if case.blocking else ""]))
    schedule = parse(f"decoupled({options})" if options else "decoupled", case.every, case.start)
    speeds = tuple(STEP_S / speed for speed in case.speeds)
    cluster = TensorCluster(case.script(seed), seed, schedule, speeds, case.steps, delay_s=case.delay * STEP_S)
    start = cluster.held_out()
    try:
        cluster.run()
    except CodecError:  # a learner does not push NaN or Inf
        return start, math.inf
    return start, cluster.held_out()


class Result(NamedTuple):
    """The held-out losses of one case: at the start, and by setting and seed at the end.

    Only the default settings are measured if they solve the case, because then no other choice can be better.
    """

    case: Case
    start: float
    ends: dict[str, list[float]]

    def end(self, setting: str) -> float:
        """Return the geometric mean of the setting's losses at the end."""
        losses = self.ends.get(setting, [0.0])
        return _geometric_mean(max(loss, SOLVED * self.start) for loss in losses)


def measure(case: Case, seeds: Sequence[int], settings: Iterable[str] = tuple(SETTINGS)) -> Result:
    """Run a case with each seed and setting."""
    runs = [simulate(case, DEFAULT, seed) for seed in seeds]
    result = Result(case, _geometric_mean(start for start, _ in runs), {DEFAULT: [end for _, end in runs]})
    if max(result.ends[DEFAULT]) > SOLVED * result.start:
        for setting in settings:
            if setting != DEFAULT:
                result.ends[setting] = [simulate(case, setting, seed)[1] for seed in seeds]
    return result


def problems(result: Result) -> list[str]:
    """Return what the default settings fail to achieve in this case: one sentence for each problem."""
    found, name, end, worst = [], result.case.name, result.end(DEFAULT), max(result.ends[DEFAULT])
    if not worst < result.start:
        found.append(f"{name}: ends at {worst:.4g}, above its start at {result.start:.4g}")
    if result.case.bound is not None and not worst < result.case.bound:
        found.append(f"{name}: ends at {worst:.4g}, above its bound {result.case.bound}")
    if AVERAGING in result.ends and not end <= 1.05 * result.end(AVERAGING):
        found.append(f"{name}: ends at {end:.4g}, over 5 % above plain averaging at {result.end(AVERAGING):.4g}")
    return found


def compare(results: Sequence[Result]) -> dict[str, float]:
    """Return by setting: the geometric mean over all cases of (loss at the end) / (that of the default settings)."""
    return {setting: _geometric_mean(r.end(setting) / r.end(DEFAULT) for r in results) for setting in SETTINGS}


def _geometric_mean(values: Iterable[float]) -> float:
    logs = [math.log(value) if math.isfinite(value) else math.inf for value in values]
    return math.exp(min(700.0, sum(logs) / len(logs)))
