"""A replica loads the model, and answers the router's requests with an engine. It stops when the router disconnects."""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import hashlib
import os
import signal
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from plesio import permissions, torch_modules
from plesio.batch import work
from plesio.errors import ModelMismatch, PlesioError, UserError, WireError
from plesio.pool.worker import open_files
from plesio.processes import forked_seeds
from plesio.processes.launcher import STOP_SIGNAL
from plesio.serving import contents, loading, shrinking, sources, stage_loading
from plesio.serving import messages as m
from plesio.serving.engines.base import Engine, InvalidRequest
from plesio.serving.placement import TOKEN_VARIABLE
from plesio.training.followers.downloader import REPLACED
from plesio.training.followers.follower import Follower
from plesio.wire import blocking
from plesio.wire.tls import Tls, from_environment

STATUS_S = 1.0  # how often a replica sends its status
READ_S = 0.1  # how long a replica reads and tokenizes new requests before its next step
WATCH_S = 4.0  # how often a thread checks whether the replica hangs; two checks must fit into the router's SILENT_S
IDLE_S = 0.1  # how often an idle replica looks for a new version
SWITCH_S = 15.0  # a replica reports HELD_UP after a new version has waited this long
HELD_UP = (
    "a new version waits for a long request, or for a client that reads its stream slowly. New streams and requests with "
    "several texts wait, too; use shorter streams, or more --replicas"
)
UNTRAINED = "the run has committed no training yet, so the first answers come from its initial weights"
SAME_SHAPES = "two modules have the same shapes, so plesio cannot check that each gets the right weights"


class NewVersions:
    """Follows a run with a copy of the model. A thread makes a further, smaller copy of each committed version."""

    def __init__(self, loaded: loading.LoadedModel, settings: m.ReplicaSettings) -> None:
        self.loaded = loaded
        self.settings = settings
        self.ready: deque[tuple[str, Sequence[Any]]] = deque(maxlen=1)  # (version, its modules)
        try:
            self._copies = torch_modules.copies(loaded.modules)
        except (TypeError, RuntimeError) as error:
            mend = "keep the object that cannot be copied outside of the torch module"
            raise UserError(f"--follow needs a copy of the model, but copy.deepcopy failed ({error}); {mend}") from error
        for layer in (layer for module in self._copies for layer in module.modules()):
            vars(layer).get("_load_state_dict_post_hooks", {}).clear()  # they run when the served model loads a copy
        self._error = ""

    def start(self) -> str:
        """Wait for the run's newest committed version, load it into the model, and return its name."""
        self._weights = self._follow()
        for module, followed in zip(self.loaded.modules, self._copies, strict=True):
            torch_modules.copy_version(followed, module)
        self.loaded.add_end_tokens(self._weights.end_tokens)
        version = self._name()
        threading.Thread(target=self._keep_up, args=(version,), daemon=True).start()
        return version

    @property
    def trouble(self) -> str:
        return self._error or self._weights.trouble

    @property
    def run_id(self) -> str:
        return self._weights.run_id

    def close(self) -> None:
        self._weights.close()

    def _follow(self) -> Follower:
        """Return a Follower that updates the modules that have weights.

        Raises ModelMismatch if they do not fit the run. With several such modules, the error lists their names in order.
        """
        settings, weighted = self.settings, [x for x in self._copies if x.state_dict()]
        attempt = functools.partial(loading.follow_run, settings)
        try:
            return attempt(*weighted)
        except ModelMismatch as error:
            if len(weighted) < len(self._copies):  # the script may have given such a module to `run.prepare`, too
                with contextlib.suppress(ModelMismatch):
                    return attempt(*self._copies)
            if len(weighted) < 2:
                raise
            mend = f"{self._order()}, and keep modules that the run does not train in a list"
            raise ModelMismatch(f"{error}. {mend}") from None

    def untrained_notice(self) -> str:
        return "" if self._weights.version else UNTRAINED

    def order_notice(self) -> str:
        """Return a warning if two modules have the same shapes, so that they could get each other's weights; or ''."""
        states = filter(None, (module.state_dict() for module in self._copies))
        shapes = [frozenset((name, getattr(x, "shape", ())) for name, x in state.items()) for state in states]
        return f"{SAME_SHAPES}. {self._order()}" if len(set(shapes)) < len(shapes) else ""

    def frozen_notice(self) -> str:
        """Return a warning about frozen TorchScript modules, which show neither weights nor `training`; or ''."""
        named = zip(self.loaded.names, self.loaded.modules, strict=False)  # only the modules of a user's class have names
        names = [name for name, module in named if not hasattr(module, "training")]
        return f"warning: --follow cannot update {', '.join(names)}; do not freeze a model of the run" if names else ""

    def unused_notice(self) -> str:
        """Return a warning if the user's class lacks some of the run's models, or hides them from plesio; or ''."""
        if not (self.loaded.names and (unused := self._weights.unused_models)):
            return ""
        return (
            f"warning: --follow updates only {', '.join(self.loaded.names)}, and not {len(unused)} of the run's models."
            " If your class uses them, let `setup` assign each one to its own attribute, not to a dict or a list. "
            f"{self._order()}, and leave out only the last ones"
        )

    def _order(self) -> str:
        names = [name for name, x in zip(self.loaded.names, self._copies, strict=True) if x.state_dict()]
        order = ", ".join(f"{name} is model {number}" for number, name in enumerate(names, 1))
        return f"In your class, {order}; assign them in the order of `run.prepare`"

    def _name(self) -> str:
        return f"{self._weights.lineage}.{self._weights.version}{shrinking.version_suffix(self.settings)}"

    def _keep_up(self, newest: str) -> None:
        try:
            while self._weights.wait():
                self._weights.update()
                if self._name() != newest:  # a run's result is usually its last committed version
                    newest, modules = self._name(), torch_modules.copies(self._copies)
                    shrinking.shrink(modules, self.settings)
                    self.ready.append((newest, modules))
            while not self._weights.replaced:  # the run is finished, but its user may train again under the same name
                time.sleep(STATUS_S)
            self._error = f"{self.settings.follow} {REPLACED}"
        except Exception as error:  # the replica must go on with its weights, and its status reports the error
            self._error = f"this replica gets no further versions: {error}"


