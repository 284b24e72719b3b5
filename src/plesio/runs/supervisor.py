"""The process that supervises a run on a pool. It starts the coordinator and synchronizer, and submits learners as tasks.

The task of a run starts this process as `python -m plesio.runs.supervisor FOLDER PARENT`. The process reads the pool's
address and token from stdin, as one line of JSON. The learners use this token to join the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from functools import partial
from pathlib import Path

import msgspec

from plesio.core.refusals import printable_lines
from plesio.errors import PlesioError, PortInUse, TaskCancelled, TaskFailed, UserError
from plesio.pool.address import running_pool
from plesio.pool.client.client import Client, open_client
from plesio.pool.client.dial import Address
from plesio.pool.client.future import Future
from plesio.processes.child import die_with_parent
from plesio.runs import learner_task, storage
from plesio.runs.requests import submit_once
from plesio.runs.run_task import Reach
from plesio.training import protocol as m
from plesio.training.core.spec import RunSpec, decode_spec
from plesio.training.core.stream_parts import any_behind
from plesio.training.launch import run_lock
from plesio.training.launch.managed import ManagedProcess
from plesio.training.launch.supervisor import Plan, Supervisor, bind
from plesio.training.launch.waits import describe_hang, describe_synchronizer
from plesio.wire.tls import load

RETRIES = 1  # how often a learner's task is retried after its script has failed
REPLACE_S = (10.0, 60.0, 600.0)  # while other learners train, a failed learner gets a new task after each of these pauses
LEAVE_S = 30.0  # how many seconds the supervisor waits for the learners to leave the run
MAX_WARNINGS, MAX_CHARACTERS = 20, 2000  # for each learner, and for each of its warnings
PROGRESS_S = 0.5  # seconds between two writes of the run's progress file
LACKS_PART = (
    "the run is not finished, because no other learner reads a failed learner's part of the stream ({}); mend the cause, "
    "and continue with `{}`"
)
PORTS = range(20000, 32000, 2)  # ports for runs, lower than the ports that systems use for outgoing connections


class PoolSupervisor(Supervisor):
    """Runs the coordinator and the synchronizer, and owns the learners' tasks."""

    def __init__(self, plan: Plan, record: storage.Record, client: Client) -> None:
        super().__init__(plan, self._write_progress, partial(print, flush=True))
        self.record = record
        self.client = client
        self.learner_tasks: list[Future] = []
        self.written_s = 0.0
        self.failures: dict[str, str] = {}  # a message for each learner whose task has failed
        self.failed_at: dict[str, int] = {}  # learner that has joined and failed -> the run's merged tokens at that time
        self.work, self.work_s = m.SynchronizerStatus(), 0.0  # what the synchronizer does, and since when

    async def run(self) -> None:
        while not self.learner_tasks:
            with contextlib.suppress(TimeoutError):  # the pool's coordinator may be restarting
                self.learner_tasks = await asyncio.to_thread(submit_learners, self.client, self.record, self.plan.spec)
        self.spawn(self._wait_for_tasks())
        try:
            await super().run()
        finally:
            await self._cancel_tasks()
            await asyncio.to_thread(self.client.close)

    def resume_command(self) -> str:
        return f"plesio runs resume {self.record.run}"

    def running_scripts(self) -> list[str]:
        return [f"pool-{i}" for i, task in enumerate(self.learner_tasks) if not task.done()]

    def lasting_warnings(self) -> list[str]:
        """Return all warnings of the learners, whose logs are on the workers. After the run's end, add their failures."""
        found = list(self.failures.values()) if self.finished.is_set() else []
        for task in (task for task in self.learner_tasks if task.done()):
            with contextlib.suppress(PlesioError):
                if isinstance(warnings := task.result(), list):  # an older worker returns a name
                    found += map(str, warnings[:MAX_WARNINGS])
        return list(dict.fromkeys(" ".join(printable_lines(text[:MAX_CHARACTERS]).split()) for text in found))

    async def _cancel_tasks(self) -> None:
        if names := [task.name for task in self.learner_tasks if not task.done()]:
            await asyncio.to_thread(self.client.cancel, names)

    async def _wait_for_tasks(self) -> None:
        """End the run when the scripts of all learners have ended. If every script has failed, the run fails, too."""
        ends = await asyncio.gather(*map(self._watch, range(len(self.learner_tasks))), return_exceptions=True)
        errors = [end for end in ends if isinstance(end, BaseException)]
        if self.ending or self.finished.is_set():
            return
        if len(errors) == len(ends):
            self._of_script = UserError(f"all learners have failed: {storage.error_text(errors[0])}")
            self.give_up(self._of_script)
        elif errors and await self._lacks_records([n for n, end in enumerate(ends) if end is not None]):
            await self._drain()
            self.give_up(PlesioError(LACKS_PART.format(storage.error_text(errors[0]), self.resume_command())))
        else:
            self.on_all_done()

    async def _lacks_records(self, failed: list[int]) -> bool:
        """Return whether these learners' parts of a stream are behind. If not, they have failed after their training."""
        await self.wait_for_status()
        return self.status is not None and not self.status.finished and any_behind(self.status.part_steps, failed)

    async def _watch(self, index: int) -> None:
        """Wait for the end of this learner's script. Raises TaskFailed if it has failed, and is not replaced."""
        name = f"pool-{index}"
        for pause_s in (*REPLACE_S, None):
            try:
                await self.learner_tasks[index]
                return
            except TaskFailed as error:
                if self.ending or isinstance(error, TaskCancelled):
                    raise
                later = f"starts again after {pause_s:.0f} s" if pause_s else "is not replaced until the run is resumed"
                plan = later if self._goes_on() else "is not replaced"
                self.failures[name] = f"{name} has failed, and {plan}: {storage.error_text(error).removeprefix(f'{name}: ')}"
                self.say(self.failures[name])
                if self.status is not None and any(x.name == name for x in self.status.learners):
                    self.failed_at[name] = self.status.merged_tokens
                if pause_s is None or not await self._replace(index, pause_s):
                    self.failures[name] = self.failures[name].replace(plan, "is not replaced" if pause_s else plan, 1)
                    raise
                del self.failures[name]

    def _goes_on(self) -> bool:
        return bool(self.running_scripts()) and not (self.ending or self.finished.is_set())

    async def _replace(self, index: int, pause_s: float) -> bool:
        """Submit a learner's task again after a pause. Return False if the other learners end first."""
        until_s = time.monotonic() + pause_s
        while self._goes_on():
            if time.monotonic() >= until_s:
                with contextlib.suppress(TimeoutError):
                    await asyncio.to_thread(self._submit_again, index)
                    return True
            await asyncio.sleep(PROGRESS_S)
        return False

    def _submit_again(self, index: int) -> None:
        """Submit a learner's task again. This method is called in a thread.

        If the run has begun to stop meanwhile, cancel the new task here, because `_cancel_tasks` may have missed it.
        """
        task = self.learner_tasks[index] = submit_learner(self.client, self.record, self.plan.spec, index)
        if self.ending:
            self.client.cancel([task.name])

    async def stop(self, children: list[ManagedProcess], grace_s: float) -> None:
        """Stop `children`. An empty list means the learners, which are tasks: cancel them, and wait until they have left."""
        await super().stop(children, grace_s)
        if children:
            return
        if self.finished.is_set():  # The learners of a finished run end by themselves.
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*self.learner_tasks, return_exceptions=True), LEAVE_S)
        await self._cancel_tasks()
        until_s = time.monotonic() + LEAVE_S
        while time.monotonic() < until_s and self.status is not None and self.status.live > 0:
            await asyncio.sleep(0.1)

    def _write_progress(self, status: m.Status) -> None:
        now_s = time.monotonic()
        if status.synchronizer != self.work:
            self.work, self.work_s = status.synchronizer, now_s
        if now_s - self.written_s < PROGRESS_S and not status.finished:
            return
        self.written_s = now_s
        losses = [x.loss for x in status.learners if x.loss == x.loss]
        slow = {} if status.finished else describe_synchronizer(self.work, now_s - self.work_s)
        progress = {
            "tokens": status.tokens, "until": status.target, "units": list(status.units), "live": status.live,
            "loss": sum(losses) / len(losses) if losses else None,
            "held_out": status.losses[-1][1] if status.losses else None,
            "hangs": {x.name: describe_hang(x) for x in status.learners if x.stack} | slow | self.failures,
            "failed_after_training": [x for x in self.failures if self.failed_at.get(x) == status.merged_tokens],
        }  # fmt: skip
        with contextlib.suppress(OSError):
            storage.write_whole(self.plan.run_dir / storage.PROGRESS, msgspec.json.encode(progress))


