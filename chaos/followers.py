"""Three processes follow a run. The coordinator, the synchronizer, the follower that downloads and another follower are
killed in a seeded order. Some seeds also kill the whole run, and resume it at another address. In between,
one process is suspended for a while, and the script of the follower that downloads hangs for ever.

No follower may fail. After each fault, all must catch up over one connection. Each version that they load must equal the
learner's in every bit, and they must end with the run's result.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import random
import signal
import time
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch
from safetensors.torch import load_file

import plesio
from chaos.driver import Row
from chaos.followed_script import WIDTH, build, fingerprint, read_versions
from chaos.hanging import ask_to_hang, hang_if_asked, wait_for_hang
from chaos.processes import connections_to
from chaos.run_processes import Command
from chaos.waiting import wait_for

FOLLOWERS = 3
SETTINGS = [("localsgd(every=1)", "int8"), ("async", "none"), ("localsgd(every=1)", "int4"), ("sync", "none"),
            ("sync until tokens=200; localsgd(every=1)", "none")]  # fmt: skip
COMPARED = 0.8  # the learner must know at least this share of the followers' versions; it misses some in a roll-back


def forker() -> multiprocessing.context.ForkServerContext:
    """Return a context whose processes need not import torch again."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["chaos.followers", "plesio.training.followers.follower"])
    return context


def follow(source: str, token: str, log: Path, lossless: bool) -> None:
    """Use a model all the time, and write the fingerprint of each version to `log`, and that of the result beside it."""
    torch.set_num_threads(1)
    model = build().eval()
    with plesio.follow(source, model, token=token) as weights, log.open("a", buffering=1) as file:
        while not weights.finished:
            with weights.pinned():
                assert model(torch.ones(1, WIDTH)).isfinite().all()
                hang_if_asked(log.with_suffix(".hang"))
            weights.wait(0.1)
            if weights.update() and (lossless or "snapshot" not in weights._label.id):  # snapshots lack a codec's error
                file.write(f"{weights.lineage} {weights.version} {fingerprint(model.state_dict())}\n")
    log.with_suffix(".result").write_text(fingerprint(model.state_dict()))


class FollowerGroup:
    """Owns the processes that follow the run in `folder`."""

    def __init__(self, folder: Path, by_folder: bool, lossless: bool) -> None:
        self.folder = folder
        self.by_folder = by_folder
        self.lossless = lossless
        self.processes: dict[Path, BaseProcess] = {}  # key: the follower's log

    def _access(self) -> list[str]:
        return (self.folder / "access").read_text().split()

    def start(self, log: Path) -> None:
        source = [str(self.folder / "runs/r"), ""] if self.by_folder else self._access()
        self.processes[log] = forker().Process(target=follow, args=(*source, log, self.lossless))
        self.processes[log].start()

    def connected(self) -> list[Path]:
        """Return a follower's log for each connection to the synchronizer."""
        port = int(self._access()[0].rpartition(":")[2]) + 1
        return [log for log, process in self.processes.items() for _ in range(connections_to(process.pid or 0, port))]

    def replace(self, downloader: bool) -> None:
        connected = self.connected()
        log = next(log for log in self.processes if (log in connected) == downloader)
        self.processes.pop(log).kill()
        self.catch_up()  # without the help of a new process
        self.start(log)

    def hang_downloader(self, seed: int) -> None:
        """Let the script of the follower that downloads hang. The others must get new versions before it is replaced."""
        [log] = self.connected()
        ask_to_hang(log.with_suffix(".hang"), seed)
        wait_for_hang(log.with_suffix(".hang"))
        self.catch_up(hung=log)
        self.processes.pop(log).kill()
        self.start(log)

    def catch_up(self, lineage: int = 0, hung: Path | None = None) -> int:
        """Wait until all followers have a version that is not made yet, in `lineage` or later. Return its lineage."""
        wait_for(lambda: max(read_versions(self.folder / "versions"))[0] >= lineage, "the learner goes on")
        lineage, number = max(read_versions(self.folder / "versions"))

        def arrived() -> bool:
            assert all(process.is_alive() for process in self.processes.values()), "a follower has ended"
            newest = (max(read_versions(log), default=(0, 0)) for log in self.processes if log != hung)
            return min(newest) > (lineage, number + 3)

        wait_for(arrived, f"all followers pass version {number} of lineage {lineage}")
        wait_for(lambda: len(self.connected()) == 1, "the followers have exactly one connection", 10.0)
        return lineage

    def kill_all(self) -> None:
        for process in self.processes.values():
            process.kill()


def run(seed: int, folder: Path) -> Row:
    chance, (strategy, codec), resumes = random.Random(seed), SETTINGS[seed % len(SETTINGS)], seed % 4 == 0
    faults = ["coordinator", "synchronizer", "downloader", "follower", "hang", "suspend", *["run"] * resumes]
    chance.shuffle(faults)
    group, mark, seconds = FollowerGroup(folder, seed % 2 == 0, codec == "none"), f"followed-{os.getpid()}-{seed}", []
    words = ["run", "--name", "r", "--learners", "1", "--strategy", strategy, "--codec", codec]
    command = Command(mark, [*words, "-m", "chaos.followed_script", "0.04"], folder, {})
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: command.kill_all())
        stack.callback(group.kill_all)
        wait_for(lambda: read_versions(folder / "versions"), "the learner has a version")
        for number in range(FOLLOWERS):
            group.start(folder / f"follower-{number}")
        lineage = group.catch_up()
        for victim in faults:
            time.sleep(chance.uniform(0.0, 0.4))
            began_s = time.monotonic()
            if victim == "run":
                command.kill_all()
                command = Command(mark, ["resume", "runs/r"], folder, {})
            elif victim == "hang":
                group.hang_downloader(seed)
            elif victim == "suspend":
                downloader = group.processes[group.connected()[0]].pid
                assert downloader is not None
                pid = chance.choice([downloader, *map(command.wait_for_process, ("coordinator", "synchronizer"))])
                os.kill(pid, signal.SIGSTOP)
                time.sleep(chance.uniform(1.0, 3.0))
                os.kill(pid, signal.SIGCONT)
            elif victim in ("downloader", "follower"):
                group.replace(victim == "downloader")
            else:
                os.kill(command.wait_for_process(victim), signal.SIGKILL)
            lineage = group.catch_up(lineage + (victim in ("run", "synchronizer")))
            seconds.append(round(time.monotonic() - began_s, 2))
        (folder / "end").touch()
        assert command.end() == 0, command.errors.read_text()
        wait_for(lambda: all(p.exitcode == 0 for p in group.processes.values()), "all followers end well", 30.0)
    return {"strategy": strategy, "codec": codec, "faults": faults, "caught_up_s": seconds, **_verdict(group)}


def _verdict(group: FollowerGroup) -> Row:
    known = read_versions(group.folder / "versions")
    seen = [item for log in group.processes for item in read_versions(log).items()]
    compared = sum(version in known for version, _ in seen)
    problems = [f"version {version} differs" for version, mark in seen if known.get(version, mark) != mark]
    if compared < COMPARED * len(seen):
        problems.append(f"the learner knows only {compared} of {len(seen)} versions")
    result = fingerprint(load_file(group.folder / "runs/r/model.safetensors"))
    problems += [
        f"{log.name} lacks the result" for log in group.processes if log.with_suffix(".result").read_text() != result
    ]
    return {"versions_compared": compared, "problems": problems}
