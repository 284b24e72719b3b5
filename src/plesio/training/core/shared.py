"""Handles the tensors of `run.shared`, whose `consistency` is strong or eventual. Pure; a tensor is only bytes here.

A strong tensor is journaled, so its reads and writes are linearizable. An eventual tensor has one entry for each learner
that has written it. Learners and the coordinator pass on the newest entries, so any of them can restore the others.
"""

from __future__ import annotations

from collections.abc import Mapping

from plesio.core.failure_detector import process_of
from plesio.records import SharedEntry
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.transaction import RunTransaction

TENSOR_BYTES, NAMES, WRITERS = 256 << 10, 256, 1024
STRONG_BYTES, EVENTUAL_BYTES = 4 << 20, 256 << 20  # limits for all tensors of one consistency together
Entries = dict[str, SharedEntry]  # by writer


def merge_entry(entries: Entries, entry: SharedEntry | None) -> None:
    """Keep an entry if it is its writer's newest one. The order and the repetition of entries do not matter."""
    if entry is not None and (entry.writer not in entries or entry > entries[entry.writer]):
        entries[entry.writer] = entry


def stamps(entries: Entries) -> dict[str, int]:
    return {writer: entry.stamp for writer, entry in entries.items()}


def missing(entries: Entries, known: dict[str, int]) -> SharedEntry | None:
    """Return an entry that a peer with these `stamps` lacks: the one that it has lacked longest. None if it has all."""
    newer = (entry for entry in entries.values() if entry.stamp > known.get(entry.writer, 0))
    return min(newer, key=lambda entry: known.get(entry.writer, 0), default=None)


def on_access(tx: RunTransaction, asked: s.AccessShared) -> None:
    """Read or write a strong tensor. A repeated write is applied once, even if another write came in between."""
    member, shared = tx.durable.members.get(asked.name), tx.durable.shared
    if member is None or member.generation != asked.generation:
        return
    process, last = process_of(member.incarnation), tx.durable.shared_writes.get(asked.name)
    done = last is not None and last[0] == process and asked.request <= last[1]
    old = shared.get(asked.key)
    others = sum(len(fact.data) for key, fact in shared.items() if key != asked.key)
    full = others + len(asked.data or b"") > STRONG_BYTES
    error = "" if done else _refusal(asked.key, asked.data, full, shared, tx.volatile.eventual)
    if asked.data is not None and not done and not error and asked.expected in (None, old.version if old else 0):
        version = old.version + 1 if old else 1
        tx.emit(f.SharedWritten(asked.key, version, asked.data, asked.name, process, asked.request))
        done = True
    new = shared.get(asked.key)
    data = new.data if new is not None and asked.data is None else b""
    tx.order(e.AnswerShared(asked.name, asked.generation, asked.request, done, new.version if new else 0, data, error))


def on_gossip(tx: RunTransaction, told: s.GossipShared) -> None:
    """Take a learner's entry of an eventual tensor, and answer with one that the learner lacks."""
    eventual, entry = tx.volatile.eventual, told.entry
    full = entry is not None and (
        len(eventual.get(told.key, ())) >= WRITERS
        or sum(len(x.data) for entries in eventual.values() for x in entries.values()) > EVENTUAL_BYTES
    )
    error = _refusal(told.key, entry.data if entry else None, full, eventual, tx.durable.shared)
    entries = {} if error else eventual.setdefault(told.key, {})
    merge_entry(entries, None if error else entry)
    lacked = missing(entries, told.known)
    tx.order(e.PassOnShared(told.name, told.generation, told.key, told.request, stamps(entries), lacked, error))


def _refusal(key: str, data: bytes | None, full: bool, own: Mapping[str, object], other: Mapping[str, object]) -> str:
    if key in other and key not in own:
        return f"the run already shares {key!r} with the other consistency; use one consistency for each name"
    if len(data or b"") > TENSOR_BYTES or full or (key not in own and len(own) >= NAMES):
        return (
            f"the run has no room for the shared tensor {key!r}; it keeps {NAMES} tensors of {TENSOR_BYTES >> 10} KiB, "
            f"and the strong ones may have {STRONG_BYTES >> 20} MiB together"
        )
    return ""
