"""Generates text with a model whose layers lie in several processes, its stages. The router passes their messages on.

The first stage plans each step. It keeps as many batches (lanes) as there are stages, so that all stages can work at once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from plesio import codecs
from plesio.serving import messages as m
from plesio.serving.engines.attention import KeyValueCache, PackedStep, run_packed
from plesio.serving.engines.continuous import ContinuousBatch, choose_tokens
from plesio.serving.engines.prompts import Generation, Vocabulary
from plesio.serving.engines.text import TextEngine
from plesio.training.groups.activations import decode_tensors, encode_tensors
from plesio.training.groups.decoders import DecoderStage

Send = Callable[[m.StageStep | m.StageTokens], None]


class StageRunner:
    """Computes one stage's part of a step, and sends the result on. `link`: the codec of the activations."""

    def __init__(self, stage: DecoderStage, link: str, send: Send) -> None:
        self.stage, self.send = stage, send
        self._codec = None if link == "none" else codecs.without_feedback(codecs.parse(link))

    @torch.inference_mode()
    def run(self, cache: KeyValueCache, step: m.StageStep) -> None:
        stage, model, plan = self.stage, self.stage.model, step.plan
        received = None if stage.first else decode_tensors(step.activations)[0]
        received = None if received is None else received.to(model.device, model.dtype)  # machines may differ in both
        output = stage.run(lambda: run_packed(model, PackedStep(cache, plan.spans, model.device), plan.tokens), received)
        if stage.last:
            self.send(m.StageTokens(step.epoch, step.lane, choose_tokens(output, plan)))
        else:  # a codec would refuse the NaNs of one request, or spread them to the others
            data = encode_tensors([output], self._codec if output.isfinite().all() else None)
            self.send(m.StageStep(step.epoch, step.lane, step.changes, plan, data))


class Lane:
    """One batch of the first stage. `plan`: its step that is under way. `tokens`: that step's result, once it is here."""

    def __init__(self, batch: ContinuousBatch) -> None:
        self.batch, batch.cache.changes = batch, []
        self.generations: list[Generation] = []
        self.removed: list[Generation] = []  # these stay in the batch until its step has ended
        self.plan: m.StepPlan | None = None
        self.tokens: list[int] | None = None


class StagedBatch:
    """A `TokenBatch` whose `step` does not wait for the other stages."""

    def __init__(self, runner: StageRunner, settings: m.ReplicaSettings, epoch: int) -> None:
        self.runner, self.epoch, model = runner, epoch, runner.stage.model
        largest = m.MAX_RESULT_BYTES // (settings.stages * model.config.hidden_size * model.dtype.itemsize)
        sizes = min(settings.batch_tokens, largest), -(-settings.max_batch // settings.stages), settings.stages
        self.lanes = [Lane(ContinuousBatch(model, *sizes)) for _ in range(settings.stages)]
        self._last = -1

    @property
    def busy(self) -> bool:
        return any(lane.tokens is not None if lane.plan else lane.generations for lane in self.lanes)

    def add(self, generation: Generation) -> None:
        lane = min(self.lanes, key=lambda lane: len(lane.generations))
        lane.generations.append(generation)
        lane.batch.add(generation)

    def remove(self, generation: Generation) -> None:
        lane = next(lane for lane in self.lanes if any(x is generation for x in lane.generations))
        lane.generations = [x for x in lane.generations if x is not generation]
        lane.removed.append(generation) if lane.plan else lane.batch.remove(generation)

    def step(self) -> list[tuple[int, int]]:
        """Return the tokens that have arrived. If there are none, begin the next step of a lane."""
        found = [token for lane in self.lanes for token in self._finish(lane)]
        ready = [number for number, lane in enumerate(self.lanes) if lane.generations and not lane.plan]
        if ready and not found:
            number = self._last = next((x for x in ready if x > self._last), ready[0])  # in turn, so that no lane starves
            lane, cache = self.lanes[number], self.lanes[number].batch.cache
            lane.plan = lane.batch.plan()
            changes, cache.changes = cache.changes or [], []
            self.runner.run(cache, m.StageStep(self.epoch, number, changes, lane.plan))
        return found

    def close(self) -> None:
        """Do nothing: the batch holds only memory."""

    def _finish(self, lane: Lane) -> list[tuple[int, int]]:
        if lane.plan is None or lane.tokens is None:
            return []
        found, gone = lane.batch.finish(lane.plan, lane.tokens), {x.request.id for x in lane.removed}
        for generation in lane.removed:
            lane.batch.remove(generation)
        lane.plan, lane.tokens, lane.removed = None, None, []
        return [(id, token) for id, token in found if id not in gone]


class FirstStage(TextEngine):
    """The `Engine` of a replica's first stage."""

    def __init__(self, vocabulary: Vocabulary, version: str, runner: StageRunner, settings: m.ReplicaSettings) -> None:
        self._staged, self._settings = StagedBatch(runner, settings, 0), settings
        super().__init__(vocabulary, version, self._staged, lambda _: self._staged)

    @property
    def epoch(self) -> int:
        return self._staged.epoch

    @property
    def busy(self) -> bool:
        return self._staged.busy

    def step(self) -> list[m.RequestOutput]:
        return [self._add_token(self._generations[id], token) for id, token in self._staged.step()]

    def receive(self, message: m.ResetStages | m.StageTokens) -> None:
        if isinstance(message, m.StageTokens) and message.epoch == self.epoch:
            self._staged.lanes[message.lane].tokens = message.tokens
        elif isinstance(message, m.ResetStages) and message.epoch != self.epoch:
            self._staged = StagedBatch(self._staged.runner, self._settings, message.epoch)
            self._batches, self._generations = dict.fromkeys(self._batches, self._staged), {}


class LaterStage:
    """Takes the place of an `Engine` in the other stages. It gets no requests, but steps."""

    busy = False

    def __init__(self, version: str, runner: StageRunner) -> None:
        self.versions, self.runner, self.epoch = (version,), runner, 0
        self._caches: dict[int, KeyValueCache] = {}  # by lane

    def receive(self, step: Any) -> None:
        if step.epoch != self.epoch:
            self.epoch, self._caches = step.epoch, {}
        cache = self._caches.setdefault(step.lane, KeyValueCache())
        for change in step.changes:
            cache.change(*change)
        self.runner.run(cache, step)

    def close(self) -> None:
        """Do nothing: the stage holds only memory."""