def serve(host: str, port: int, token: str, tls: Tls | None, name: str) -> None:
    """Be a replica of the router at this address, until the router disconnects. Raises WireError if it cannot be reached."""
    with contextlib.ExitStack() as stack:
        channel = stack.enter_context(contextlib.closing(blocking.connect(host, port, token, m.ROLE, tls)))
        stack.enter_context(contextlib.suppress(WireError))
        channel.send(m.encode(m.ReplicaHello(name)))
        while not (bodies := channel.receive()):
            pass

        def send(message: Any) -> None:
            channel.send(m.encode(message))

        def say(text: str, fatal: bool = False) -> None:
            send(m.ReplicaNote(text, fatal))

        try:
            settings = m.decode("down", bodies[0])
            sources.check_present(settings.folders)  # this may be another machine
            sources.check_owners(settings.model, settings.tokenizer, settings.follow)
            sources.check_hub_names(settings.model, settings.tokenizer)
            if settings.stages > 1:
                engine, versions = stage_loading.load(settings, send, say), None
                send(m.ReplicaContents({contents.WEIGHTS: engine.versions[-1]}))
            else:
                engine, versions = _start(settings, send, say)
        except work.USER_ERRORS as error:
            traceback.print_exc()
            return say(str(error) if isinstance(error, PlesioError) else work.describe(error), fatal=True)
        stack.callback(engine.close)
        if versions is not None:
            stack.callback(versions.close)
        _run(channel, engine, versions, stack.enter_context(_logging_hangs()))


@contextlib.contextmanager
def _logging_hangs() -> Iterator[Callable[[], None]]:
    """Yield a heartbeat function. If its calls stop for long, log the stacks of all threads."""
    alive, ended = threading.Event(), threading.Event()

    def watch() -> None:
        limit_s = WATCH_S
        while alive.wait() and not ended.is_set():
            alive.clear()
            if not ended.wait(limit_s) and not alive.is_set():
                print(f"a step has taken over {limit_s:g} s; in case it hangs, here are the stacks:", file=sys.stderr)
                faulthandler.dump_traceback()
                limit_s *= 2  # so that a model that is merely slow does not fill the log

    threading.Thread(target=watch, daemon=True, name="hangs").start()
    try:
        yield alive.set
    finally:
        ended.set()
        alive.set()


