"""What the core of a pool does after its journal was restored from a backup."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from plesio.pool.core import coordinator as core
from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.core.client_submissions import ClientSubmissions
from plesio.pool.core.clients import BLOCKS
from plesio.pool.core.lock_table import LOCK
from plesio.pool.core.options import Recipe, name_of
from plesio.pool.core.state import SavedPool, freeze, thaw
from plesio.pool.core.transaction import PoolState

ANN, BEN = "a" * 16, "b" * 16
DATE_S = 1.8e9


def backup(state: PoolState) -> bytes:
    return msgspec.msgpack.encode(freeze(state.durable))


def started(saved: bytes, term: int, date_s: float = DATE_S) -> PoolState:
    state = PoolState(thaw(msgspec.msgpack.decode(saved, type=SavedPool)))
    core.recover(state, 0.0)
    last(state, s.StartNumbers(term, date_s, True), s.ClientUp(BEN))
    return state


def last(state: PoolState, *stimuli: Any) -> Any:
    return core.handle(state, 0.0, stimuli)[1][-1]


@pytest.mark.parametrize("later_s", [1.0, -86400.0], ids=["a right clock", "a clock that is behind the backup"])
def test_tokens_are_greater_than_those_that_the_backup_lacks(later_s: float) -> None:
    state = started(backup(PoolState()), 1)
    saved = backup(state)
    lost = [last(state, s.Acquire(BEN, n, LOCK, str(n), "main")).token for n in range(1, 4)]
    assert last(started(saved, 2, DATE_S + later_s), s.Acquire(BEN, 9, LOCK, "1", "main")).token > max(lost)


def test_only_a_client_that_has_seen_lost_facts_is_told_and_loses_its_locks() -> None:
    state = started(backup(PoolState()), 1)
    last(state, s.ClientUp(ANN), s.Acquire(ANN, 1, LOCK, "x", "main"))
    saved, seen = backup(state), state.durable.facts
    for term, facts, rewound in ((1, seen, False), (1, seen + 1, True), (7, 0, True), (0, 0, False)):
        state = started(backup(started(saved, 2)), 3)
        assert state.durable.facts > seen + 1
        assert last(state, s.ClientUp(ANN, term=term, seen=facts)).rewound == rewound
        assert isinstance(last(state, s.Acquire(BEN, 1, LOCK, "x", "main", wait=False)), e.GrantLock) == rewound


def test_a_client_moves_to_the_pools_task_numbers_once_and_only_with_a_new_number() -> None:
    client, names = ClientSubmissions(ANN), []
    for number, offset in ((1, 0), (1, 500), (2, 500), (3, 500), (4, 0), (5, 100)):
        client.begin(number, offset)
        names.append(name_of(client.add(Recipe("m:f"), b"")))
    assert names == ["1-1", "1-2", "2-501", "3-502", "4-503", "5-101"]


def published(state: PoolState, number: int, value: bytes) -> int:
    """Publish a message and take it from its subscription. Return its id."""
    return last(state, s.Publish(BEN, number, "news", (value,)), s.TakeMessages(BEN, number, "news/mail", 1)).ids[0]


def subscribed() -> PoolState:
    state = started(backup(PoolState()), 1)
    core.handle(state, 0.0, [s.SubscribeTopic("news", "mail")])
    return state


def test_the_ack_of_a_lost_message_does_not_delete_a_new_message_of_the_subscription() -> None:
    state = subscribed()
    saved = backup(state)
    lost = published(state, 1, b"x")
    state = started(saved, 2)
    new = published(state, 2, b"y")
    last(state, s.SettleMessages(BEN, 3, (lost,), True))
    assert not state.durable.tasks.records[new].ended


def test_messages_of_a_subscription_get_no_id_that_is_in_use() -> None:
    state = subscribed()
    last(state, s.Publish(BEN, 1, "news", (b"a", b"b")))
    state = started(backup(state), 1 + BLOCKS)  # this leader draws the same block
    last(state, s.Publish(BEN, 3, "news", (b"c",)), s.Publish(BEN, 4, "news", (b"d",)))
    assert last(state, s.TakeMessages(BEN, 1, "news/mail", 9)).values == (b"a", b"b", b"c", b"d")
