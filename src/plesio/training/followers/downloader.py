"""Each follower's background thread. One of these threads on a machine downloads; the others wait to replace it."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from pathlib import Path

from safetensors.torch import load

from plesio.errors import AccessRefused, PlesioError, StoreError, TokenRefused, UserError, WireError
from plesio.journal.driver import run_until
from plesio.training.failover.coordinators import as_list
from plesio.training.followers import images
from plesio.training.followers import messages as m
from plesio.training.followers.access import ADDRESS_FILE, TOKEN_FILE, FollowedRun
from plesio.training.followers.publisher import ImageMaker, on_disk, result_of
from plesio.training.followers.shared import DOWNLOADER, SharedWeights
from plesio.training.launch import run_lock
from plesio.training.learner.bulk import STATE_BYTES
from plesio.training.reports.follow import RunFolder
from plesio.training.synchronizer import snapshots
from plesio.wire import channel as wire
from plesio.wire.addresses import split
from plesio.wire.handshake import PROBE
from plesio.wire.reconnect import ReconnectPauses, is_final
from plesio.wire.resumable import Assembler, MessagePart

CHECK_S = 0.2  # seconds between two looks at the locks of the shared folder
PUBLISH_S = 0.1  # while a downloader catches up, it publishes a version only this often
# Files in the shared folder. TROUBLE: why there is no connection. MISSED: the run ended before its result had arrived.
TROUBLE, MISSED, FROZEN = "trouble", "missed", "frozen-"
REPLACED = "now contains another run; to follow that run, start the command again, or call plesio.follow again"


def _has_command(folder: Path) -> bool:
    return (folder / run_lock.FILE).exists() and not run_lock.is_abandoned(folder)


class Downloader(threading.Thread):
    """Downloads weights into the shared folder. One follower does so at a time. `error`: why this thread has ended."""

    def __init__(self, followed: FollowedRun, identity: str, shared: SharedWeights) -> None:
        super().__init__(name="plesio-follower", daemon=True)
        self.followed = followed
        self.identity = identity
        self.shared = shared
        self.error: Exception | None = None
        self.stopping = threading.Event()
        self._incoming = Assembler(STATE_BYTES)
        self._images: dict[m.Stream, tuple[m.WeightsLabel, memoryview]] = {}  # the newest weights of this connection
        self._published_s = 0.0
        self._stored: set[str] = set()  # the files of the shared folder that must exist
        self._accepted = False  # whether the run has accepted this thread, or the downloader before it
        self._probed = False  # whether this thread has asked if the address is a pool's
        self.over = False  # whether the synchronizer, or another downloader, has said that the run is finished
        self._files = RunFolder(followed.folder or Path())

    def run(self) -> None:
        try:
            while not self.stopping.is_set() and self.error is None:
                self.shared.restore_locks()
                if self.shared.lead():
                    wanted = self.shared.wanted()
                    asyncio.run(run_until(asyncio.Event(), self._watch(wanted), self._download(wanted)))
                    self._images.clear()
                else:
                    self._notice_end()
                    self.stopping.wait(CHECK_S)
                self.shared.release(DOWNLOADER)
        except Exception as error:  # the edge of this thread; the user's thread raises the error
            self.error = error
            self.shared.release(DOWNLOADER)

    def _notice_end(self) -> None:
        """Remember the run's end. If a cleaner deletes the result later, the run's address cannot tell that any more."""
        if self.followed.folder is None and not self.over:
            labels = map(self.shared.label, m.STREAMS)
            self.over = bool(self.shared.head(MISSED)) or any(label and label.final for label in labels)

    async def _watch(self, wanted: list[m.Stream]) -> None:
        """Return when this thread must stop downloading, must ask for other streams, or must replace deleted files."""
        shared = self.shared
        while not (self.stopping.is_set() or self.error) and shared.leads() and shared.wanted() == wanted:
            await asyncio.sleep(CHECK_S)
            shared.restore_locks()
            if not all((shared.folder / name).exists() for name in self._stored):
                return

    def _frozen_files(self) -> set[str]:
        """Return the names of the files with frozen parameters that the streams need, and that of the newest one."""
        digests = {self.shared.head(FROZEN).decode()}
        for stream in m.STREAMS:
            with contextlib.suppress(FileNotFoundError):
                digests.add(images.WeightsImage(self.shared.read(stream)[1]).frozen)
        return {FROZEN + digest for digest in digests if digest}

    def _tidy(self, wanted: list[m.Stream]) -> None:
        """Delete outdated weights, which a later follower must not find, and weights whose frozen parameters are gone."""
        folder = self.shared.folder
        self.shared.delete("*.tmp", *(stream for stream in m.STREAMS if stream not in wanted))
        self._stored = self._frozen_files()
        if not all((folder / name).exists() for name in self._stored):
            self._stored = set()
            self.shared.delete(*wanted, FROZEN)
        self._stored |= {stream for stream in wanted if self.shared.head(stream)}

    def _publish(self, stream: m.Stream, label: m.WeightsLabel, image: bytes | memoryview) -> None:
        self.shared.publish(stream, label, image)
        self._stored.add(stream)
        self.over |= label.final and self.followed.folder is None  # see `_notice_end`

    async def _download(self, wanted: list[m.Stream]) -> None:
        shared, folder, pauses = self.shared, self.followed.folder, ReconnectPauses()
        self._tidy(wanted)
        while not shared.head(MISSED) and not self._share_result(wanted):
            if self.followed.identity() not in ("", self.identity):
                raise UserError(f"{folder} {REPLACED}")
            if folder is not None and (self.over or not _has_command(folder)):
                self._read_folder(folder, wanted)
                if not self._share_result(wanted) and not _has_command(folder):
                    on_pool = (folder / run_lock.POOLED_FILE).exists()
                    command = f"runs resume {folder.name}" if on_pool else f"resume {self.followed.name}"
                    self._say(f"the run is not running; `plesio {command}` continues it if it was stopped or has failed")
            elif self.over:
                shared.write(MISSED, b"yes")
            else:
                await self._receive(wanted, pauses)
            await asyncio.sleep(pauses.next_s())
        self._notice_end()
        if shared.head(MISSED):
            self._stored.add(MISSED)
        self._say("")
        await asyncio.Event().wait()

    def _share_result(self, wanted: list[m.Stream]) -> bool:
        """If one stream has the run's result, give it to the other one, too. Return whether the result is there."""
        final = [stream for stream in wanted if (label := self.shared.label(stream)) and label.final]
        for stream in wanted:
            if final and stream not in final:
                with contextlib.suppress(FileNotFoundError):  # `_watch` notices that
                    self._publish(stream, *self.shared.read(final[0]))
        return bool(final)

    def _say(self, trouble: str) -> None:
        self.shared.write(TROUBLE, trouble.encode())

    async def _receive(self, wanted: list[m.Stream], pauses: ReconnectPauses) -> None:
        """Connect, and receive weights until the connection ends."""
        self._accepted = self._accepted or any(map(self.shared.label, wanted))
        try:
            to = self.followed.synchronizer()
            channel = await wire.connect(
                to.host, to.port, to.token, m.ROLE, "bulk", self._on_frame, lambda *_: None, to.tls
            )
            self._accepted = True
            try:
                self._say("")
                self._images.clear()
                channel.receive_into(self._incoming.buffer_for)
                have = {stream: self.shared.label(stream) for stream in wanted}
                channel.send(m.encode(m.FollowRun(have, self.shared.head(FROZEN).decode(), self._incoming.arrived)))
                await channel.wait_closed()
            finally:
                channel.abort()
            if self._images:
                pauses.reset()
            if not self.over:
                self._say("the run has closed the connection")
        except (OSError, WireError, AccessRefused) as error:
            if self.followed.folder is None and isinstance(error, AccessRefused):  # a folder's address can be outdated
                advice = f"copy the file {TOKEN_FILE} of the run that listens there now, and restart this program with it"
                refused = TokenRefused(f"the run at {self.followed.name} refused the token; {advice}")
                reason = refused if isinstance(error, TokenRefused) else error
                if is_final(error, self._accepted):
                    raise reason from None
                return self._say(str(reason))
            unknown = self.followed.folder is None and not self._accepted
            advice = "; it may have ended; check its HOST:PORT, and that the firewall also allows PORT+1" if unknown else ""
            self._say(f"the run does not answer ({str(error) or 'timeout'}){advice}")
            if unknown and not self._probed:
                with contextlib.suppress(OSError, WireError):  # a busy pool may answer the next probe
                    await self._refuse_pool()
                    self._probed = True

    async def _refuse_pool(self) -> None:
        """Raise UserError if the named port itself accepts the token. That port of a run never accepts a follow token."""
        to, (host, _, port) = self.followed.synchronizer(), self.followed.name.rpartition(":")
        named = as_list(split(host, int(port)))
        with contextlib.suppress(ConnectionError, AccessRefused):
            (await wire.connect(*named, to.token, m.ROLE, PROBE, lambda *_: None, lambda *_: None, to.tls)).abort()
            raise UserError(
                f"{self.followed.name} is a pool, or the token is one for learners. Give the run's folder, or its "
                f"HOST:PORT and its file {TOKEN_FILE}. For a run on a pool, {ADDRESS_FILE} in its folder names the port"
            )

    def _on_frame(self, channel: wire.Channel, body: bytes, payload: memoryview | None) -> None:
        part = m.decode("down", body)
        self.over = self.over or isinstance(part, m.RunOver)
        if not isinstance(part, MessagePart) or (whole := self._incoming.add(part, payload)) is None:
            return
        message = m.decode("down", whole[0])
        try:
            if isinstance(message, m.FrozenWeights):
                self._keep_frozen(whole[1])
            else:
                self._apply(message, whole[1])
        except WireError:
            raise
        except FileNotFoundError as error:
            raise WireError("another program has deleted this machine's copy of the weights") from error
        except Exception as error:  # asyncio would only log the error
            known = isinstance(error, PlesioError)
            self.error = error if known else PlesioError(f"cannot use the weights of {self.followed.name}: {error!r}")
            channel.abort()
        if isinstance(message, m.NewWeights) and not message.more:
            channel.send(m.encode(m.WeightsTaken()))

    def _apply(self, message: m.NewWeights, payload: memoryview) -> None:
        image = payload
        if message.kind != "image":
            label, image = self._images.get(message.stream) or self.shared.read(message.stream)
            if label.id != message.base:
                raise WireError("a change does not fit the weights of this machine")
            if message.kind == "delta":
                images.WeightsImage(image).add_delta(payload, message.buffers)
            else:
                images.apply_difference(image, payload)
        self._images[message.stream] = message.label, image
        if not message.more or time.monotonic() - self._published_s > PUBLISH_S:
            self._publish(message.stream, message.label, image)
            self._published_s = time.monotonic()

    def _keep_frozen(self, data: bytes | memoryview) -> None:
        """Store frozen parameters, and delete those that no stream needs. The file FROZEN names the newest ones."""
        digest = snapshots.digest(data)
        self.shared.write(FROZEN + digest, data)
        self.shared.write(FROZEN, digest.encode())
        needed = self._frozen_files() | {FROZEN + digest}
        self._stored = needed | self._stored.intersection(m.STREAMS)
        for path in self.shared.folder.glob(FROZEN + "?*"):
            if path.name not in needed and self.shared.leads():
                self.shared.delete(path.name)

    def _read_folder(self, folder: Path, wanted: list[m.Stream]) -> None:
        """Publish the result of a finished run, or the committed version of a stopped one."""
        self._files.status(time.time())
        run = self._files.state.durable
        if run.committed is None:
            return
        source = on_disk(run.committed, run.snapshot, run.digests.get(run.snapshot, ""))
        if run.finished:
            source = result_of(source, run.best_snapshot, run.digests.get(run.best_snapshot, ""))
        for stream in wanted:
            have = self.shared.label(stream)
            if have is None or run.finished or have.version < run.committed:
                frozen = snapshots.read_frozen(folder)
                found = ImageMaker().read(folder, source, load(frozen) if frozen else {})
                if found is None:
                    advice = "load model.safetensors instead" if run.finished else "`plesio resume` uses an earlier one"
                    raise StoreError(f"{folder / source.snapshot} is damaged or missing; {advice}")
                self._keep_frozen(found.frozen)
                self._publish(stream, found.label, found.image)
