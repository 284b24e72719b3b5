"""`plesio up --ray`: each worker runs in a Ray actor. Ray chooses its node, and restarts it if that node dies.

Tasks, results and weights do not pass through Ray. Only the placer's process imports Ray, because Ray starts threads.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from plesio import permissions
from plesio.errors import UserError
from plesio.pool.placers.placed_worker import PlacedWorker, WorkerOrder
from plesio.pool.placers.process import Messages

UNPLACED_S = 10.0  # an actor that does not answer for this long waits for a node
RETRY_S = 30.0  # the time between two attempts to create an actor that Ray has given up
CONNECT_S = 10.0
LISTENS = "0A"  # a socket's state in /proc/net/tcp
OBJECT_STORE_BYTES = 80 << 20  # about the least that Ray accepts; plesio stores no objects there


@dataclass
class WorkerActor:
    """A Ray actor of the class PlacedWorker. `call`: its unfinished call of `poll`, made at `called_s`; None: it is dead."""

    handle: Any
    call: Any
    called_s: float


class RayPlacer:
    """A Placer that owns `count` Ray actors. Each reserves one CPU and `gpus` GPUs, and runs a worker with one slot."""

    order: WorkerOrder
    say: Callable[[str], None]

    def __init__(self, count: int, gpus: float) -> None:
        self.count = count
        self.gpus = gpus
        self.actors: dict[str, WorkerActor] = {}  # by the worker's name
        self._unplaced = 0  # the number of waiting actors in the last message
        self._checked_s = 0.0  # see `_check_node`

    def open(self, order: WorkerOrder, say: Callable[[str], None]) -> None:
        import ray

        self.say = say
        self._connect()
        here = ray.util.get_node_ip_address()
        others = {node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]} - {here}
        if others and ip_address(order.host).is_loopback:
            raise UserError(f"Ray's node {min(others)} cannot reach {order.host}; use --listen 0.0.0.0:{order.port}")
        tag = ("--tag", f"gpu={self.gpus:g}") if self.gpus else ()
        host = here if ip_address(order.host).is_unspecified else order.host
        self.order = replace(order, host=host, options=(*order.options, "--slots", "1", *tag))
        for number in range(self.count):
            self._create(f"ray-{number}")

    def poll(self, leave: bool) -> tuple[Messages, bool]:
        import ray

        calls = [actor.call for actor in self.actors.values() if actor.call is not None]
        answered = set(ray.wait(calls, num_returns=len(calls), timeout=0)[0]) if calls else set()
        messages, unplaced = [], 0
        for name, actor in list(self.actors.items()):
            silent_s = time.monotonic() - actor.called_s
            if actor.call in answered:
                messages += [(name, line) for line in self._receive(name, leave)]
            elif leave and (actor.call is None or silent_s > UNPLACED_S):
                del self.actors[name]
            elif actor.call is None and silent_s > RETRY_S:
                self._create(name)
            elif actor.call is not None and silent_s > UNPLACED_S:
                unplaced += 1
        if not leave and (unplaced or len(calls) < len(self.actors)):
            self._check_node()
        if unplaced and unplaced != self._unplaced:
            self.say(self._explain_wait(unplaced))
        self._unplaced = unplaced
        return messages, not self.actors

    def close(self) -> None:
        import ray

        ray.shutdown()

    def _check_node(self) -> None:
        """End this process if its node has left the cluster, so that the pool starts it again, and it connects anew.

        After a quick restart of the head, actors would wait for ever. Ray ends the process only at a query like this one.
        """
        import ray

        if time.monotonic() - self._checked_s > UNPLACED_S:
            self._checked_s, own = time.monotonic(), ray.get_runtime_context().get_node_id()
            if not any(node["Alive"] and node["NodeID"] == own for node in ray.nodes()):
                raise UserError("Ray's node on this machine has ended; start it again with `ray start`")

    def _connect(self) -> None:
        """Connect to the cluster that `ray.init` finds. If there is none, start one with room for all workers."""
        import ray

        if is_auto := os.environ.get("RAY_ADDRESS") == "auto":  # Ray would trust any user's process that is named raylet
            del os.environ["RAY_ADDRESS"]
        try:
            try:
                ray.init(
                    num_cpus=self.count, object_store_memory=OBJECT_STORE_BYTES, include_dashboard=False,
                    job_config=_job_config(),
                )  # fmt: skip
            except ValueError as error:  # Ray has no public function that tells whether a cluster exists
                if "existing cluster" not in str(error):
                    raise
                address = os.environ.get("RAY_ADDRESS", "")
                where = f"at {address}" if address else "of the last `ray start` (if it has crashed, run `ray stop`)"
                self.say(f"connecting to the Ray cluster {where}")
                _check_head(address or _last_address(), ray.util.get_node_ip_address())
                ray.init(job_config=_job_config())
                return
        except (OSError, RuntimeError, ValueError, ray.exceptions.RayError) as error:
            reason = " ".join(str(error).split()).rstrip(".")
            raise UserError(f"cannot use Ray: {reason}; check that `ray status` works on this machine") from error
        if is_auto:
            raise UserError(
                "RAY_ADDRESS is 'auto', but Ray's temporary folder names no cluster. Perhaps none runs, or it was started "
                "with `ray start --temp-dir`. Set RAY_ADDRESS to the cluster's HOST:PORT, or unset it to start a local one"
            )
        needed, found = self.count * self.gpus, ray.cluster_resources().get("GPU", 0)
        if round(needed, 4) > found:
            raise UserError(
                f"no Ray cluster runs, and this machine has {found:g} GPUs, but the workers need {needed:g}; "
                "lower --ray or --gpus-per-worker, or run this command on a node of a cluster"
            )
        self.say("found no Ray cluster, so a local one runs until the pool ends")

    def _create(self, name: str) -> None:
        import ray

        remote: Any = ray.remote(
            num_cpus=1, num_gpus=self.gpus, max_restarts=-1, max_task_retries=-1, scheduling_strategy="SPREAD"
        )
        handle = remote(PlacedWorker).remote(replace(self.order, name=name))
        self.actors[name] = WorkerActor(handle, handle.poll.remote(False), time.monotonic())

    def _receive(self, name: str, leave: bool) -> list[str]:
        """Return the messages in an actor's answer, and call the actor again."""
        import ray

        actor = self.actors[name]
        actor.called_s = time.monotonic()
        try:
            lines, left = ray.get(actor.call)
        except ray.exceptions.RayError as error:
            actor.handle = actor.call = None
            reason = str(error).strip().rpartition("\n")[2]
            return [f"Ray cannot run this worker ({reason}); trying again; each node needs this version of plesio"]
        if left:
            del self.actors[name]
        else:
            actor.call = actor.handle.poll.remote(leave)
        return list(lines)

    def _explain_wait(self, unplaced: int) -> str:
        needs = f"1 CPU and {self.gpus:g} GPU" if self.gpus else "1 CPU"
        return (
            f"{unplaced} of {self.count} workers wait for a node with {needs} free; "
            "add nodes, or wait for Ray's autoscaler; see `ray status`"
        )