def _load(settings: m.ReplicaSettings) -> tuple[loading.LoadedModel, contents.Contents]:
    """Return the model and its checksums. Of a model that follows a run, only the code counts: the run's files change."""
    with contents.recorded(files=not settings.follow) as checksums:
        loaded = loading.load(settings)
    forked_seeds.reseed_torch()
    checksums[settings.model] = hashlib.sha256(loaded.code).hexdigest()[:16]  # also if the class is installed
    return loaded, checksums if settings.follow else checksums | {contents.WEIGHTS: loading.weights_checksum(loaded)}


def _start(
    settings: m.ReplicaSettings, send: Callable[[Any], None], say: Callable[[str], None]
) -> tuple[Engine, NewVersions | None]:
    loaded, checksums = _load(settings)
    if loaded.warning:
        say(loaded.warning)
    versions = NewVersions(loaded, settings) if settings.follow else None
    if versions is None:
        version = contents.version_of(checksums) + shrinking.version_suffix(settings)
    else:
        version = versions.start()
        checksums[contents.RUN] = versions.run_id
        notices = versions.untrained_notice, versions.order_notice, versions.frozen_notice, versions.unused_notice
        for notice in filter(None, (find() for find in notices)):
            say(notice)
    send(m.ReplicaContents(checksums))
    if settings.int8 or settings.prune:
        before = shrinking.measure(loaded.modules, loaded.run_samples)
        shrinking.shrink(loaded.modules, settings)
        which = "" if versions is None else f"; this is for version {version} only, and a trained model can differ much"
        say(shrinking.compare(before, shrinking.measure(loaded.modules, loaded.run_samples)) + which)
    return loaded.make_engine(version), versions


def _run(channel: blocking.BlockingChannel, engine: Engine, versions: NewVersions | None, beat: Callable[[], None]) -> None:
    reported: m.ReplicaStatus | None = None
    reported_s, up_to_date_s, unread = 0.0, time.monotonic(), deque[bytes]()
    while True:
        beat()
        outputs: list[m.RequestOutput] = []
        trouble, epoch = versions.trouble if versions else "", getattr(engine, "epoch", 0)
        trouble = trouble or getattr(engine, "trouble", "")
        if not (switching := getattr(engine, "switching", False)):
            up_to_date_s = time.monotonic()
        elif time.monotonic() - up_to_date_s > SWITCH_S:
            trouble = trouble or HELD_UP
        status = m.ReplicaStatus(engine.versions, trouble, epoch, switching)
        if reported != status or time.monotonic() - reported_s > STATUS_S:
            reported, reported_s = status, time.monotonic()
            channel.send(m.encode(status))
        while channel.ready(0.0 if engine.busy or unread else IDLE_S):
            unread.extend(channel.receive())
        until_s = time.monotonic() + READ_S
        while unread and time.monotonic() < until_s:
            outputs += filter(None, [_handle(engine, m.decode("down", unread.popleft()))])
        if versions is not None and versions.ready:
            engine.update(*versions.ready.pop())
        if engine.busy:
            outputs += engine.step()
        if outputs:
            large = sum(len(output.data) for output in outputs) > m.MAX_RESULT_BYTES
            for part in ([output] for output in outputs) if large else (outputs,):
                channel.send(m.encode(m.ReplicaOutputs(part)))


def _handle(engine: Engine, message: m.ToReplica) -> m.RequestOutput | None:
    if isinstance(message, m.CancelRequest):
        engine.cancel(message.id)
    elif isinstance(message, m.StreamRead):
        engine.allow(message.id, message.count)
    elif isinstance(message, m.ServeRequest):
        if message.version not in ("", *engine.versions):
            return m.RequestOutput(message.id, end="restart")
        try:
            engine.submit(message)
        except (InvalidRequest, msgspec.DecodeError, UnicodeError, RecursionError) as error:
            return m.error_output(message.id, "invalid", str(error))
    else:
        engine.receive(message)  # type: ignore[attr-defined]  # only stages get other messages
    return None


def _end(*_: object) -> None:
    """Keep what the user's code has written to open files, and end."""
    open_files.close_all()
    signal.signal(STOP_SIGNAL, signal.SIG_DFL)
    signal.raise_signal(STOP_SIGNAL)


def main() -> None:
    """Run a replica that `placement` has started. The arguments are the router's host and port, and the replica's name."""
    host, port, name = sys.argv[1:]
    del sys.argv[1:]
    faulthandler.enable()
    signal.signal(STOP_SIGNAL, _end)
    permissions.import_from(os.getcwd())
    serve(host, int(port), os.environ.pop(TOKEN_VARIABLE), from_environment(), name)
