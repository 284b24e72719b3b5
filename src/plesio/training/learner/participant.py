"""A learner's part in a run: it sends pushes, handles messages, and updates the learner's model. Main thread only.

core.arrivals and core.push_log decide what to do. This module does it: on tensors (replica), on the codec thread
(codec_thread), and over the network (connection). loop.py decides when the user's loop must wait.
"""

from __future__ import annotations

import math
import queue
import sys
import time
from collections.abc import Callable
from typing import Any

from plesio.errors import InternalError, ModelMismatch, UserError
from plesio.records import WHOLE, Dataset, Fragment, Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.arrivals import Advance, Arrivals, DropPushes, LoadVersion, RejoinRun
from plesio.training.core.evaluations import PartAnswers
from plesio.training.core.push_log import PushLog
from plesio.training.core.versions import Offer
from plesio.training.inbox import Inbox
from plesio.training.learner import held_out
from plesio.training.learner.codec_thread import CodecThread, NewestParameters
from plesio.training.learner.connection import LearnerConnection, LearnerIdentity
from plesio.training.learner.connection import Settings as Settings
from plesio.training.learner.edits import MISSED, WeightEdits
from plesio.training.learner.first import FirstRole
from plesio.training.learner.meter import Meter
from plesio.training.learner.momentum import highest_momentum
from plesio.training.learner.replica import Replica
from plesio.training.learner.units import LeasedUnits
from plesio.training.regions.client import RegionalShift
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.updates import Values
from plesio.training.tracing import Kind, SpanRecorder, report

FIRST_PUSHES = 4  # a learner checks its frozen parameters before each push, until it has sent this many pushes
RESIDUAL = "the encoding error of earlier pushes"


