"""How a follower finds a run and proves that it may follow: the follow token, and two files in the run's folder."""

from __future__ import annotations

import contextlib
import difflib
import hmac
import os
import socket
from pathlib import Path

import msgspec

from plesio import permissions
from plesio.errors import UserError
from plesio.training.core.spec import RunSpec, decode_spec
from plesio.training.failover.coordinators import as_list
from plesio.training.remote.owners import is_shared
from plesio.training.reports.files import replace
from plesio.training.viewer import Target
from plesio.wire import token_file as tokens
from plesio.wire.addresses import split
from plesio.wire.tls import from_environment, load, watch

TOKEN_FILE, ADDRESS_FILE = "follow-token", "follow.json"
TOKEN_VARIABLE = "PLESIO_FOLLOW_TOKEN"  # noqa: S105  only the variable's name
LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  address that a server listens on -> how to reach it
OTHER_FOLDERS = {"lock": "a pool", "serve.lock": "`plesio serve`"}  # a file that no run has -> the owner of its folder


def start_of(identity: str) -> str:
    """Return the part of a folder's `FollowedRun.identity` that is equal on all machines: when the run was started."""
    return identity.rpartition(" ")[2]


class RunAddress(msgspec.Struct, frozen=True):
    """The content of ADDRESS_FILE: where the run's coordinator listens. The synchronizer has the next port."""

    host: str
    port: int
    machine: str
    tls: str


def follow_token(token: str, spec: RunSpec) -> str:
    """Return the token that only allows following this run. The run's `token` cannot be computed from it."""
    return hmac.digest(token.encode(), f"follow {spec.run} {spec.started_unix_s}".encode(), "sha256").hex()[:32]


def announce(run_dir: Path, host: str, port: int, token: str, tls: str) -> None:
    """Write the files with which followers find a run. `token`: the follow token. Raises UserError."""
    try:
        tokens.write(run_dir / TOKEN_FILE, token)
        replace(run_dir / ADDRESS_FILE, msgspec.json.encode(RunAddress(host, port, socket.gethostname(), tls)))
    except OSError as error:
        raise UserError(f"cannot write to {run_dir}: {error.strerror}; check its disk and its permissions") from error


def _runs_in(folder: Path) -> list[str]:
    """Return the folders of the runs in this folder, or in its folder `runs`. The run that began last comes first."""
    with contextlib.suppress(OSError):  # a run may be deleted meanwhile, or belong to another user
        specs = [*folder.glob("*/run.json"), *folder.glob("runs/*/run.json")]
        return [str(spec.parent) for spec in sorted(specs, key=lambda spec: -spec.stat().st_mtime)]
    return []


class FollowedRun:
    """The run that a user has named: by its folder, or by HOST:PORT and a token. `tls`: see `follow`."""

    def __init__(self, name: str, token: str, tls: str | None) -> None:
        host, _, port = name.rpartition(":")
        remote = bool(host) and port.isdigit() and int(port) < 65535 and "/" not in name
        if name.startswith(("http://", "https://", "tcp://")) or Path(name).is_file():
            raise UserError(f"{name} cannot be followed; name the run's folder, or its address as HOST:PORT")
        if is_shared(name):
            raise UserError("a run cannot be followed at its --dir; name its HOST:PORT, or its working copy on its machine")
        if os.path.isfile(token):
            raise UserError("token= expects the token itself, but got the path of a file; write token_file= instead")
        self.name = name
        self.folder = None if remote else permissions.resolve(Path(name))  # later checks do not see the links on this way
        self.link = Path(name).absolute() if not remote and Path(os.path.abspath(name)) != self.folder else None
        self._token = token
        self._tls = tls
        if tls:
            watch(tls)
        if remote and not token:
            raise UserError(
                f"the run at {name} requires a token; copy the file {TOKEN_FILE} from the run's folder, and give "
                "its path with token_file= or --token-file"
            )

    def is_relinked(self) -> bool:
        """Return whether the name leads to another run's folder now, because a link such as `runs/latest` was changed."""
        now = os.path.realpath(self.link) if self.link is not None else ""
        return bool(now) and now != os.path.realpath(str(self.folder)) and os.path.exists(f"{now}/run.json")

    def identity(self) -> str:
        """Return a secret text that is equal for followers that may share a connection; '' if the folder has no run."""
        if self.folder is None:
            return f"{self.name} {self._token} {bool(self._tls)}"
        try:
            spec = decode_spec(permissions.read(self.folder / "run.json"), self.folder / "run.json")
        except (FileNotFoundError, NotADirectoryError):
            return ""
        return f"{self.folder} {spec.started_unix_s}"

    def has_begun(self) -> bool:
        """Return whether the run exists. Raises UserError if the folder has another purpose, so that no run will come."""
        if self.identity():
            return True
        folder, advice = Path(self.name), "name a run's folder or its HOST:PORT"
        if runs := _runs_in(folder):
            raise UserError(f"{self.name} is not a run, but contains runs; did you mean {runs[0]}?")
        for file, owner in OTHER_FOLDERS.items():
            if (folder / file).is_file():
                raise UserError(f"{self.name} is the folder of {owner}, not of a run; {advice}")
        return False

    def guess(self) -> str:
        """Return '; did you mean RUN?' if a run has a similar name, and otherwise ''."""
        runs = {Path(run).name: run for run in reversed(_runs_in(Path(self.name).parent))}
        return "".join(f"; did you mean {runs[x]}?" for x in difflib.get_close_matches(Path(self.name).name, runs, 1, 0.7))

    def synchronizer(self) -> Target:
        """Return how to reach the synchronizer now: a resumed run can have a new address. Raises OSError, UserError."""
        if self.folder is None:
            host, _, port = self.name.rpartition(":")
            own = from_environment() if self._tls is None else load(self._tls) if self._tls else None
            return Target(*as_list([(name, number + 1) for name, number in split(host, int(port))]), self._token, own)
        at = msgspec.json.decode(permissions.read(self.folder / ADDRESS_FILE), type=RunAddress)
        elsewhere = at.host in LOOPBACK and at.machine != socket.gethostname()
        host = at.machine if elsewhere else LOOPBACK.get(at.host, at.host)
        token, tls = self._token or tokens.read(self.folder / TOKEN_FILE), at.tls if self._tls is None else self._tls
        return Target(host, at.port + 1, token, load(tls) if tls else None)
