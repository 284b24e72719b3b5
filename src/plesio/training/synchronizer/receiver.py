"""Receives pushes and state files from learners, and checks them before the synchronizer uses them."""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any, NamedTuple

from plesio.errors import CodecError, WireError
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.core.versions import MAX_HELD_PER_LEARNER, Versions
from plesio.training.identities import LearnerGenerations
from plesio.training.regions.messages import StoredPush
from plesio.training.synchronizer.outer_state import OuterState, largest_in
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.updates import NO_UPDATE, Update
from plesio.wire import channel as wire
from plesio.wire.frames import Limits
from plesio.wire.receive_buffers import BufferPool
from plesio.wire.resumable import PART_BYTES, Assembler, MessagePart

BODY_BYTES = 16 << 20
STATE_FACTOR, STATE_BYTES = 8, 64 << 20  # largest payload: 8 times the trained parameters, the other tensors, and 64 MiB


class PushData(NamedTuple):
    """The contents of a push that passed all checks. The other fields: see protocol.Push."""

    update: Update
    buffers: bytes
    rule: bytes
    stored: StoredPush | None = None


class Receiver:
    """Joins the parts of the learners' messages, and checks the messages. Owned by the synchronizer's event loop.

    tell: sends a message to the coordinator. on_subscribe, on_upload: called for each valid subscription or upload.
    `on_reached` gets a learner's name and its regional synchronizers; `sites` has the names of all.
    """

    def __init__(
        self,
        versions: Versions,
        learners: LearnerGenerations,
        tell: Callable[[s.Stimulus], None],
        on_subscribe: Callable[[wire.Channel, m.SubscribeVersions], None],
        on_upload: Callable[[m.StateUpload, memoryview], None],
    ) -> None:
        self.versions = versions
        self.learners = learners
        self.tell = tell
        self.on_subscribe = on_subscribe
        self.on_upload = on_upload
        self.outer = OuterState("none")  # contains no model until the first one is loaded
        self.on_reached: Callable[[str, tuple[str, ...]], None] = lambda learner, names: None
        self.on_push: Callable[[wire.Channel, m.Push, memoryview], None] = lambda channel, *push: self.hold(*push)
        self.sites: Container[str] = ()
        self._buffers = BufferPool()
        self._assemblers: dict[str, tuple[int, Assembler]] = {}  # by learner: (generation, assembler)

    def receive(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        """Handle one frame from a learner. If it is invalid, report that to the coordinator, and disconnect the learner."""
        try:
            message = m.decode("bulk", body)
            if isinstance(message, MessagePart):
                whole = self._assembler(channel).add(message, payload)
                if whole is None:
                    return
                message, payload = m.decode("bulk", whole[0]), whole[1]
            elif not isinstance(message, m.SubscribeVersions | m.SitesReached):
                raise WireError(f"{type(message).__name__} must be sent in parts, as MessagePart messages")
            self._handle(channel, message, payload)
        except (WireError, CodecError) as error:
            known, peer = self.learners.subscribers.get(channel), f"{channel.role} {channel.peer}"
            self.tell(s.MessageRefused.of(*known, error) if known else s.refused(peer, str(error)))
            channel.abort()

    def _handle(self, channel: wire.Channel, message: Any, payload: memoryview | None) -> None:
        if isinstance(message, m.SubscribeVersions):
            self._subscribe(channel, message)
        elif isinstance(message, m.SitesReached):
            self.on_reached(self.learners.subscriber(channel)[0], message.names)
        elif isinstance(message, m.Push) and payload is not None:
            self.learners.check(channel, message.contribution.contributor, message.contribution.generation)
            self.on_push(channel, message, payload)
        elif isinstance(message, m.StateUpload) and payload is not None:
            self.learners.check(channel, message.name, message.generation)
            expected, news = self.versions.expects_upload(message.name, message.generation, message.version)
            for stimulus in news:
                self.tell(stimulus)
            if expected:
                self.on_upload(message, payload)
        else:
            raise WireError(f"{type(message).__name__} is not a message for the synchronizer")

    def _subscribe(self, channel: wire.Channel, message: m.SubscribeVersions) -> None:
        if message.generation == 0 or self.versions.spec is None:
            channel.abort()  # the learner or this process has not joined the run yet; the learner connects again
            return
        self.learners.subscribe(channel, message.name, message.generation, message.incarnation)
        channel.accept_frames(Limits(BODY_BYTES, PART_BYTES))
        assembler = self._assembler(channel)
        assembler.limit_bytes = self.largest_payload()
        channel.receive_into(assembler.buffer_for)
        channel.send(m.encode(m.Subscribed(assembler.arrived, self._known(message))))
        self.on_subscribe(channel, message)

    def hold(self, message: m.Push, payload: memoryview) -> None:
        """Check a push and keep it until its round closes. Raises WireError or CodecError if the push is invalid."""
        push = message.contribution
        wanted, news = self.versions.examine(push)
        for stimulus in news:
            self.tell(stimulus)
        if not wanted:
            return
        strategy, stored, update = self.versions.strategy_of(push.base.number + 1), message.stored, NO_UPDATE
        header = message.buffers, message.rule, strategy.kind, self.versions.cuts
        if stored is not None:
            if stored.site not in self.sites or not strategy.adds_pushes:  # the learner sends the whole push again
                raise WireError(f"push {push.seq} is at a regional synchronizer that cannot add it up")
            self.outer.check_header(stored.ranges, *header)
        elif push.digest != digest(payload):
            raise CodecError(f"the digest of push {push.seq} does not match its bytes")
        else:
            update = self.outer.check(payload, *header)
        largest = largest_in(update) if stored is None else stored.largest
        if reason := self.outer.excess_of_step(push.contributor, largest, message.buffers, message.rule, strategy.kind):
            if stored is None:  # otherwise the region may have lied; the learner sends the whole push again
                self.tell(s.PushTooLarge(push.contributor, push.generation, reason))
            raise CodecError(reason)  # closes the connection, so that a lost report is repeated with the push
        self.tell(self.versions.hold(push, PushData(update, message.buffers, message.rule, stored)))

    def forget(self, learner: str) -> None:
        """Drop the unfinished message of a learner that has left, and free its memory."""
        self._assemblers.pop(learner, None)
        self._buffers.clear()

    def _assembler(self, channel: wire.Channel) -> Assembler:
        """Return the learner's assembler. It keeps an unfinished message if the learner's connection breaks."""
        name, generation = self.learners.subscriber(channel)
        if self._assemblers.get(name, (0,))[0] != generation:
            self._assemblers[name] = (generation, Assembler(self.largest_payload(), self._buffers))
        return self._assemblers[name][1]

    def _known(self, learner: m.SubscribeVersions) -> tuple[str, ...]:
        """Return the ids of messages that this process has, so that the learner need not send them again."""
        generation, merged = self.versions.merged.get(learner.name, (0, 0))
        seqs = {seq for name, held, seq in self.versions.held if (name, held) == (learner.name, learner.generation)}
        if generation == learner.generation:
            seqs |= set(range(max(1, merged - 2 * MAX_HELD_PER_LEARNER), merged + 1))
        ids = [m.push_id(learner.generation, seq) for seq in sorted(seqs)]
        if self.versions.snapshot is not None:
            ids.append(m.upload_id(learner.generation, self.versions.snapshot.version))
        return tuple(ids)

    def largest_payload(self) -> int:
        """Return the maximum size of a payload in bytes. If a model is loaded, the maximum depends on the model's size."""
        if self.outer.layout is None:
            return Limits().payload_bytes
        model_bytes = STATE_FACTOR * self.outer.parameter_bytes + self.outer.untrained_bytes
        return min(Limits().payload_bytes, STATE_BYTES + model_bytes)
