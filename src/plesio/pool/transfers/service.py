"""The coordinator's side of transfers: writes uploaded parts to segments, and sends segments in parts."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Generator
from typing import Any

from plesio.errors import Fenced, PlesioError, SegmentGone, UserError, WireError
from plesio.pool.transfers import messages as m
from plesio.pool.transfers.stored import StoredShares
from plesio.values.shared_memory import Shares, write_at
from plesio.wire.channel import Channel
from plesio.wire.frames import Limits
from plesio.wire.resumable import PART_BYTES

LIMITS = Limits(4096, PART_BYTES)


class SegmentService:
    """Serves the bulk channels of a pool. Owned by the coordinator's event loop, which handles one part at a time.

    `sync`: whether an upload is flushed to the disk before it is confirmed.
    """

    def __init__(self, shares: Shares, sync: bool) -> None:
        self.shares = shares
        self.sync = sync
        self._uploads: dict[Channel, Generator[None, memoryview]] = {}
        self._replies: dict[Channel, asyncio.Task[None]] = {}  # the newest task that sends on each channel

    def accept(self, channel: Channel) -> None:
        """Prepare a new bulk channel."""
        channel.accept_frames(LIMITS)

    def on_message(self, channel: Channel, body: bytes, payload: memoryview | None) -> None:
        """Handle a frame. Raises WireError if the peer does not follow the protocol."""
        if (channel in self._uploads) != (payload is not None):
            raise WireError("a transfer must consist of one request and all of its parts")
        try:
            if payload is not None:
                self._uploads[channel].send(payload)
            elif isinstance(request := m.decode("to", body), m.PutSegment):
                self._uploads[channel] = self._upload(channel, request.size_bytes)
                next(self._uploads[channel])
            else:
                self._reply(channel, self._download(channel, request))
        except StopIteration:
            del self._uploads[channel]

    def on_close(self, channel: Channel) -> None:
        """Delete the unfinished upload of a channel that has closed."""
        if channel in self._uploads:
            self._uploads.pop(channel).close()
        if channel in self._replies:
            self._replies.pop(channel).cancel()

    def _reply(self, channel: Channel, work: Coroutine[Any, Any, None]) -> None:
        if channel in self._replies:
            self._replies[channel].cancel()  # a peer that does not wait for its replies cannot pile up tasks
        self._replies[channel] = asyncio.create_task(work)

    def _upload(self, channel: Channel, size: int) -> Generator[None, memoryview]:
        """Write a new segment. Each `yield` waits for the next part."""
        memory, left = memoryview(bytearray(PART_BYTES)), 0
        channel.receive_into(lambda body, part_bytes: memory[:part_bytes])
        try:
            with self.shares.create(size) as (name, descriptor):
                channel.send(m.encode(m.TransferReply()))
                left = size
                while left:
                    part = yield
                    if len(part) > left:
                        raise WireError("an upload has more bytes than its sender announced")
                    offset, left = size - left, left - len(part)
                    write_at(descriptor, part, offset)
        except UserError as error:
            while left > 0:  # the peer reads the reason only after it has sent all parts
                left -= len((yield))
            channel.send(m.encode(m.TransferReply(str(error))))
        else:
            self._reply(channel, self._confirm(channel, name, size))

    async def _confirm(self, channel: Channel, name: str, size: int) -> None:
        reply = m.TransferReply(name=name)
        try:
            if isinstance(self.shares, StoredShares):
                await self.shares.save(name, size)
            elif self.sync:
                await asyncio.to_thread(self.shares.sync, name)
        except Fenced:
            channel.abort()  # the peer sends the value to the new leader
        except PlesioError as error:
            reply = m.TransferReply(str(error))
        with contextlib.suppress(WireError):
            channel.send(m.encode(reply))

    async def _download(self, channel: Channel, request: m.GetSegment) -> None:
        parts = self._parts(request)
        try:
            try:
                part = await anext(parts, None)
            except (UserError, WireError) as error:
                channel.send(m.encode(m.TransferReply(str(error))))
                return
            channel.send(m.encode(m.TransferReply()))
            while part is not None:
                await channel.send_bulk(b"", part)
                part = await anext(parts, None)
        except PlesioError:
            channel.abort()  # the peer connects again, and asks for the rest

    async def _parts(self, request: m.GetSegment) -> AsyncIterator[memoryview]:
        try:
            view = self.shares.open(request.name)[request.offset : request.offset + request.size_bytes]
        except SegmentGone:
            if not isinstance(self.shares, StoredShares):
                raise
            async for part in self.shares.parts(request.name, request.offset, request.size_bytes):
                yield part
            return
        if len(view) != request.size_bytes:
            raise SegmentGone(f"segment {request.name} has fewer bytes than requested; compute the value again")
        for offset in range(0, len(view), PART_BYTES):
            yield view[offset : offset + PART_BYTES]
