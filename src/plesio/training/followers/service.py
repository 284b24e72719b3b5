"""Serves followers on the synchronizer's port. No follower has a queue: when it is ready, it gets the newest weights."""

from __future__ import annotations

import asyncio
import contextlib
import time

import msgspec

from plesio.errors import WireError
from plesio.records import Version
from plesio.training.core.versions import VersionMade
from plesio.training.followers import images
from plesio.training.followers import messages as m
from plesio.training.followers.publisher import WeightsPublisher, WeightsSource
from plesio.training.followers.streams import CapturedImage, StreamHistory
from plesio.training.reports import follower_values
from plesio.wire import channel as wire
from plesio.wire.frames import Limits
from plesio.wire.resumable import OutgoingMessage, PartialMessage
from plesio.wire.server import MAX_SILENT

LIMITS = Limits(16 << 10, 0)
CONNECTIONS = MAX_SILENT // 2  # the limit for followers' connections, so that room is left for learners' handshakes
IMAGES, IMAGES_BYTES = 4, 64 << 20  # no new image is made while this many images with this total size are being sent
CAPTURE_SHARE = 20.0  # making images takes at most 1/20 of one core
PART_S = 60.0  # a follower that needs longer for one part of a message is disconnected
FAREWELL_S = 3.0  # how long a finished run waits until its followers have its result


class FollowerLink:
    """The connection of one machine's followers, and what they have."""

    def __init__(self, channel: wire.Channel, request: m.FollowRun) -> None:
        self.channel = channel
        self.have = dict(request.have)
        self.frozen = request.frozen
        self.partial = request.partial
        self.sending = b""  # the image or the change that is being sent
        self.pinned = b""  # the frozen parameters of that image, which stay in memory, too; empty for a change
        self.owes_receipt = False  # whether the follower may send WeightsTaken now
        self.wake, self.taken = asyncio.Event(), asyncio.Event()

    async def send(self, message: m.NewWeights, payload: bytes, whole: CapturedImage | None = None) -> None:
        """Send weights. `whole`: with an image, its frozen parameters, which are sent if the follower lacks them."""
        self.sending, self.pinned = payload, b"" if whole is None else whole.frozen
        self.taken.clear()
        self.owes_receipt = not message.more
        if whole is not None and whole.frozen_digest != self.frozen:
            await self._send(OutgoingMessage(whole.frozen_digest, m.encode(m.FrozenWeights()), whole.frozen))
            self.frozen = whole.frozen_digest
        await self._send(OutgoingMessage(transfer_id(message), m.encode(message), payload))
        self.have[message.stream], self.sending, self.pinned = message.label, b"", b""
        if message.more:
            self.taken.set()

    async def _send(self, outgoing: OutgoingMessage) -> None:
        partial, self.partial = self.partial, PartialMessage()
        for part, piece in outgoing.parts(partial):
            async with asyncio.timeout(PART_S):
                await self.channel.send_bulk(m.encode(part), piece)


def transfer_id(message: m.NewWeights) -> str:
    return f"{message.stream} {message.base} {message.label.id} {message.more}"


