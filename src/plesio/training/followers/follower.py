"""The interface for programs that keep a run's newest weights: `follow` and `Follower`."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from plesio import torch_modules
from plesio.errors import AccessRefused, UserError, WireError
from plesio.processes import logs
from plesio.records import Version
from plesio.training.followers import loading
from plesio.training.followers import messages as m
from plesio.training.followers.access import FollowedRun, start_of
from plesio.training.followers.downloader import FROZEN, MISSED, REPLACED, TROUBLE, Downloader
from plesio.training.followers.images import WeightsImage
from plesio.training.followers.notices import SAY_S, BlockedLoop, pauses, say, warn_if_unused
from plesio.training.followers.shared import SharedWeights, private_root
from plesio.training.learner.meter import LoggedValues, named_values
from plesio.training.reports import follower_values
from plesio.training.reports.report import write_results
from plesio.training.synchronizer.state_checks import check_files
from plesio.training.tensors import extra_states
from plesio.training.tensors.models import FILE, config_names, model_files, without_files
from plesio.wire import blocking
from plesio.wire import token_file as tokens

LOOK_S = 1.0  # the least time between two looks at the run's folder
RECEIPT_S = 5.0
FORKED = (
    "this follower belongs to the parent process, and gets no new versions after a fork; call plesio.follow in each "
    "process, for example in gunicorn's post_fork hook, or start gunicorn without --preload"
)


class Follower:
    """Keeps models at the newest version of a run. `follow` creates it. Threads can share it.

    A background thread downloads. The models change only in `update`, and keep their weights while the run cannot be
    reached. `for version in follower:` waits for each new version and updates the models, until the run is finished
    or the follower is closed. In a coroutine, write `async for`.
    """

    def __init__(
        self, downloader: Downloader, models: tuple[torch.nn.Module, ...], committed: bool, timeout_s: float | None
    ) -> None:
        self._downloader, self._shared, self._run = downloader, downloader.shared, downloader.followed
        self._models = models
        self._committed = committed
        self._timeout_s = timeout_s
        self._label = m.WeightsLabel("", Version(0, 0))
        self._source: m.Stream | None = None  # the stream of the last update
        self._tensors: dict[str, Tensor] = {}  # without models: the current version's tensors and files
        self.end_tokens: set[int] = set()  # the tokens that end a text of the run's first model
        self.unused_models: list[str] = []  # the file names of the run's further models, which this follower does not load
        self._frozen: tuple[str, dict[str, Tensor]] = "", {}  # the digest and the tensors of the frozen parameters
        self._stamps: set[tuple[int, int]] = set()  # of the models' tensors after the last update; see `loading.stamp`
        self._gate, self._updating = loading.StepGate(), threading.Lock()
        self._pid = os.getpid()
        self._look_s = 0.0  # when `_warn_if_replaced` reads the folder next
        self._blocked, self._used = BlockedLoop(), threading.Event()  # see `warn_if_unused`
        self._close = weakref.finalize(self, _stop, downloader, self._pid, self._used)
        logs.hide_closed_at_exit()

    @property
    def version(self) -> int:
        """The number of the version in the models; compare it with `run.version`. It falls if the run rolls back."""
        return self._label.version.number

    @property
    def lineage(self) -> int:
        """A number that changes when the run rolls back or is resumed. The run then uses some version numbers again."""
        return self._label.version.lineage

    @property
    def finished(self) -> bool:
        """True when the run is finished, and no further version will arrive."""
        missed = bool(self._shared.head(MISSED))
        return self._label.final or (missed and not self._has_news(self._stream(None)))

    @property
    def run_id(self) -> str:
        """A text that differs between the runs that use one folder in turn; '' if the run was named by HOST:PORT."""
        return "" if self._run.folder is None else start_of(self._downloader.identity)

    @property
    def replaced(self) -> bool:
        """True if the run's folder now contains another run, which this follower does not follow."""
        return self._run.is_relinked() or self._run.identity() not in ("", self._downloader.identity)

    @property
    def trouble(self) -> str:
        """Why new versions cannot arrive now, or why the run's result is missing; '' if all is well."""
        if self._label.final:
            return f"{self._run.name} {REPLACED}" if self.replaced else ""
        if self._pid != os.getpid():
            return FORKED
        if self._shared.head(MISSED):
            return "the run ended before its result had arrived; copy model.safetensors from the run's folder"
        if (trouble := self._shared.head(TROUBLE).decode(errors="replace")) and self._run.is_relinked():
            return f"{self._run.name} {REPLACED}"  # the downloader's advice would now name another run
        return trouble or self._gate.trouble

    def update(self, committed: bool | None = None) -> bool:
        """Copy the newest version that has arrived into the models, in place. Return whether there was a new one.

        Call it between two steps. Other threads must use the models inside `pinned`.
        `committed`: True takes the newest version on the run's disk, False the newest of all, None the setting of `follow`.
        If no version of that kind has arrived yet, the call waits for one. After ModelMismatch, the models are unchanged.
        """
        stream = self._stream(committed)
        if self._source is not None:  # the first call comes from `follow`
            self._used.set()
        self._warn_if_replaced()
        with self._gate.holding(self._updating):
            before = self._label
            while self._label != self._arrived(stream):
                with contextlib.suppress(FileNotFoundError):  # the frozen parameters were just replaced, or deleted
                    self._load(*self._shared.read(stream))
                    break
                self._check()
                time.sleep(0.01)
            self._source = stream
            return self._label != before

    async def update_async(self, committed: bool | None = None) -> bool:
        """Do what `update` does, in a coroutine."""
        thread = ThreadPoolExecutor(1)  # a thread of the loop's executor may have begun a generator that holds a pin
        done = thread.submit(contextvars.copy_context().run, self.update, committed)
        thread.shutdown(wait=False)
        return await asyncio.wrap_future(done)

    def wait(self, timeout_s: float | None = None, committed: bool | None = None) -> bool:
        """Wait until `update` can load a new version, and return True.

        Return False after `timeout_s` seconds, or if the run is finished and no further version will arrive.
        """
        stream = self._stream(committed)
        for pause_s in pauses(lambda: self._has_news(stream) or self.finished, timeout_s, self._reason):
            self._blocked.add(pause_s)
            time.sleep(pause_s)
        return self._has_news(stream) and not self._label.final

    async def wait_async(self, timeout_s: float | None = None, committed: bool | None = None) -> bool:
        """Do what `wait` does, in a coroutine."""
        stream = self._stream(committed)
        for pause_s in pauses(lambda: self._has_news(stream) or self.finished, timeout_s, self._reason):
            await asyncio.sleep(pause_s)
        return self.wait(0, committed)

    def pinned(self) -> loading.Pin:
        """Keep the models at one version during a `with` block, and yield its number. Other threads' updates wait.

        In a coroutine, write `async with`. Otherwise, overlapping blocks of several coroutines can keep every update out.
        """
        if self._pid != os.getpid() and not self._label.final:
            raise UserError(FORKED)
        return loading.Pin(self._gate, lambda: self.version)

    def log(self, numbers: Mapping[str, Any] | None = None, /, **values: Any) -> bool:
        """Show numbers that were measured with the current version in the run's report. They never influence the run.

        If the numbers cannot be delivered, `log` prints them with the reason, and returns False.
        """
        logged = LoggedValues()
        for name, value in named_values(numbers, values).items():
            logged.add(name, value)
        try:
            if self._run.folder is not None:
                follower_values.add(self._run.folder, self.version, logged.newest)
                if self._label.final:  # the run may have written its report already
                    write_results(self._run.folder)
                return True
            to = self._run.synchronizer()
            with contextlib.closing(blocking.connect(to.host, to.port, to.token, m.ROLE, to.tls, kind="bulk")) as link:
                link.sock.settimeout(RECEIPT_S)
                link.send(m.encode(m.FollowerReport(self.version, logged.newest)))
                link.receive_frame(memoryview(bytearray()))
        except (OSError, WireError, AccessRefused) as error:
            why = "the run has ended" if self._label.final else error
            say(f"the report of {self._run.name} lacks {logged.newest} of version {self.version}: {why}")
            return False
        return True

    def files(self) -> dict[str, bytes]:
        """Return the current version as model.safetensors, config.json and so on. Only for a follower without models."""
        if self._models:
            raise UserError("files() needs a follower without a model; call plesio.follow(run), or save your model yourself")
        check_files({FILE + x: self._tensors[FILE + x] for x in config_names(self._tensors)})  # a peer may pose as the run
        return {name: b"".join(parts) for name, parts in model_files(self._tensors).items()}

    def close(self) -> None:
        """Stop following. The models keep their weights. The end of a `with` block or of the program does this, too."""
        self._close()

    def __enter__(self) -> Follower:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[int]:
        self.update()
        yield self.version
        with self._until_closed():
            while self.wait():
                self.update()
                yield self.version

    async def __aiter__(self) -> AsyncIterator[int]:
        await self.update_async()
        yield self.version
        with self._until_closed():
            while await self.wait_async():
                await self.update_async()
                yield self.version

    @contextlib.contextmanager
    def _until_closed(self) -> Iterator[None]:
        """End a loop over the versions without an error if the follower is closed. Otherwise print `trouble` at its end."""
        try:
            yield
        except UserError:
            if self._close.alive:
                raise
        if self._close.alive and self.trouble:
            say(self.trouble)

    def _stream(self, committed: bool | None) -> m.Stream:
        self._check()
        stream: m.Stream = "committed" if (self._committed if committed is None else committed) else "newest"
        self._shared.want(stream)
        return stream

    def _check(self) -> None:
        if self._pid != os.getpid():
            raise UserError(FORKED)
        if not self._close.alive:
            raise UserError("this follower is closed; call plesio.follow again")
        if self._downloader.error is not None and not self._label.final:
            raise self._downloader.error

    def _warn_if_replaced(self) -> None:
        """Warn once if the run's name belongs to another run now. A live run's downloader notices a replaced folder."""
        if (self._label.final or self._run.link) and time.monotonic() >= self._look_s:
            self._look_s = time.monotonic() + LOOK_S
            with contextlib.suppress(OSError, UserError):  # a finished follower needs no readable folder
                if self.replaced:
                    self._look_s = math.inf
                    say(f"warning: the models have the weights of an earlier run, because {self._run.name} {REPLACED}")

    def _has_news(self, stream: m.Stream) -> bool:
        self._check()
        return self._shared.label(stream) not in (None, self._label)

    def _arrived(self, stream: m.Stream) -> m.WeightsLabel:
        """Return the label of a stream's weights. If the machine has none yet, wait for them."""
        if self._label.final:
            return self._label
        if stream == self._source:  # if a cleaner has deleted them, the downloader gets them again
            return self._shared.label(stream) or self._label

        label: m.WeightsLabel | None = None

        def is_decided() -> bool:
            nonlocal label
            self._check()
            missed, label = self._shared.head(MISSED), self._shared.label(stream)  # the file can vanish again at once
            return bool(missed or label is not None)

        for pause_s in pauses(is_decided, self._timeout_s, self._reason):
            time.sleep(pause_s)
        if label is None:
            why = self.trouble or "it has no version yet, or the link is slow"
            raise UserError(f"no weights of {self._run.name} arrived: {why}; check the run, or raise timeout_s")
        return label

    def _reason(self) -> str:
        return f"waiting for a version of {self._run.name}" + (f": {why}" if (why := self.trouble) else "")

    def _load(self, label: m.WeightsLabel, memory: memoryview) -> None:
        image, frozen = WeightsImage(memory), self._frozen
        if image.frozen != frozen[0]:
            with self._shared.checked_path(FROZEN + image.frozen) as path:
                frozen = image.frozen, load_file(path)
        tensors = image.tensors() | frozen[1]
        tensors |= {name: tensors[first] for name, first in image.layout.aliases.items()}
        pairs = loading.match(self._models, without_files(tensors))
        problem_types, self.end_tokens = loading.match_configs(self._models, tensors), loading.end_tokens(tensors)
        self.unused_models = loading.further_models(len(self._models), without_files(tensors))
        hooks = loading.load_hooks(self._models)
        loaded = set() if hooks else set(map(id, self._frozen[1].values()))  # a hook may change frozen weights
        due = [(own, new) for own, new in pairs if id(new) not in loaded or loading.stamp(own) not in self._stamps]

        def switch() -> None:
            loading.copy(due)
            self._stamps = {loading.stamp(own) for own, _ in pairs}
            if extra_states.load(self._models, tensors):  # `set_extra_state` may read tensors, and may replace them
                now = loading.match(self._models, without_files(tensors))
                loading.copy([(own, new) for own, new in now if loading.stamp(own) not in self._stamps])
            for hook in hooks:
                hook()
            for config, kind in problem_types:
                config.problem_type = kind
            self._label, self._frozen, self._tensors = label, frozen, {} if self._models else tensors

        with self._gate.update(SAY_S, say):
            try:
                switch()
            except BaseException:  # Ctrl-C or a cancelled task must not leave half a version in the model
                switch()
                raise


