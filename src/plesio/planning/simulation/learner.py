"""A simulated learner whose steps, codecs and transfers take time. It follows the order of `LearnerEngine.step`."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from plesio.planning.simulation.prices import Blob, Prices
from plesio.planning.simulation.results import Tally
from plesio.planning.simulation.scenario import Straggling
from plesio.records import Dataset, Version
from plesio.sim.network import Network
from plesio.sim.training.learner import SimLearner
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.core.arrivals import Advance
from plesio.training.strategies.base import Strategy

NO_DATA = Dataset(1, 1, 0)


class StepTimes:
    """Draws the times of one machine's steps. `mean_s`: their mean."""

    def __init__(self, step_s: float, straggling: Straggling | None, rng: random.Random) -> None:
        self.step_s, self.straggling, self.rng = step_s, straggling, rng
        self.mean_s, self._slow = step_s, False
        if straggling is not None and straggling.kind == "markov" and straggling.to_slow:
            self.mean_s *= 1 + (straggling.slowdown - 1) * straggling.to_slow / (straggling.to_slow + straggling.to_fast)

    def draw(self, count: int) -> float:
        """Return how many seconds the next `count` steps take together."""
        return count * self.step_s if self.straggling is None else sum(map(self._draw, [self.straggling] * count))

    def _draw(self, x: Straggling) -> float:
        rng = self.rng
        if x.kind == "normal":  # cut on both sides, so that the mean stays
            return self.step_s * min(1.99, max(0.01, rng.gauss(1.0, x.spread)))
        if x.kind == "exponential":
            return self.step_s * (1 - x.spread + x.spread * rng.expovariate(1.0))
        if x.kind == "pareto":
            return self.step_s * rng.paretovariate(x.shape) * (x.shape - 1) / x.shape
        self._slow = rng.random() >= x.to_fast if self._slow else rng.random() < x.to_slow
        return self.step_s * (x.slowdown if self._slow else 1.0)


