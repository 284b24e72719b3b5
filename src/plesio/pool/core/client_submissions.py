"""Keeps the tasks that one client submits, until the pool has accepted or declined them. Pure.

The client submits its tasks in groups. The caller must send the groups in the order in which the methods return them.
The client keeps a group until the pool accepts it, or declines it for good. Until then, the client repeats the group
after each reconnection. If a queue is full, the pool postpones the group: the client sends it again later.

Ctrl-C can interrupt a method at any call. So `add`, `take_unsent` and `confirm` call nothing between related changes.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterator, Sequence

import msgspec

from plesio.pool.core.options import MESSAGE, TOPIC, Recipe, task_id
from plesio.pool.core.postponed import Destination
from plesio.pool.core.stimuli import Publish, Submit

GROUP = 512  # the largest number of tasks in one group
Group = Submit | Publish


class ClientSubmissions:
    """The tasks that one client submits: task 1, task 2, ... `number`: the client's number; 0 until the pool assigns it."""

    def __init__(self, session: str) -> None:
        self.session = session
        self.number = 0
        self.unconfirmed = 0  # how many sent tasks the pool has neither accepted nor declined for good
        self.postponements = 0  # how often the pool has answered that a queue is full
        self.next_number = 1  # number of the next task
        self._offset = 0  # see `begin`
        self._open: tuple[Recipe, int, list[bytes]] | None = None  # incomplete group: (recipe, first number, arguments)
        self._unsent: list[Group] = []  # complete groups that were never sent
        self._sent: dict[int, Group] = {}  # by number of the first task: sent groups that the pool may still accept
        self._postponed: dict[int, float] = {}  # by number of the first task: when to send a group again
        self._due_s = math.inf  # the earliest time in `_postponed`
        self._full: dict[Destination, set[int]] = {}  # the keys of `_postponed` whose groups wait for room in a queue
        self._cancelled: set[int] = set()  # ids of cancelled tasks; `cancel` removes the confirmed ones now and then

    def begin(self, number: int, offset: int) -> None:
        """Take the number that the pool has assigned. If it is a new one, go on with the task numbers above `offset`."""
        if number != self.number and offset not in (0, self._offset):
            self._close()
            self._offset, self.next_number = offset, offset + 1
        self.number = number

    def add(self, recipe: Recipe, args: bytes, delay_s: float = 0.0, key: str = "", needs: tuple[int, ...] = ()) -> int:
        """Add a task and return its id.

        Consecutive tasks form a group if they share one recipe object. A task with `delay_s`, `key` or `needs` is alone
        in its group. `Submit` explains these three parameters.
        """
        n, group = self.next_number, self._open
        if needs or key or delay_s:
            self._close()
            self._unsent += [Submit(self.session, n, recipe, (args,), delay_s, key, needs)]
        elif group is not None and group[0] is recipe and len(earlier := group[2]) < GROUP:
            earlier += (args,)
        else:
            self._close()
            self._open = (recipe, n, [args])
        self.next_number = n + 1
        return task_id(self.number, n)

    def _close(self) -> None:
        if self._open is not None:
            recipe, first, args = self._open
            if recipe.fn == TOPIC:
                self._unsent += [Publish(self.session, first, recipe.queue, tuple(args), recipe.priority)]
            else:
                self._unsent += [Submit(self.session, first, recipe, tuple(args))]
            self._open = None

    def take_unsent(self) -> list[Group]:
        """Return the groups that were never sent. The caller must send them now."""
        self._close()
        groups, sent, count = self._unsent, {}, self.unconfirmed
        for group in groups:
            sent[group.first] = group
            count += len(group.args)
        self._sent |= sent
        self._unsent, self.unconfirmed = [], count
        return groups

    def answered(self, first: int, count: int) -> Group | None:
        """Return what `confirm` would return, but remove nothing."""
        group = self._sent.get(first)
        if group is None or len(group.args) <= count:
            return group
        return msgspec.structs.replace(group, args=group.args[:count])

    def confirm(self, first: int, count: int) -> Group | None:
        """Remove and return the first `count` tasks of the sent group that begins at `first`. None: no such group."""
        if (group := self.answered(first, count)) is None:
            return None
        unconfirmed = self.unconfirmed - len(group.args)
        if rest := self._sent[first].args[count:]:
            self._sent[first + count] = msgspec.structs.replace(group, first=first + count, args=rest)
        del self._sent[first]
        self.unconfirmed = unconfirmed
        return group

    def postpone(self, first: int, until_s: float, is_full: bool = True) -> None:
        """Note that the group whose first task is `first` must be sent again at `until_s`.

        `is_full`: whether its queue had no room. Otherwise the group only needs other tasks that are postponed.
        """
        if is_full and (group := self._sent.get(first)) is not None:
            to = Destination(group.topic, is_topic=True) if isinstance(group, Publish) else Destination(group.recipe.queue)
            self._full.setdefault(to, set()).add(first)
        self._postponed[first] = until_s
        self._due_s = min(self._due_s, until_s)
        self.postponements += 1

    def retry_now(self, first: int) -> None:
        """Make a postponed group due now, because the pool has room for it. `first`: the number of its first task."""
        if first in self._postponed:
            self._postponed[first] = self._due_s = 0.0

    def take_due(self, now_s: float) -> list[Group]:
        """Return the postponed groups that are due, oldest first. The caller must send them again now."""
        if now_s < self._due_s:
            return []
        due = sorted(first for first, at_s in self._postponed.items() if at_s <= now_s)
        for first in due:
            del self._postponed[first]
        self._full = {to: left for to, firsts in self._full.items() if (left := firsts & self._postponed.keys())}
        self._due_s = min(self._postponed.values(), default=math.inf)
        return [self._sent[first] for first in due if first in self._sent]

    def cancel(self, ids: Sequence[int]) -> None:
        """Remember that these tasks are cancelled. The pool ignores the cancellation of a task that it postpones."""
        zero = task_id(self.number, 0)
        self._cancelled.update(id for id in ids if 0 < id - zero < self.next_number)
        if len(self._cancelled) > 2 * self.unconfirmed + GROUP:
            self._cancelled.intersection_update(self.unconfirmed_ids())

    def with_cancellations(self, groups: Sequence[Group]) -> Iterator[Group]:
        """Yield these groups for sending again. In each Submit, set `cancelled` to the ids of its cancelled tasks."""
        for group in groups:
            ids = self._cancelled and self._cancelled.intersection(self.task_ids(group.first, len(group.args)))
            if ids and isinstance(group, Submit):
                group = msgspec.structs.replace(group, cancelled=tuple(sorted(ids)))
            yield group

    @property
    def has_postponed(self) -> bool:
        """Is there a postponed group?"""
        return bool(self._postponed)

    def is_postponed(self, id: int) -> bool:
        """Does the task with this id belong to a postponed group?"""
        n = id - task_id(self.number, 0)
        groups = [self._sent.get(first) for first in self._postponed if first <= n]
        return any(group is not None and n < group.first + len(group.args) for group in groups)

    def must_wait(self, recipe: Recipe, needs: tuple[int, ...]) -> bool:
        """Would the pool postpone a new task, because its queue is full, or because it needs a postponed task?"""
        return Destination(recipe.queue, recipe.fn == TOPIC) in self._full or any(map(self.is_postponed, needs))

    def any_unconfirmed(self, ids: Sequence[int]) -> bool:
        """Does the client still wait for the pool's answer to one of these sent tasks? `ids` must be sorted."""
        zero = task_id(self.number, 0)
        return any(
            bisect.bisect_left(ids, zero + first) < bisect.bisect_left(ids, zero + first + len(group.args))
            for first, group in self._sent.items()
        )

    def next_retry_s(self) -> float:
        """Return the time at which the next postponed group is due, or 0 if no group is postponed."""
        return self._due_s if self._postponed else 0.0

    def resend(self) -> list[Group]:
        """Return the sent groups that the pool may still accept, to send them again after a reconnection."""
        self._postponed, self._full, self._due_s = {}, {}, math.inf
        return [group for _, group in sorted(self._sent.items())]

    def task_ids(self, first: int, count: int) -> list[int]:
        """Return the ids of `count` tasks of this client, from number `first` on."""
        return [task_id(self.number, n) for n in range(first, first + count)]

    def unconfirmed_ids(self) -> Iterator[int]:
        """Yield the ids of all tasks that the pool may still accept, including tasks that were never sent."""
        for group in (*self._unsent, *self._sent.values()):
            yield from self.task_ids(group.first, len(group.args))
        if self._open is not None:
            yield from self.task_ids(self._open[1], len(self._open[2]))

    def forget(self) -> None:
        """Drop all groups, because the pool no longer knows this client."""
        self.take_unsent()
        self._sent.clear()
        self._postponed, self._full, self._due_s = {}, {}, math.inf
        self.unconfirmed = 0


def is_message(group: Group) -> bool:
    """Does this group contain messages? Messages have no result: their sender waits only until the pool accepts them."""
    return isinstance(group, Publish) or group.recipe.fn == MESSAGE