def _stop(downloader: Downloader, pid: int, used: threading.Event) -> None:
    if pid == os.getpid():
        used.set()
        downloader.stopping.set()
        if downloader.is_alive() and downloader is not threading.current_thread():
            downloader.join()
        downloader.shared.close()


def _check_arguments(run: object, models: tuple[object, ...]) -> None:
    """Raise UserError for arguments of the wrong kind, and warn of a model in training mode."""
    if not isinstance(run, str | os.PathLike):
        raise UserError(
            f"plesio.follow needs a run's folder or HOST:PORT first, but got a {type(run).__name__}; "
            'write plesio.follow("runs/NAME", model)'
        )
    for model in models:
        if not isinstance(model, torch.nn.Module):
            mend = "pass the torch.nn.Module itself, and plesio loads the weights into it"
            mend = "pass a token as token=, or its file as token_file=" if isinstance(model, str | os.PathLike) else mend
            raise UserError(f"plesio.follow needs models, but got a {type(model).__name__}; {mend}")
    named = {"model" if len(models) == 1 else f"models[{index}]": model for index, model in enumerate(models)}
    if warning := torch_modules.mode_warning(named):
        say(f"{warning}, and before plesio.follow")


def follow(
    run: str | os.PathLike[str], *models: torch.nn.Module, token: str = "", token_file: str | Path | None = None,
    tls: str | None = None, committed: bool = False, timeout_s: float | None = 600.0,
) -> Follower:  # fmt: skip
    """Load the newest version of a run into a model, and return a Follower. Its `update` loads later versions.

    `run`: the run's folder, or its HOST:PORT. `models`: in the order of `run.prepare`; on any device, with any float type.
    To skip one of the run's models, pass `nn.Identity()` in its place.
    HOST:PORT needs `token_file`, a copy of follow-token from the run's folder, or `token`; see `Run.follow_token`.
    `tls`: CERT,KEY,CA if the run uses TLS; by default, a task or a learner uses its own files.
    `committed`: take only versions that are on the run's disk.
    `timeout_s`: how long to wait for the run, and for its first version; None: no limit.
    Prints a warning if dropout or batch norm is in training mode; call `model.eval()` first.
    Raises ModelMismatch if the names or shapes of the weights differ, and UserError if no version arrives in time.
    """
    _check_arguments(run, models)
    followed = FollowedRun(os.fspath(run), tokens.read(Path(token_file)) if token_file else token.strip(), tls)
    waiting = f"waiting for a run to begin in the folder {followed.folder}"
    for pause_s in pauses(followed.has_begun, timeout_s, lambda: waiting + followed.guess()):
        time.sleep(pause_s)
    if not (identity := followed.identity()):
        raise UserError(f"{followed.folder} contains no run; name a run's folder or its HOST:PORT{followed.guess()}")
    shared = SharedWeights(private_root(), identity)
    downloader = Downloader(followed, identity, shared)
    with contextlib.ExitStack() as stack:
        follower = stack.enter_context(Follower(downloader, models, committed, timeout_s))
        shared.open()
        stream = follower._stream(None)
        downloader.start()
        follower.update()
        if not follower._label.final:
            watched = follower._used, shared, stream, follower._label, followed.name
            threading.Thread(target=warn_if_unused, args=watched, name="plesio-unused", daemon=True).start()
        stack.pop_all()
    return follower