class TimedLearner(SimLearner):
    """Like a real learner, it handles messages only between two steps.

    Steps between which no message could change a decision are one event.
    """

    def __init__(
        self, network: Network, prices: Prices, tally: Tally, name: str, incarnation: str, times: StepTimes
    ) -> None:
        super().__init__(network.world, network, name, incarnation, times.step_s, NO_DATA, 1)
        self.tally, self.times, self.prices = tally, times, prices
        self.arrivals.created = str(Blob.digest)
        self._tokens = self.prices.scenario.tokens_per_step
        self._inbox: list[tuple[Any, ...]] = []
        self._catches_up = False  # whether the learner handles the messages that arrived during its steps
        self._interrupt_s = 0.0  # plesio's work on the main thread, before the next step
        self._codec_free_s = 0.0  # when the codec's thread has done its work
        self._batch = 0.0, 0.0, 0.0, 0  # of the steps under way: (began_s, seconds, seconds in the script, count)
        self._stalled_s = 0.0  # by how much stalls delay the steps under way

    def _send_heartbeat(self) -> None:
        """Send none: TimedCoordinator knows which learners are silent."""

    def stall(self, seconds: float) -> None:
        """Stop the whole process for a while. Its steps do not advance meanwhile."""
        self.paused, self._stalled_s = True, self._stalled_s + seconds * bool(self.stepping)

    def steps_since(self, seq: int) -> float:
        """Return how many steps the learner has taken since its push `seq`, the part of the current one included."""
        found, (began_s, seconds, _, count) = self.push_log.steps_since(seq), self._batch
        done = min(1.0, (self.world.now_s - began_s) / seconds) if self.stepping else 0.0
        return max(0.0, found + (1 - count + done * count if self.stepping else 0.0))

    def report_unfinished(self) -> None:
        """Report the time already spent on unfinished steps. Called when the learner or the simulation ends."""
        began_s, seconds, script_s, _ = self._batch
        if self.stepping and (done_s := min(seconds, self.world.now_s - began_s - self._stalled_s)) > 0:
            self.tally.on_computed(self.name, began_s, done_s, script_s * done_s / seconds)

    def _on_codec_thread(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        self._codec_free_s = max(self._codec_free_s, self.world.now_s + self._interrupt_s) + seconds
        self.later(self._codec_free_s - self.world.now_s, action, *args)

    def receive(self, connection: Any, message: Any, payload: Any) -> None:
        if isinstance(message, m.VersionMade):
            self._on_codec_thread(self.prices.decode_s / self._fragments, self._handle, connection, message, payload)
        else:
            self._handle(connection, message, payload)

    def _handle(self, *arrived: Any) -> None:
        self._inbox.append(arrived) if self.stepping else super().receive(*arrived)

    @property
    def _fragments(self) -> int:
        return self.arrivals.spec.schedule.phases[-1].strategy.fragments if self.arrivals.spec is not None else 1

    def _advance(self) -> None:
        log = self.push_log
        if self.stepping or self._catches_up or log.base is None:
            return
        strategy = self.arrivals.strategy()
        local, cost_steps = strategy.kind == "local", 1.5 * self.prices.apply_s / strategy.fragments / self.step_s
        if local and log.unsent.steps and not log.must_wait(strategy) and self.arrivals.is_due(self.step_s, cost_steps):
            if log.is_full():
                return
            self._push(False, log.base)
        if log.must_wait(strategy):
            return
        count = self._steps_ahead(strategy) if local else 1
        script_s = self.times.draw(count)
        self.step_s += (1 - 0.9**count) * (script_s / count - self.step_s)
        log.unsent.steps += count - 1  # `_count_step` adds the last one
        log.unsent.tokens += (count - 1) * self._tokens
        self._batch, self._interrupt_s = (self.world.now_s, self._interrupt_s + script_s, script_s, count), 0.0
        self.stepping = 1
        self.world.at(self._batch[1], self._end_steps)

    def _steps_ahead(self, strategy: Strategy) -> int:
        """Return how many steps the learner takes for certain, before it may push or must wait."""
        log = self.push_log
        if log.in_flight and strategy.self_paced:
            return max(1, log.unsent.steps // 50)  # so it notices a version at most 2 % too late
        count = 1 if strategy.dynamic else strategy.every // strategy.fragments - log.unsent.steps
        if log.in_flight and strategy.overlap is not None:
            count = min(count, strategy.overlap - log.steps_since(min(log.in_flight)))
        return max(1, count)

    def _end_steps(self) -> None:
        if self._stalled_s:
            self.world.at(self._stalled_s, self._end_steps)
            self._stalled_s = 0.0
        elif self.alive:
            self.do(self._count_step)

    def _count_step(self) -> None:
        log, generation = self.push_log, self.push_log.generation
        self.tally.on_computed(self.name, self.world.now_s - self._batch[1], *self._batch[1:3])
        if gradient := self.arrivals.strategy().kind != "local":
            log.add_step(self._tokens)
            self._push(False, log.base)  # type: ignore[arg-type]
        inbox, self._inbox, self._catches_up = self._inbox, [], True
        for arrived in inbox:
            super().receive(*arrived)
        if not gradient and log.generation == generation and log.base is not None:
            log.add_step(self._tokens)
        self.stepping, self._catches_up = 0, False
        self._advance()

    def _push(self, last: bool, base: Version) -> None:
        fragment = self.push_log.next_fragment(self.arrivals.strategy().fragments, last)
        push = self.push_log.make_push(self.arrivals.codec(), self.step_s, last, fragment=fragment)
        share = 1 / fragment.of
        payload = Blob(self.prices.payload_bytes(push.codec, share) if self.prices.scenario.topology == "star" else 0)
        self._interrupt_s += share * self.prices.apply_s / 2
        self._on_codec_thread(share * self.prices.encode_s, self._send_push, push, payload)

    def _send_push(self, push: Any, payload: Any) -> None:
        if push.generation == self.push_log.generation and push.seq in self.push_log.in_flight:
            self.pushes[push.seq] = push, payload
            self._send_bulk(m.Push(push), payload)

    def _state(self) -> Any:
        return self.prices.state(with_optimizer=bool(self.push_log.seq))

    def _advance_to(self, made: m.VersionMade, payload: Any, order: Advance) -> None:
        self._interrupt_s += self.prices.apply_s / self._fragments
        self._settle(order.acked)
        if order.upload:
            self._upload(made.version)
        if order.rejoin:
            self._rejoin()

    def _load(self, version: Version, content: Any, order: Any) -> None:
        self._settle([*order.returned, *order.acked])
        self._tell(s.ReportBase(self.name, self.push_log.generation, version))

    def _settle(self, pushes: list[int]) -> None:
        for seq in pushes:
            self.pushes.pop(seq, None)
