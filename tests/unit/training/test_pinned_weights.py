"""Steps that pin a follower's weights, in threads and coroutines, and the updates between them."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from types import FrameType

import anyio
import pytest

from plesio.errors import UserError
from plesio.training.followers.loading import STILL_PINNED, Pin, StepGate

WAIT_S = 60


class Weights:
    def __init__(self) -> None:
        self.gate, self.version, self.waits, self.lock = StepGate(), 0, threading.Event(), threading.Lock()

    def pinned(self) -> Pin:
        return Pin(self.gate, lambda: self.version)

    def update(self) -> None:
        with self.gate.holding(self.lock), self.gate.update(0.0, lambda _: self.waits.set()):
            self.version += 1

    async def begin_update(self) -> None:
        """Start an update in a thread, and return when it waits for a step."""
        threading.Thread(target=self.update, daemon=True).start()
        await until(self.waits.is_set)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_S):
        while not condition():
            await asyncio.sleep(0.001)


def test_ctrl_c_at_the_end_of_a_locked_block_does_not_stop_the_updates() -> None:
    def interrupt(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_name == "__exit__":
            raise KeyboardInterrupt

    weights = Weights()
    step = weights.gate.enter(wait=True)
    try:
        sys.setprofile(interrupt)
        weights.gate.leave(step)
    except KeyboardInterrupt:
        pass
    finally:
        sys.setprofile(None)
    threading.Thread(target=weights.update, daemon=True).start()
    asyncio.run(until(lambda: weights.version == 1))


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


async def through_wait(call: Callable[[], None]) -> None:
    await asyncio.wait([task := asyncio.create_task(asyncio.to_thread(call))])
    task.result()


async def through_a_group(call: Callable[[], None]) -> None:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(call))
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


IN_A_THREAD: dict[str, Callable[[Callable[[], None]], Awaitable[object]]] = {
    "to_thread": asyncio.to_thread,
    "executor": lambda call: asyncio.get_running_loop().run_in_executor(None, call),
    "anyio": anyio.to_thread.run_sync,
    "gather": lambda call: asyncio.gather(asyncio.sleep(0), asyncio.to_thread(call)),
    "wait": through_wait,
    "group": through_a_group,
}


@pytest.mark.parametrize("another_waits", [False, True])
@pytest.mark.parametrize("way", IN_A_THREAD)
def test_an_update_is_refused_if_a_block_awaits_it_in_a_thread(way: str, another_waits: bool) -> None:
    weights = Weights()

    async def main() -> None:
        async with asyncio.timeout(WAIT_S), weights.pinned():
            if another_waits:
                await weights.begin_update()
            with pytest.raises(UserError, match="before or after that block"):
                await IN_A_THREAD[way](weights.update)
        await IN_A_THREAD[way](weights.update)
        await until(lambda: weights.version == 1 + another_waits)

    asyncio.run(main())


def test_a_block_may_start_an_update_in_the_background_and_await_another_thread() -> None:
    weights = Weights()

    async def main() -> None:
        async with weights.pinned():
            background = asyncio.create_task(asyncio.to_thread(weights.update))
            assert await asyncio.to_thread(weights.waits.wait, WAIT_S)
        await background
        assert weights.version == 1

    asyncio.run(main())


@pytest.mark.parametrize("way", ["timeout", "shield", "first completed"])
def test_a_block_may_wait_for_an_update_if_something_else_can_end_that_wait(way: str) -> None:
    weights = Weights()

    async def main() -> None:
        async with weights.pinned():
            background = asyncio.create_task(asyncio.to_thread(weights.update))
            while way != "first completed" and not weights.waits.is_set() and not background.done():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.5):
                        await (asyncio.shield(background) if way == "shield" else asyncio.wait([background], timeout=0.4))
            if way == "first completed":
                other = asyncio.create_task(until(weights.waits.is_set))
                await asyncio.wait([background, other], return_when=asyncio.FIRST_COMPLETED)
        await background
        assert weights.version == 1

    asyncio.run(main())


def test_a_task_may_await_an_update_after_it_has_handed_a_pinned_stream_to_another_task() -> None:
    weights = Weights()

    async def tokens() -> AsyncIterator[int]:
        async with weights.pinned() as version:
            yield version
            await until(weights.waits.is_set)
            yield weights.version

    async def main() -> None:
        first = await anext(stream := tokens())

        async def rest() -> list[int]:
            return [token async for token in stream]

        others = asyncio.create_task(rest())
        await asyncio.to_thread(weights.update)
        assert (first, await others, weights.version) == (0, [0], 1)

    asyncio.run(main())