def submit_learners(client: Client, record: storage.Record, spec: RunSpec) -> list[Future]:
    """Submit a task for each learner. If an earlier supervisor of this run submitted these tasks, they continue."""
    return [submit_learner(client, record, spec, index) for index in range(record.learners)]


def submit_learner(client: Client, record: storage.Record, spec: RunSpec, index: int) -> Future:
    """Submit the task of one learner, unless the pool still has it."""
    member = learner_task.Membership(
        run=record.run, name=f"pool-{index}", port=record.port, digest=record.digest, script=spec.script,
        argv=spec.argv, priority=record.priority,
    )  # fmt: skip
    return submit_once(
        client, f"{record.run}/{index} at {record.port}", learner_task.FUNCTION, msgspec.to_builtins(member),
        priority=record.priority, requires=record.requires, retries=RETRIES, yields_s=learner_task.YIELDS_S,
    )  # fmt: skip


def main() -> None:
    """Supervise the run whose folder is the first argument."""
    folder, parent = Path(sys.argv[1]), int(sys.argv[2])
    die_with_parent(parent)
    pool = msgspec.json.decode(sys.stdin.buffer.readline(), type=Reach)
    try:
        _supervise(folder, pool)
    except PlesioError as error:
        print(error, flush=True)
        sys.exit(error.exit_code)


