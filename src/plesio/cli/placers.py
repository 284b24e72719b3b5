"""The options of `plesio up` that start workers on other machines. Imports nothing heavy."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from plesio import extras, permissions
from plesio.errors import UserError
from plesio.wire.addresses import is_loopback

if TYPE_CHECKING:
    from plesio.pool.address import HostSettings
    from plesio.pool.placers.process import Placer, PlacerProcess

RAY_HELP = "Run this many workers on a Ray cluster, with one slot each. If no cluster runs, start a local one."
GPUS_HELP = "With --ray: GPUs that Ray reserves for each worker. The worker gets this amount as its tag `gpu`."
HOSTS_HELP = (
    "a,b,c: start a worker on each of these machines over SSH. With a=4, it has 4 slots instead of one per core."
)
SSH_HELP = "With --hosts: the SSH command, e.g. 'ssh -p 2222 -i key'."
PYTHON_HELP = "With --hosts: their Python. Default: the same path as here if it exists there, otherwise python3."
TLS_HELP = "CERT,KEY,CA: with --tls, the files for the workers of --hosts or --ray, as paths on their machines."

RayWorkers = Annotated[int | None, typer.Option("--ray", help=RAY_HELP, min=1)]
GpusPerWorker = Annotated[float, typer.Option(help=GPUS_HELP, min=0)]
Hosts = Annotated[str | None, typer.Option(help=HOSTS_HELP)]
Ssh = Annotated[str | None, typer.Option(help=SSH_HELP)]
HostsPython = Annotated[str | None, typer.Option(help=PYTHON_HELP)]
WorkerTls = Annotated[str | None, typer.Option(help=TLS_HELP)]


@dataclass(frozen=True)
class PlacerOptions:
    """The values of the options above."""

    ray: int | None = None
    gpus_per_worker: float = 0.0
    hosts: str | None = None
    ssh: str | None = None
    hosts_python: str | None = None
    worker_tls: str | None = None

    def placer(self, listen: tuple[str, int] | None, with_tls: bool) -> Placer | None:
        """Return the placer that the options ask for, if any. Raises UserError if they do not fit together."""
        places = self.ray is not None or self.hosts is not None
        if self.ray is not None and self.hosts is not None:
            raise UserError(
                "--ray and --hosts exclude each other; choose one, and add other machines with `plesio worker`"
            )
        if self.gpus_per_worker and self.ray is None:
            raise UserError("--gpus-per-worker needs --ray N; without Ray, declare GPUs with --tag gpu=1")
        if (self.ssh or self.hosts_python) and self.hosts is None:
            raise UserError("--ssh and --hosts-python need --hosts; name the machines with --hosts a,b,c")
        if places and with_tls and not self.worker_tls:
            raise UserError(
                "with --tls, the workers need certificates; copy them there, and name them with --worker-tls"
            )
        if self.worker_tls and not (places and with_tls):
            raise UserError("--worker-tls needs --tls, and --hosts or --ray; add them, or remove --worker-tls")
        if self.hosts is not None:
            return self._over_ssh(self.hosts, listen)
        return None if self.ray is None else self._on_ray(self.ray)

    def process(self, placer: Placer, settings: HostSettings, host: str, port: int) -> PlacerProcess:
        """Return the process for `placer`, not yet started. `host`, `port`: where the pool listens."""
        from plesio.pool.placers.placed_worker import WorkerOrder
        from plesio.pool.placers.process import PlacerProcess

        options = [f"--memory-mb={settings.memory_bytes >> 20}", *(f"--tag={tag}={n}" for tag, n in settings.tags)]
        options += [f"--tls={self.worker_tls}"] if self.worker_tls else []
        order = WorkerOrder(
            host=host, port=port, hostname=socket.gethostname(), token=settings.token, folder=os.getcwd(),
            options=tuple(options),
        )  # fmt: skip
        return PlacerProcess(placer, order, Path(settings.folder))

    def _over_ssh(self, hosts: str, listen: tuple[str, int] | None) -> Placer:
        from plesio.pool.placers.over_ssh import SshPlacer

        slots = read_hosts(hosts)
        if listen is not None and is_loopback(listen[0]):
            raise UserError(f"the machines in --hosts cannot reach {listen[0]}; use --listen 0.0.0.0:{listen[1]}")
        try:
            program, *options = shlex.split(self.ssh or "ssh")
        except ValueError as error:
            raise UserError(f"cannot read --ssh {self.ssh!r}; check its quotes, and write it as in 'ssh -p 2222'") from error
        if shutil.which(program) is None:
            raise UserError(f"--hosts needs the program {program!r}; install OpenSSH, or name its path with --ssh")
        return SshPlacer(slots, [program, *options], self.hosts_python or "")

    def _on_ray(self, count: int) -> Placer:
        from plesio.pool.placers.on_ray import RayPlacer, ray_folder

        gpus = self.gpus_per_worker
        if gpus and not (0.001 <= gpus < 1 or gpus.is_integer()):
            raise UserError(f"Ray cannot reserve {gpus:g} GPUs; give --gpus-per-worker a whole number, or one below 1")
        if "://" in os.environ.get("RAY_ADDRESS", ""):
            raise UserError(
                "--ray does not work with a URL in RAY_ADDRESS; unset RAY_ADDRESS, and run plesio on a node of the cluster"
            )
        try:  # a file in this folder tells Ray to which cluster it connects
            permissions.check(ray_folder())
        except UserError as error:
            raise UserError(f"{error}; RAY_TMPDIR chooses Ray's folder") from None
        try:
            permissions.check(Path.cwd())
        except UserError as error:
            raise UserError(f"{error}; Ray imports from the current folder, so start the pool elsewhere") from None
        extras.require("--ray", "ray", "ray")
        return RayPlacer(count, gpus)


def read_hosts(text: str) -> dict[str, int]:
    """Return host -> slots from 'a,me@b=4'; 0: one slot per core. Raises UserError for other text."""
    slots: dict[str, int] = {}
    for word in text.split(","):
        found = re.fullmatch(r"(\w[\w.@:%-]*)(?:=([1-9][0-9]*))?", word.strip(), re.ASCII)
        if found is None or word.count(":") == 1:
            raise UserError(
                f"{word!r} in --hosts is not HOST, USER@HOST or HOST=SLOTS; for a port, use --ssh 'ssh -p 2222'"
            )
        if found[1] in slots:
            raise UserError(f"--hosts names {found[1]} twice; for two slots, write {found[1]}=2")
        slots[found[1]] = int(found[2] or 0)
    return slots
