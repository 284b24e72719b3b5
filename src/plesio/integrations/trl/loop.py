"""TRL's rollout loop, which reads prompts and computes rewards in a child process of the trainer."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import traceback
from contextvars import ContextVar
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from trl.trainer.async_grpo_trainer import AsyncRolloutLoop, TurnRecord, is_async_callable

from plesio.pool.client.future import in_loop

_group_id: ContextVar[int] = ContextVar("group_id")


class PoolRolloutLoop(AsyncRolloutLoop):
    """Gets completions from the trainer's RolloutDispatcher, and returns them with their rewards. `pipe` leads there."""

    def __init__(self, *, pipe: Connection, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.config.max_tool_calling_iterations = 0  # otherwise an invented tool call would start a second turn
        self.reward_funcs = [fn if is_async_callable(fn) else partial(_reward, fn) for fn in arguments["reward_funcs"]]
        self._pipe = pipe
        self._turns: dict[int, asyncio.Queue[dict[str, Any]]] = {}  # by group

    async def generate_one(self, prompt: Any, tools: Any, group_id: int = 0) -> Any:
        _group_id.set(group_id)
        return await super().generate_one(prompt, tools, group_id)

    async def generate_one_turn(self, prompt_ids: list[int]) -> Any:
        """Return one completion. The first call for a group requests all of its completions."""
        group = _group_id.get()
        if group not in self._turns:
            self._turns[group] = asyncio.Queue()
            self._pipe.send(("prompt", group, prompt_ids))
        return TurnRecord(prompt_ids, **await self._turns[group].get())

    async def _score_group(self, group: Any) -> Any:
        samples = await super()._score_group(group)
        del self._turns[group.group_id]
        self._pipe.send(("scored", group.group_id, samples))
        return samples

    def _put_in_buffer(self, item: Any) -> None:
        """Only count the tokens, because `_score_group` has sent the samples. An int is a group without samples."""
        if not isinstance(item, int):
            self._produced_tokens += len(item.input_ids)

    async def _run_loops(self, stop_event: asyncio.Event) -> None:
        """Run TRL's loops, except the one that watches vLLM. At the end, do not wait for unfinished rollouts."""
        threading.Thread(target=self._receive, name="plesio-completions", daemon=True).start()
        loops = [asyncio.create_task(loop(stop_event)) for loop in (self._generate_loop, self._score_loop)]
        try:
            for ended in (await asyncio.wait(loops, return_when=asyncio.FIRST_COMPLETED))[0]:
                ended.result()
        except Exception:  # a reward function can raise anything; the trainer reports it
            with contextlib.suppress(OSError):
                self._pipe.send(("failed", traceback.format_exc()))
        for loop in loops:
            loop.cancel()
        await asyncio.gather(*loops, return_exceptions=True)

    def _receive(self) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                group, turns = self._pipe.recv()
                for turn in turns:
                    in_loop(self._loop, self._turns[group].put_nowait, turn)
        self._metrics_queue.cancel_join_thread()  # the trainer has died, and reads no more metrics
        in_loop(self._loop, self._stop_event.set)


def _reward(fn: Any, /, **arguments: Any) -> Any:
    try:
        return fn(**arguments)
    except StopIteration as error:  # asyncio cannot pass this exception on from a thread, and would wait for ever
        raise RuntimeError("a reward function raised StopIteration") from error