class FollowerService:
    """The connections of all followers. It does no work before the first follower connects. Owned by the event loop."""

    def __init__(self, publisher: WeightsPublisher) -> None:
        self.publisher = publisher
        self.histories = {stream: StreamHistory() for stream in m.STREAMS}
        self.channels: set[wire.Channel] = set()
        self.links: dict[wire.Channel, FollowerLink] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._capturing = asyncio.Lock()
        self._rested_s = 0.0  # when the next image may be made

    def accept(self, channel: wire.Channel) -> None:
        if len(self.channels) >= CONNECTIONS:
            raise WireError(f"the run has {CONNECTIONS} connections of followers, and accepts no more")
        self.channels.add(channel)
        channel.accept_frames(LIMITS)

    def receive(self, channel: wire.Channel, body: bytes) -> None:
        """Handle a follower's message. Raises WireError for every message that only learners may send."""
        message, link = m.decode("up", body), self.links.get(channel)
        if isinstance(message, m.WeightsTaken) and link is not None and link.owes_receipt:
            link.owes_receipt = False
            link.taken.set()
        elif isinstance(message, m.FollowRun) and link is None:
            self.links[channel] = FollowerLink(channel, message)
            task = asyncio.create_task(self._serve(self.links[channel]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        elif isinstance(message, m.FollowerReport):
            with contextlib.suppress(OSError):  # the follower gets no receipt
                follower_values.add(self.publisher.run_dir, message.number, message.values)
                channel.send(body)
            channel.close()
        else:
            raise WireError(f"a follower sent {type(message).__name__} at the wrong time")

    def closed(self, channel: wire.Channel) -> None:
        self.channels.discard(channel)
        if (link := self.links.pop(channel, None)) is not None:
            link.wake.set()
            link.taken.set()

    def offer(self, made: VersionMade, payload: bytes) -> None:
        """Keep the delta that the learners get, so that followers need no encoding of their own."""
        if made.kind == "delta":
            label, base = self.publisher.label, Version(made.version.lineage, made.version.number - 1)
            self._keep(m.NewWeights("newest", label(made.version), "delta", label(base).id, made.buffers), payload)

    def _keep(self, message: m.NewWeights, payload: bytes) -> None:
        history = self.histories[message.stream]
        if history.captured is None:
            return
        for dropped in history.add(message, payload, len(history.captured.image)):
            for link in self.links.values():
                if link.sending is dropped:  # this follower is so far behind that it needs an image
                    link.channel.abort()

    def wake(self) -> None:
        """Let each follower's task look for new weights."""
        for link in self.links.values():
            link.wake.set()

    def finish(self) -> None:
        """Tell the followers that the run is finished, and send them its result."""
        self.publisher.finished = True
        for channel in list(self.links):
            with contextlib.suppress(WireError):
                channel.send(m.encode(m.RunOver()))
        self.wake()

    async def farewell(self) -> None:
        """If the run is finished, wait up to FAREWELL_S until the followers have its result."""
        if self.publisher.finished and self._tasks:
            await asyncio.wait(self._tasks, timeout=FAREWELL_S)

    async def _serve(self, link: FollowerLink) -> None:
        try:
            if self.publisher.finished:
                link.channel.send(m.encode(m.RunOver()))
            while link.channel in self.links and not all(have and have.final for have in link.have.values()):
                link.wake.clear()
                for stream in link.have:
                    if await self._send_next(link, stream):
                        await link.taken.wait()
                        link.wake.set()
                await link.wake.wait()
        except (WireError, OSError):
            pass  # the follower connects again
        finally:
            link.channel.abort()

    async def _send_next(self, link: FollowerLink, stream: m.Stream) -> bool:
        """Send the next change or an image. Return False if there is nothing to send now."""
        history, have = self.histories[stream], link.have[stream]
        if (source := self.publisher.goal(stream, have)) is None:
            return False
        goal = source.label
        if history.first_change(have, goal) is None:
            if not self._continues(link, stream):
                await self._capture(stream, have)
            if history.captured is None:
                return False
            goal = history.captured.label
            if have is not None and goal.version <= have.version and not goal.final:
                return False
        if (change := history.first_change(have, goal)) is not None:
            await link.send(msgspec.structs.replace(change[0], more=change[0].label != goal), change[1])
            return True
        assert history.captured is not None
        try:
            await link.send(m.NewWeights(stream, goal, "image"), history.captured.image, history.captured)
        finally:
            self.wake()  # another follower may wait for room for an image
        return True

    def _continues(self, link: FollowerLink, stream: m.Stream) -> bool:
        """Return whether the follower has a part of the last image. On a link that often breaks, it must finish that."""
        last = self.histories[stream].captured
        return last is not None and link.partial.id == transfer_id(m.NewWeights(stream, last.label, "image"))

    async def _capture(self, stream: m.Stream, have: m.WeightsLabel | None) -> None:
        """Make a new image of a stream, unless another follower's task makes one meanwhile, or there is no room."""
        history, publisher = self.histories[stream], self.publisher
        before = history.captured.label if history.captured is not None else None
        async with self._capturing:
            old = history.captured
            if old is not None and (old.label != before or self._is_full(old)):
                return
            if old is not None and (source := publisher.goal(stream, have)) and source.label == old.label:
                return
            while not publisher.finished and (left_s := self._rested_s - time.monotonic()) > 0:
                await asyncio.sleep(min(left_s, 0.1))
            if (source := publisher.goal(stream, have)) is not None:
                began_s = publisher.cpu_s
                await self._replace_image(stream, source)
                self._rested_s = time.monotonic() + (CAPTURE_SHARE - 1) * (publisher.cpu_s - began_s)

    async def _replace_image(self, stream: m.Stream, source: WeightsSource) -> None:
        history = self.histories[stream]
        old, new = history.captured, await self.publisher.capture(source)
        if new is None:
            return
        layout = self.publisher.outer().layout
        if old is not None and layout is not None and new.label.id not in history.changes:
            payload = await self.publisher.in_thread(images.difference, old.image, new.image, layout.dtype.itemsize)
            if payload is not None:
                self._keep(m.NewWeights(stream, new.label, "difference", old.label.id), payload)
        history.captured = new
        self.wake()

    def _is_full(self, last: CapturedImage) -> bool:
        """Return whether followers hold too many images. Former frozen parameters count towards their size."""
        links = [link for link in self.links.values() if link.pinned]
        sent = {id(link.sending): len(link.sending) for link in links}
        former = {id(link.pinned): len(link.pinned) for link in links if link.pinned is not last.frozen}
        return len(sent) >= IMAGES and sum(sent.values()) + sum(former.values()) >= IMAGES_BYTES
