"""Steps that pin a follower's weights, in threads and coroutines, and the updates between them."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable

import pytest

from plesio.errors import UserError
from plesio.training.followers.loading import STILL_PINNED, Pin, StepGate

WAIT_S = 60


class Weights:
    def __init__(self) -> None:
        self.gate, self.version, self.waits = StepGate(), 0, threading.Event()

    def pinned(self) -> Pin:
        return Pin(self.gate, lambda: self.version)

    async def begin_update(self) -> None:
        """Start an update in a thread, and return when it waits for a step."""

        def update() -> None:
            with self.gate.update(0.0, lambda _: self.waits.set()):
                self.version += 1

        threading.Thread(target=update, daemon=True).start()
        await until(self.waits.is_set)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_S):
        while not condition():
            await asyncio.sleep(0.001)


def test_a_waiting_update_goes_before_the_next_coroutine() -> None:
    weights = Weights()

    async def second() -> int:
        await until(weights.waits.is_set)
        async with weights.pinned() as version:
            return version

    async def main() -> None:
        later = asyncio.create_task(second())
        async with weights.pinned():
            await weights.begin_update()
            await asyncio.wait([later], timeout=0.05)
            assert weights.version == 0
        assert await asyncio.wait_for(later, WAIT_S) == 1

    asyncio.run(main())


def test_tasks_and_threads_within_a_step_do_not_wait_for_the_update_that_waits_for_them() -> None:
    weights = Weights()

    async def in_task() -> int:
        async with weights.pinned() as version:
            return version

    def in_thread() -> int:
        with weights.pinned() as version:
            return version

    async def main() -> None:
        async with weights.pinned():
            await weights.begin_update()
            assert await asyncio.wait_for(asyncio.gather(in_task(), asyncio.to_thread(in_thread)), WAIT_S) == [0, 0]
        await until(lambda: weights.version == 1)

    asyncio.run(main())


def test_an_update_names_plain_with_blocks_of_coroutines_that_keep_it_out() -> None:
    weights = Weights()

    async def pin(stack: contextlib.ExitStack) -> int:
        return stack.enter_context(weights.pinned())

    async def main() -> None:
        with contextlib.ExitStack() as stack:
            await asyncio.create_task(pin(stack))
            await weights.begin_update()
            assert await asyncio.create_task(pin(stack)) == 0, "waiting would block the event loop for ever"
            assert weights.gate.trouble == STILL_PINNED
        await until(lambda: weights.version == 1 and not weights.gate.trouble)

    asyncio.run(main())


def test_an_update_is_refused_if_a_block_awaits_it_in_a_thread() -> None:
    weights = Weights()

    async def refresh() -> None:
        await asyncio.to_thread(lambda: weights.gate.check_outside())

    async def main() -> None:
        await refresh()
        async with weights.pinned():
            with pytest.raises(UserError, match="before or after that block"):
                await refresh()
        await refresh()

    asyncio.run(main())


def test_a_block_may_start_an_update_in_the_background_and_await_another_thread() -> None:
    weights, checked = Weights(), threading.Event()

    async def main() -> None:
        async with weights.pinned():
            background = asyncio.create_task(asyncio.to_thread(weights.gate.check_outside))
            background.add_done_callback(lambda _: checked.set())
            assert await asyncio.to_thread(checked.wait, WAIT_S)
        await background

    asyncio.run(main())