class Participant:
    """The owner of the learner's replica, push log, leased units, codec thread and connection."""

    def __init__(self, settings: Settings, replica: Replica, events: Any = None, connect: Any = None) -> None:
        """`events` and `connect` replace the queue and the class of the connection; see groups/member.py."""
        self.settings, self.replica, self.layout = settings, replica, replica.layout
        self.meter = Meter()
        self.spans = SpanRecorder(joining=True)  # timed spans of the main thread
        self.events = Inbox(events or queue.SimpleQueue())
        self.push_log = PushLog(run="", name=settings.name)
        self.arrivals = Arrivals(self.push_log)
        self.units, self.edits, self.answers = LeasedUnits(), WeightEdits(replica), PartAnswers()
        self.final_version: Version | None = None  # the run's last version, once the run is over
        self.first = FirstRole(settings.name, lambda: self.meter.steps)
        self.came_late = False  # whether the run had begun before this learner joined
        self.leaving = self.may_exit = False  # `may_exit`: whether the coordinator has allowed this learner to leave
        self.rejoins = 0
        self.connection: LearnerConnection = (connect or LearnerConnection)(
            settings.coordinator, settings.token, self._identity(), self._on_event, self._metrics, settings.tls, self.meter
        )  # fmt: skip
        self.codec_thread = CodecThread(self.connection, self.events, self.layout)

    def _identity(self) -> LearnerIdentity:
        """Return the identity with which the learner joins. It gets a new incarnation each time it joins again."""
        me, layout, frozen, optimizers = self.settings, self.layout, self.replica.frozen, self.replica.optimizers
        return LearnerIdentity(
            me.name, me.incarnation + (f".{self.rejoins}" if self.rejoins else ""), layout.signature(), layout.numel,
            region=me.region, proof=me.proof, ticket=me.ticket, optimizers=optimizers.first_classes, frozen=frozen.digest(),
        )  # fmt: skip

    def join(self) -> None:
        """Join the run, and wait for a version. The learner downloads it only if its own state differs."""
        self.connection.start()
        self.arrivals.created = digest(self.replica.copy_state()())
        self.wait_for_base()

    def decide(self, question: str, value: bool) -> bool:
        """Return a value that depends on time. In a group, all ranks get the value of rank 0."""
        return value

    def stop(self) -> None:
        self.spans.flush()
        self.connection.stop()
        self.codec_thread.stop()

    def request_units(self, dataset: Dataset, count: int, until_epoch: int | None) -> None:
        name, generation = self.settings.name, self.push_log.generation
        self.connection.request_units(self.units.request(name, generation, count, dataset, until_epoch))

    def announce_cap(self) -> None:
        """Tell the coordinator that this learner is capped, before its next push can end the others' epoch."""
        self.units.capped = True
        self.connection.cap_request()  # without an open request, the next one comes before that push

    def push_gradient(self, weight: float = 0.0) -> None:
        """Push the gradient of the last step. `weight`: its weight in the mean of all gradients; 0: use its tokens."""
        phases = self.arrivals.spec.schedule.phases if self.arrivals.spec is not None else ()
        if self.push_log.seq < FIRST_PUSHES and any(phase.strategy.kind != "replicated" for phase in phases):
            self.replica.check_frozen()  # report now what would fail in a later phase, maybe hours later
        gradient, step = self.replica.take_gradient()
        if self.push_log.base is not None and self.replica.kind == phases[-1].strategy.kind == "replicated":
            step = self.edits.drift.add_sums(step, self.push_log.base.number)
        self._push(gradient, last=False, step=step, weight=weight)

    def push_delta(self, last: bool, ending: bool = False) -> None:
        """Push the unsent changes of the next fragment. `last`: whether the learner has no more work for now.

        `ending`: whether the training probably ends with this push. Then a coarse codec must not leave a part unsent.
        """
        assert self.arrivals.spec is not None
        began_s, codec = time.monotonic(), self.arrivals.spec.last_uplink if ending else ""
        if codec:
            self.codec_thread.wait()  # wait for the residual of the former push
        self.replica.check_frozen()
        self.replica.add_residuals(self.codec_thread.take_residuals())
        fragment = self.push_log.next_fragment(self.arrivals.strategy().fragments, last or self.leaving)
        delta = self.replica.take_delta(fragment)
        self.push_log.momentum = highest_momentum(self.replica.optimizers.steppers)
        self.meter.push_s = min(self.meter.push_s or math.inf, time.monotonic() - began_s)
        self._push(delta, last, codec=codec, fragment=fragment)

    def push_residual(self) -> None:
        """At the end of the script, push the part of its work that a coarse codec has not sent yet."""
        assert self.arrivals.spec is not None
        self.codec_thread.wait()
        self.replica.add_residuals(self.codec_thread.take_residuals())
        if (codec := self.arrivals.spec.last_uplink) and self.replica.residual is not None:
            residual, self.replica.residual = self.replica.residual, None
            self.replica.reset_buffers()  # the script may have changed its model after the training
            self._push(Values(residual, self.layout.ranges()), last=True, codec=codec)

    def _push(
        self, value: Values, last: bool, step: bytes = b"", weight: float = 0.0, codec: str = "", fragment: Fragment = WHOLE
    ) -> None:
        """Let the codec thread encode `value`, and send it as a push. This overwrites `value`.

        `step`: with a gradient, the settings of the optimizer's step; see protocol.Push. `codec`: replaces the usual one.
        """
        push = self.push_log.make_push(codec or self.arrivals.codec(), self.meter.step_s, last, weight, fragment)
        owner = (fragment.index or 0) if self.arrivals.strategy().adds_pushes and not value.rows else None
        self.codec_thread.push(push, value, self.replica.changed_buffers(), step, owner)

    def _upload(self, version: Version) -> None:
        """Send a state file of the base, which is `version`, to the synchronizer."""
        self.codec_thread.upload(version, self.replica.copy_state(), self.layout.dtype.itemsize)

    def _on_event(self, message: Any, payload: memoryview | None) -> None:
        """Pass a message on to the main thread. Versions are decoded first. Called on the connection's thread."""
        if isinstance(message, e.SetFirst):
            self.first.on_arrival(message, self.came_late, restarted=message.generation > 1 + self.rejoins)
        if isinstance(message, m.VersionMade):
            self.codec_thread.receive(message, payload)
        else:
            self.events.put((message, None))

    def handle_arrived(self) -> None:
        """Handle all messages that have arrived. Stop at a version that waits for the script; see `WeightEdits.held`."""
        while self.edits.held is None and not self.events.empty():
            self.handle_next()

    def handle_until(self, done: Callable[[], bool], until_s: float = math.inf) -> None:
        """Handle messages until `done` returns true, the run is over, or time.monotonic() reaches `until_s`."""
        while not done() and not self.arrivals.run_over:
            if (left_s := until_s - time.monotonic()) < math.inf and self.decide("time is up", left_s <= 0):
                return
            self.handle_next(None if left_s == math.inf else max(0.0, left_s))

    def handle_next(self, timeout_s: float | None = None, only_answers: bool = False) -> None:
        """Handle the next message. Wait for it up to `timeout_s` seconds; None: no limit. Raises errors of other threads."""
        if (held := self.edits.held) is not None and not only_answers:
            self.edits.held = None
            return self._version_arrived(*held)
        began_s = time.monotonic()
        self.meter.pauses.end()
        try:
            message, value = self.events.get(timeout_s, only_answers)
        except queue.Empty:
            return
        finally:
            self.meter.pauses.begin()
            waited_s = time.monotonic() - began_s
            self.spans.add(Kind.WAIT, began_s, waited_s)
        if isinstance(message, SystemExit) and self.leaving:
            return
        if isinstance(message, (Exception, SystemExit)):
            raise message
        if isinstance(message, NewestParameters):
            message, value = self.codec_thread.take(message)
        is_idle = self.push_log.base is not None and not (self.push_log.in_flight or self.units.working or self.leaving)
        if is_idle and isinstance(message, m.VersionMade) and self.edits.holds(message, value):
            return
        if (handler := self._HANDLERS.get(type(message))) is None:
            raise InternalError(f"a learner cannot handle the message {type(message).__name__}")
        handler(self, message, value)
        if isinstance(message, m.VersionMade):
            began_s += waited_s
            self.spans.add(Kind.APPLY, began_s, time.monotonic() - began_s, message.version.number)

    def _welcomed(self, message: e.WelcomeLearner, _: Any) -> None:
        if self.arrivals.on_welcome(message):
            self.connection.identity.created = self.arrivals.created
            self.connection.identity.generation = message.generation
            self.connection.connect_bulk()

    def _join_refused(self, message: e.RefuseJoin, _: Any) -> None:
        if self.leaving:
            self.may_exit = True
            return
        raise (ModelMismatch if e.OTHER_MODEL in message.reason else UserError)(message.reason)

    def _units_granted(self, message: e.GrantUnits, _: Any) -> None:
        if message.generation == self.push_log.generation and self.units.grant(message):
            self.connection.open_request = None

    def _first_changed(self, message: e.SetFirst, _: Any) -> None:
        if message.generation == self.push_log.generation:
            self.units.epochs = message.epochs if self.came_late else 0
            self.first.on_handled(message, self.came_late)

    def _part_dealt(self, message: e.EvaluatePart, _: Any) -> None:
        self.answers.add(message)

    def _state_wanted(self, message: e.DonateState, _: Any) -> None:
        if (version := self.arrivals.version_to_upload(message)) is not None:
            self.edits.after_script(lambda: self._upload(version))

    def _push_refused(self, message: e.AnswerPush, _: Any) -> None:
        if isinstance(action := self.arrivals.on_push_refused(message), RejoinRun):
            self._rejoin(action.reason)
        elif isinstance(action, DropPushes) and not action.units.isdisjoint(self.units.stepped):
            self._rejoin("the run has refused some of this learner's current batches")
        elif isinstance(action, DropPushes):
            self.units.lost = self.units.lost or not action.units.isdisjoint(self.units.working)
            self._drop_pushes(action.pushes)

    def _generation_ended(self, message: e.Rejoin, _: Any) -> None:
        if message.generation == self.push_log.generation:
            self._rejoin(message.reason)

    def _rejoin(self, reason: str) -> None:
        """Drop the unmerged work, the leased units and the residual. Print how many steps were dropped, and join again."""
        if self.leaving:
            self.may_exit = True
            return
        steps = self.push_log.unsent.steps + sum(work.steps for work in self.push_log.in_flight.values())
        residual = f" and {RESIDUAL}" if self._reset_residual() else ""
        self._print(f"joins again: {reason}; it drops {steps} step{'s' * (steps != 1)}{residual}")
        self.codec_thread.reset()
        self.rejoins += 1
        self.units.reset()
        self.replica.drop_gradients()
        self.arrivals.reset()
        self.connection.rejoin(self._identity())
        self.wait_for_base()

    def wait_for_base(self) -> None:
        """Handle messages until the model holds a version of the run."""
        self.handle_until(lambda: self.push_log.base is not None)

    def _rolled_back(self, message: e.RollBack, _: Any) -> None:
        self._handle_versions(self.arrivals.on_roll_back(message))

    def _may_leave(self, message: e.Goodbye, _: Any) -> None:
        self.may_exit = message.generation == self.push_log.generation

    def _run_ended(self, message: e.EndRun, _: Any) -> None:
        self.final_version = message.version
        self._handle_versions(self.arrivals.on_run_end())

    def _handle_versions(self, stashed: list[Offer]) -> None:
        for made, value in stashed:
            self._version_arrived(made, value)

    def _version_arrived(self, made: m.VersionMade, value: Any) -> None:
        if made.kind == "state" and value[0].signature() != self.layout.signature():
            raise ModelMismatch("this script's model differs from the model in the run's snapshot; start a new run")
        self.edits.resume()
        action = self.arrivals.on_version(made, value, self.replica.frozen.digest() if made.omitted else "")
        if isinstance(action, RejoinRun):
            self._rejoin(action.reason)
        elif isinstance(action, Advance):
            self._advance(made, value, action)
        elif isinstance(action, LoadVersion):
            self._load(made.version, value, action)

    def _advance(self, made: m.VersionMade, value: Values, action: Advance) -> None:
        self._drop_pushes(action.acked)
        self.replica.add_residuals(self.codec_thread.take_residuals())
        self.edits.before_version()
        packets, goes_on = self.packets_in_flight(), made.final or self.arrivals.strategy().kind == "replicated"
        self.replica.advance(made.kind, value, made.buffers, made.step, packets, len(self.push_log.in_flight))
        lacks = made.kind == "gradient" and self.edits.applied(made, goes_on, self.leaving)
        if made.evaluator == self.settings.name and not lacks:
            self.edits.after_script(lambda: held_out.measure(self, made.version))
        if action.rejoin or lacks:
            self._rejoin(MISSED if lacks else "the next phase begins")
            return
        self._set_base(made.version)
        if action.upload:
            self.edits.after_script(lambda: self._upload(made.version))

    def _load(self, version: Version, value: Any, action: LoadVersion) -> None:
        self.edits.before_load(version)
        if action.rolled_back:
            self.codec_thread.wait()  # the thread may still be encoding pushes whose packets are needed here
            self.replica.add_residuals(self.codec_thread.take_residuals())
            packets = self.codec_thread.packets  # a push has no packet if its encoding failed; `events` has the error
            self.replica.return_deltas(packets[seq] for seq in action.returned if seq in packets)
        self._drop_pushes([*action.returned, *action.acked])
        if action.rolled_back and not action.keep_work and self._reset_residual():
            self._print(f"drops {RESIDUAL}, because those pushes were rolled back")
        if value is None:
            self.replica.keep_state()
        else:
            _, flat, tensors = value
            self.replica.load(flat, tensors, action.keep_work, self.packets_in_flight())
        if not action.keep_work:
            self.replica.kind = None
            if action.rolled_back and self.push_log.in_iteration:  # the steps of the earlier optimizers are undone
                self.units.repeat()
        self._set_base(version)
        identity = self.connection.identity
        self.connection.send(s.ReportBase(identity.name, identity.generation, version, identity.incarnation, identity.proof))
        if action.first and version.number == 0 and self.settings.name == "learner-0":
            held_out.measure(self, version)

    def _shifted(self, message: RegionalShift, _: Any) -> None:
        if message.base == self.push_log.base:
            self.replica.shift(message.packet, self.packets_in_flight())

    def packets_in_flight(self) -> list[bytes]:
        """Return the packets of the learner's deltas that are sent, but not merged yet."""
        if self.replica.kind != "local" or not self.push_log.in_flight:
            return []
        self.codec_thread.wait()  # the thread may still be encoding pushes whose packets are needed here
        return [data for seq, data in self.codec_thread.packets.items() if seq in self.push_log.in_flight]

    def _set_base(self, version: Version) -> None:
        """Record the version from which local work starts. Prepare the replica and the codec for its kind of round."""
        assert self.arrivals.spec is not None
        self.connection.identity.base, self.connection.identity.merged = version, self.push_log.merged
        kind = (strategy := self.arrivals.strategy()).kind
        self.replica.mix, self.replica.pull = strategy.mix, self.arrivals.pull()
        if self.replica.set_kind(kind):  # a residual of gradients must not be added to deltas
            self._reset_residual()
        self.codec_thread.set_codec(self.arrivals.spec.uplink_of(kind), kind == "local")

    def _reset_residual(self) -> bool:
        """Drop the encoding errors of earlier pushes that the codec keeps. Returns whether there were any errors.

        The learner's model can contain such errors, too, as changes that are not sent yet. They stay; see feedback.py.
        """
        found = self.codec_thread.reset_encoder()
        self.replica.add_residuals(self.codec_thread.take_residuals())
        return self.replica.has_residual or found

    def _drop_pushes(self, seqs: list[int]) -> None:
        """Delete the packets of pushes that will not be sent again."""
        self.codec_thread.drop_packets(seqs)
        if seqs:
            self.connection.acknowledge(seqs)

    def _print(self, text: str) -> None:
        print(f"plesio: {self.settings.name} {text}", file=sys.stderr, flush=True)

    def report_loss(self, loss: float) -> None:
        """Report a held-out loss that the script has measured itself, unless it would mix with those of `evaluate`."""
        if self.push_log.base is not None and self.replica.evaluate is None:
            name, generation = self.settings.name, self.push_log.generation
            self.connection.send(s.LossMeasured(name, generation, self.push_log.base, loss, 0.0, comparable=False))

    def _metrics(self) -> m.Metrics:
        """Return the current metrics. Called on the connection's thread."""
        up, down = self.connection.bytes_moved()
        x = self.meter
        return m.Metrics(
            self.settings.name, self.push_log.generation, x.tokens, x.steps, x.busy_s, x.wait_s, x.tokens_per_s, x.loss,
            x.phase, self.push_log.base, up, down, report((self.spans, self.codec_thread.spans, self.connection.spans)),
            x.step_s, x.backwards, x.epoch, x.logged.newest, *self.connection.standstill(), self.connection.bytes_per_s(),
        )  # fmt: skip

    _HANDLERS: dict[type, Callable[[Participant, Any, Any], None]] = {
        e.WelcomeLearner: _welcomed,
        e.RefuseJoin: _join_refused,
        e.GrantUnits: _units_granted,
        e.EvaluatePart: _part_dealt,
        e.SetFirst: _first_changed,
        e.DonateState: _state_wanted,
        e.AnswerPush: _push_refused,
        e.Rejoin: _generation_ended,
        e.RollBack: _rolled_back,
        e.Goodbye: _may_leave,
        e.EndRun: _run_ended,
        m.VersionMade: _version_arrived,
        RegionalShift: _shifted,
    }
