"""The run's synchronizer knows where the ranks and the fragment synchronizers are, and how the model is divided."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from plesio import permissions
from plesio.errors import WireError
from plesio.training.groups import messages as m
from plesio.training.synchronizer import snapshots
from plesio.training.tensors.flat import Layout
from plesio.wire import calls
from plesio.wire import channel as wire
from plesio.wire.calls import Buffer, CallLink

MEET_S = 4.0  # after this many seconds, a rank hears what its group waits for
MAX_LINKS = 1024


class Directory:
    """Tells the ranks how to reach each other and the fragment synchronizers. Owned by the synchronizer's event loop.

    `on_lost`: called when a fragment synchronizer disconnects, unless it was a spare.
    If several processes offer to hold a fragment, one on the run's machine is preferred; the others are spares.
    """

    def __init__(self, run_dir: Path, ranks: int, on_lost: Callable[[], None]) -> None:
        self.run_dir, self.ranks, self.on_lost = run_dir, ranks, on_lost
        self.links: dict[wire.Channel, CallLink] = {}
        self.owners: list[CallLink] = []  # those that hold the model now, by fragment
        self._offers: dict[CallLink, m.RegisterOwner] = {}
        self._waiting: dict[CallLink, m.Meet] = {}
        self._met: dict[CallLink, m.Meeting] = {}
        self._changed = asyncio.Event()
        self._replies: dict[str, bytes] = {}  # `agreed`, encoded; all waiting replies share these bytes
        path = run_dir / m.AGREED_FILE
        self.agreed: dict[str, list[str]] = json.loads(path.read_text()) if permissions.exists(path) else {}

    def accept(self, channel: wire.Channel) -> None:
        if len(self.links) >= MAX_LINKS and channel.role != m.OWNER:
            raise WireError(f"the run has {MAX_LINKS} connections of ranks, and accepts no more")
        channel.accept_frames(m.CHUNKS if channel.role == m.OWNER else m.NO_PAYLOADS)
        self.links[channel] = CallLink(channel, m.CALLS, self._answer)

    def closed(self, channel: wire.Channel) -> None:
        if (link := self.links.pop(channel, None)) is not None:
            for table in (self._offers, self._waiting, self._met):
                table.pop(link, None)
            if link in self.owners:
                self.on_lost()

    @property
    def intact(self) -> bool:
        """Whether fragment synchronizers hold the model, and all of them are still connected."""
        return bool(self.owners) and all(link in self._offers and not link.closed.is_set() for link in self.owners)

    async def until(self, done: Callable[[], Any]) -> None:
        while not done():
            self._changed.clear()
            await self._changed.wait()

    async def choose_owners(self) -> None:
        """Wait until each fragment has a synchronizer, and choose one for each."""
        await self.until(lambda: not self._without_owner())
        near = sorted(self._offers, key=lambda link: bool(m.reachable(link.channel.peer, "")))
        self.owners = [next(x for x in near if self._offers[x].fragment == number) for number in range(self.ranks)]

    async def ask_all(self, requests: Iterable[Any]) -> list[Buffer]:
        """Send each fragment's synchronizer its request. Raises WireError after all have answered, if one has failed."""
        asked = (link.call(request) for link, request in zip(self.owners, requests, strict=True))
        replies = await asyncio.gather(*asked, return_exceptions=True)
        for error in (reply for reply in replies if isinstance(reply, BaseException)):
            raise error
        return replies  # type: ignore[return-value]

    def _without_owner(self) -> list[int]:
        return sorted(set(range(self.ranks)) - {x.fragment for link, x in self._offers.items() if not link.closed.is_set()})

    async def _answer(self, link: CallLink, request: Any, payload: Buffer) -> Buffer:
        match request:
            case m.RegisterOwner() if link.channel.role == m.OWNER:
                self._offers[link] = request
            case m.Meet() if request.rank < self.ranks:
                return msgspec.msgpack.encode(await self._meet(link, request))
            case m.FindOwner() if self.intact and request.fragment < self.ranks:
                owner = self.owners[request.fragment]
                return msgspec.msgpack.encode((owner.channel.peer, self._offers[owner].port))
            case m.Agree():
                if request.texts and request.key not in self.agreed:
                    self._check(request)
                    self.agreed[request.key], self._replies = list(request.texts), {}
                    snapshots.write(self.run_dir, m.AGREED_FILE, json.dumps(self.agreed).encode())
                    self._changed.set()
                if request.key not in self._replies:
                    self._replies[request.key] = msgspec.msgpack.encode(self.agreed.get(request.key, []))
                return self._replies[request.key]
            case _:
                await calls.refuse(link, request, payload)
        self._changed.set()
        return b""

    def _check(self, request: m.Agree) -> None:
        """Raise an error unless the texts are what their key says."""
        if request.key == "stages":
            valid = [len(msgspec.json.decode(text, type=list[int])) < self.ranks for text in request.texts] == [True]
        else:
            valid = [bool(Layout.from_json(text).places) for text in request.texts] == [True] * self.ranks
        if not valid:
            raise WireError(f"a rank has sent an invalid {request.key!r} for a learner with {self.ranks} ranks")

    async def _meet(self, link: CallLink, request: m.Meet) -> m.Meeting:
        def group() -> dict[int, CallLink]:
            key, waiting = (link.channel.role, request.learner, request.secret), reversed(self._waiting.items())
            return {x.rank: known for known, x in waiting if (known.channel.role, x.learner, x.secret) == key}

        def complete() -> bool:
            if link not in self._met and len(found := group()) == self.ranks and not self._without_owner():
                links = [found[rank] for rank in range(self.ranks)]
                asked = [self._waiting.pop(known) for known in links]
                addresses = tuple((known.channel.peer, x.port) for known, x in zip(links, asked, strict=True))
                self._met |= dict.fromkeys(links, m.Meeting("", addresses, asked[0].torch_port, secrets.token_hex(16)))
                self._changed.set()
            return link in self._met

        if link not in self._met and link.channel in self.links:
            self._waiting[link] = request
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.until(complete), MEET_S)
        if link in self._met:
            return self._met.pop(link)
        if absent := [rank for rank in range(self.ranks) if rank not in group()]:
            options = " ".join(f"--rank {rank}" for rank in absent)
            return m.Meeting(f"{_ranks(absent)}; run `plesio join ... --name {request.learner} {options}`")
        option = f"--synchronizer-token-file {m.TOKEN_FILE}"
        return m.Meeting(f"the synchronizer of {_ranks(self._without_owner())}; add `{option}` to that `plesio join`")


def _ranks(numbers: list[int]) -> str:
    return " and ".join(f"rank {number}" for number in numbers)
