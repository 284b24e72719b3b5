"""Two ranks of one learner in this process, with real links between them."""

from __future__ import annotations

import socket
from concurrent.futures import wait
from unittest import mock

import torch

from chaos.waiting import wait_for
from plesio.training.groups import messages as m
from plesio.training.groups.ranks import Ranks
from plesio.training.groups.transfers import RankPieces
from plesio.training.tensors.flat import Layout
from tests.pages import WAIT_S


def test_rank_0_sees_the_bytes_that_another_rank_moves() -> None:
    """Otherwise a stop drops a push as soon as the link of rank 0 is quiet."""
    group = [Ranks("a", rank, 2, ("127.0.0.1", 1), "token", None) for rank in range(2)]
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in group]
    meeting = m.Meeting(addresses=tuple(x.getsockname() for x in listeners), secret="the group's")
    threads = [x for ranks in group for x in (ranks.thread, *ranks._senders.values(), *ranks._receivers.values())]
    for thread in threads:
        thread.start()
    for ranks in group:
        ranks._restart = mock.Mock()  # type: ignore[method-assign]  # it would end this process
    assert not wait([x.thread.submit(x._connect(own, meeting)) for x, own in zip(group, listeners, strict=True)], WAIT_S)[1]
    first, second = (RankPieces(ranks, Layout.of({"weight": torch.ones(1)})) for ranks in group)
    try:
        for moved in ((1 << 20, 5), (2 << 20, 7), (0, 0)):  # the last one is a new connection
            second._owner = mock.Mock(**{"channel.bytes_moved.return_value": moved})
            wait_for(lambda moved=moved: first.bytes_moved() == moved, "rank 0 has the counts of rank 1", WAIT_S)
    finally:
        for thread in (*threads, first._worker, second._worker):
            thread.stop()
