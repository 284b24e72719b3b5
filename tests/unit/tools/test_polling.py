"""Polling before a blocking wait misses nothing, and an idle process does not poll."""

from __future__ import annotations

import asyncio
import selectors
import socket

import pytest

from plesio.errors import WireError
from plesio.wire import polling
from plesio.wire.blocking import RECEIVE_S, BlockingChannel
from plesio.wire.frames import HEADER
from plesio.wire.polling import PollingSelector, poll, polling_event_loop


def test_it_polls_until_there_is_a_result_or_the_time_is_over() -> None:
    answers = iter(["", "", "here"])
    assert poll(lambda: next(answers), 60.0) == "here"
    assert poll(lambda: "", 0.0) is None


def test_polls_become_rare_when_they_fail_and_frequent_again_when_they_succeed(monkeypatch: pytest.MonkeyPatch) -> None:
    polls = 0
    result = ""

    def count(check: object, for_s: float) -> str:
        nonlocal polls
        polls += 1
        return result

    monkeypatch.setattr(polling, "poll", count)
    poller = polling.AdaptivePoller()
    for _ in range(1000):
        assert not poller.poll(lambda: "", 1.0)
    assert polls < 50
    assert poller.poll(lambda: "there before", 1.0) in ("there before", None)
    result, polls = "found", 0
    found = [poller.poll(lambda: "", 1.0) for _ in range(1000)]
    assert polls > 700 and found[-1] == "found" and found.count("found") == polls


def test_a_selector_polls_only_after_recent_events(monkeypatch: pytest.MonkeyPatch) -> None:
    polls: list[float] = []

    def count(check: object, for_s: float) -> None:
        polls.append(for_s)

    monkeypatch.setattr(polling, "poll", count)
    ours, theirs = socket.socketpair()
    with ours, theirs, PollingSelector() as selector:
        selector.register(ours, selectors.EVENT_READ)
        assert selector.select(0.001) == [] and selector.select(0.001) == [] and not polls
        theirs.send(b"x")
        assert [key.fileobj for key, _ in selector.select(60.0)] == [ours] and ours.recv(1) == b"x"
        assert selector.select(0.0001) == [] and polls == [0.0001]
        assert selector.select(0.0001) == [] and len(polls) == 1


def test_an_event_loop_that_polls_works_like_any_other() -> None:
    async def main() -> list[int]:
        reader, writer = await asyncio.open_connection(sock=ours)
        writer.write(b"ping")
        asyncio.get_running_loop().call_later(0.002, theirs.send, b"pong")
        answer = await asyncio.wait_for(reader.readexactly(4), 60)
        writer.close()
        return list(answer)

    ours, theirs = socket.socketpair()
    with theirs, asyncio.Runner(loop_factory=polling_event_loop) as runner:
        assert bytes(runner.run(main())) == b"pong"


def test_a_channel_that_polls_returns_every_frame_and_notices_the_end() -> None:
    ours, theirs = socket.socketpair()
    channel = BlockingChannel(ours)
    channel.recv_times_out = True
    with theirs:
        ours.settimeout(60)
        for n in range(3):
            theirs.sendall(HEADER.pack(1, 0) + bytes([n]))
            assert channel.wait(RECEIVE_S) == [bytes([n])]
    with pytest.raises(Exception, match="closed"):
        channel.wait(RECEIVE_S)


def test_a_closed_channel_does_not_wait_for_the_socket_that_has_its_number_now() -> None:
    ours, theirs = socket.socketpair()
    channel = BlockingChannel(ours)
    with theirs, socket.socket(fileno=ours.detach()), pytest.raises(WireError):  # the number stays in use, and is silent
        channel.wait(0.01)