def _job_config() -> Any:
    """Return settings with which Ray adds no folder of this process to the `sys.path` of its actors.

    On another node, another user may have created a folder with the same name. Ray has no public option for this.
    """
    from ray.job_config import JobConfig

    class WithoutFolders(JobConfig):  # type: ignore[misc,unused-ignore]
        _py_driver_sys_path: Any = property(lambda _: [], lambda *_: None)

    return WithoutFolders()


def ray_folder() -> Path:
    return Path(os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp", "ray")


def _last_address() -> str:
    """Return the address of the last `ray start` on this machine, or ''."""
    with contextlib.suppress(OSError):
        return (ray_folder() / "ray_current_cluster").read_text().strip()
    return ""


def _check_listeners(port: int) -> None:
    """Raise UserError unless only trusted users listen on this port. Ray sends its token to any head, and checks nothing."""
    tables = list(filter(Path.exists, (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))))
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    names = [permissions.stranger(int(row[7])) for row in rows if row[3] == LISTENS and row[1].endswith(f":{port:04X}")]
    if tables and not names:  # a stranger could hide by closing its socket for a moment
        raise UserError(f"port {port} of Ray's head has answered, but no process listens there now; start the head again")
    if name := max(names, default=""):
        raise UserError(
            f"the user {name} listens on port {port} of Ray's head, and would get the pool's token; start your "
            f"cluster on another port, or set {permissions.VARIABLE}={name} if you trust that user"
        )


def _check_head(address: str, here: str) -> None:
    """Raise UserError if a head at HOST:PORT is a stranger's, or does not answer. Ray would try for many minutes."""
    host, _, port = address.rpartition(":")
    if not port.isdigit():
        return
    host = host.strip("[]")
    host = here if host in ("localhost", "127.0.0.1", "::1") else host  # as Ray does; `here` is the address of this node
    try:
        with socket.create_connection((host, int(port)), CONNECT_S) as link:
            own, peer = link.getsockname()[0], link.getpeername()[0]
    except OSError:
        mend = "correct RAY_ADDRESS, or unset it" if os.environ.get("RAY_ADDRESS") else "run `ray stop`"
        raise UserError(f"no Ray cluster answers at {address}; start it, or {mend} for a local one") from None
    if own == peer or ip_address(peer).is_loopback:
        _check_listeners(int(port))