def _supervise(folder: Path, pool: Reach) -> None:
    record = msgspec.json.decode((folder / storage.RECORD).read_bytes(), type=storage.Record)
    spec = decode_spec((folder / "run.json").read_bytes(), folder / "run.json")
    running = running_pool(folder.parent.parent)
    host = "127.0.0.1" if running is None else running.listens  # The run listens where the pool listens.
    record.port = _free_port(host, record.port)
    storage.write_whole(folder / storage.RECORD, msgspec.json.encode(record))
    tls = load(pool.tls, serves=True) if pool.tls else None
    client = open_client(Address(pool.host, pool.port, pool.token, load(pool.tls) if pool.tls else None))
    plan = Plan(spec=spec, run_dir=folder, token=pool.token, listen=(host, record.port), tls=tls, local=False)
    supervisor = PoolSupervisor(plan, record, client)
    try:
        with run_lock.holding(folder, f"{host}:{record.port}", partial(print, flush=True), take_over=True):
            asyncio.run(supervisor.run())
    finally:
        if (folder / "events.jsonl").exists():
            from plesio.training.reports.report import write_results

            write_results(folder, supervisor.lasting_warnings() + supervisor.stream_warnings())


def _free_port(host: str, last: int) -> int:
    """Find two consecutive free ports, and return the first. Prefer `last`, the run's earlier port: its learners know it."""
    begin = os.getpid() * 2 % len(PORTS)
    for port in [last] * (last in PORTS) + [PORTS[(begin + i) % len(PORTS)] for i in range(200)]:
        with contextlib.suppress(PortInUse):
            bind(host, port).close()
            bind(host, port + 1).close()
            return port
    raise UserError(
        f"the run needs two consecutive free ports on {host}, but there are none; end other programs, then try again"
    )


if __name__ == "__main__":
    main()
