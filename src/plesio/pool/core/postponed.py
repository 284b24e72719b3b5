"""Remembers the groups of tasks that a client must submit again, so that no later group overtakes them. Pure."""

from __future__ import annotations

import bisect
from typing import NamedTuple

import msgspec

TOO_EARLY = "the task needs other tasks that are postponed"  # clients compare the reason of a postponement with this text


class Destination(NamedTuple):
    """The queue or topic to which a client sends a group."""

    name: str
    is_topic: bool = False


class PostponedGroup(msgspec.Struct):
    """A group of `count` tasks. `destination` is None if the group waits for other postponed tasks, and not for room."""

    count: int
    destination: Destination | None
    depth: int = 0  # see Recipe
    invited: bool = False  # whether the pool has told the client that there is room
    claims: bool = False  # whether the client has got a claim for this group; see RoomClaims


class PostponedGroups:
    """The postponed groups of one client (never journaled). A group is known by the number of its first task."""

    def __init__(self) -> None:
        self.groups: dict[int, PostponedGroup] = {}
        self.by_destination: dict[Destination, list[int]] = {}  # the groups that wait for room, oldest first
        self.by_need: dict[int, dict[int, None]] = {}  # by id of a postponed task: the groups that wait for it
        self._firsts: list[int] = []  # the keys of `groups`, sorted

    def add(self, first: int, group: PostponedGroup) -> None:
        """Add a group."""
        self.remove(first)
        self.groups[first] = group
        bisect.insort(self._firsts, first)
        if group.destination is not None:
            bisect.insort(self.by_destination.setdefault(group.destination, []), first)

    def remove(self, first: int) -> None:
        """Remove a group if it is postponed."""
        group = self.groups.pop(first, None)
        if group is None:
            return
        del self._firsts[bisect.bisect_left(self._firsts, first)]
        if group.destination is not None:
            waiting = self.by_destination[group.destination]
            del waiting[bisect.bisect_left(waiting, first)]
            if not waiting:
                del self.by_destination[group.destination]

    def has_older(self, first: int, destination: Destination) -> bool:
        """Does a group that is older than task number `first` wait for room in this queue or topic?"""
        return destination in self.by_destination and self.by_destination[destination][0] < first

    def has_task(self, number: int) -> bool:
        """Is the task with this number postponed?"""
        index = bisect.bisect_right(self._firsts, number)
        return index > 0 and number < (first := self._firsts[index - 1]) + self.groups[first].count


class RoomClaims:
    """The order in which clients wait for room (never journaled). Each waiting client reserves one place.

    Otherwise the client with the fastest link would take all room. Each `Recipe.depth` has its own room, and its own order.
    """

    def __init__(self) -> None:
        self._claims: dict[tuple[Destination, int], dict[str, float]] = {}  # session -> when its claim expires

    def add(self, destination: Destination, depth: int, session: str, until_s: float) -> None:
        """Let a client wait behind the others, or extend its claim."""
        self._claims.setdefault((destination, depth), {})[session] = until_s

    def remove(self, destination: Destination, depth: int, session: str) -> None:
        if (claims := self._claims.get((destination, depth))) is not None:
            claims.pop(session, None)
            if not claims:
                del self._claims[destination, depth]

    def remove_client(self, session: str) -> None:
        for key in list(self._claims):
            self.remove(*key, session)

    def left_for(self, destination: Destination, depth: int, session: str, room: int, now_s: float) -> int:
        """Return how much of `room` remains after the clients that wait ahead of this one."""
        for other, until_s in self._claims.get((destination, depth), {}).items():
            if other == session or not room:
                break
            room -= now_s < until_s
        return room
