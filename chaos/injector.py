"""Injects the faults of a schedule into the real processes of a run."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from chaos import training_script
from chaos.processes import is_running, is_stopped, send_signal
from chaos.run_processes import END_S, Command, EventWatcher
from chaos.schedules import LEARNERS, PlannedFault
from chaos.tcp_relay import Cut, Relay
from chaos.waiting import wait_for

SLOW_BPS = 120e3  # bytes per second; at this speed, a learner needs over 2 s to download the model's state (280 kB)
START_S = 60.0  # limit for the start of a process; long, because the machine may be busy
EFFECT_S = 60.0  # how long a process may take to stop or end after a signal
SUSPECTED_S = 2.3  # when a learner has been silent for this long, another process may join with its name


class FaultMissed(Exception):
    """The fault came too late, or its victim had already ended."""


class InjectionRecord(msgspec.Struct, kw_only=True):
    """A fault that was injected."""

    kind: str
    unix_s: float
    until_unix_s: float  # when the fault ended and the run could begin to recover
    what: str
    killed: tuple[str, ...] = ()  # killed processes that must be replaced, e.g. 'learner-0' or 'coordinator'


class RunUnderTest:
    """A training run with the learners that join it. Owns the commands, the relays and the event watcher."""

    def __init__(self, folder: Path, mark: str, port: int, strategy: str, learners: int = LEARNERS) -> None:
        self.folder = folder
        self.mark = mark
        self.port = port
        self.run_dir = folder / "runs" / "r"
        self.relay = Relay(("127.0.0.1", port + 1))
        self.watcher = EventWatcher(self.run_dir)
        self.joined: list[Command] = []
        self.hung: list[int] = []  # ids of the processes whose scripts hang
        self.refused: list[Command] = []  # commands in `joined` whose learner the run must refuse in the end
        self.slow_relays: list[Relay] = []  # relays with limited speed; only one learner uses each of them
        self.tokens = training_script.SAMPLES * training_script.SETTINGS[strategy][0]
        self.script = [training_script.__file__, strategy]
        self.region = ["--region", "home"] if strategy == "hierarchical" else []
        every = "12" if strategy == "streaming" else "10"  # its four fragments must divide this number
        settings = ["--strategy", strategy, "--codec", "int8", "--every", every, "--start-rounds", "30"]
        self.main = self._start_main("run", ["--name", "r", "--learners", str(learners), *settings, *self.script])

    def _start_main(self, verb: str, words: list[str]) -> Command:
        address = ["--json", "--listen", f"127.0.0.1:{self.port}", "--token-file", str(self.folder / "secret")]
        words = [verb, *address, *self.region, *words]
        return Command(f"{self.mark}-{verb}", words, self.folder, self._environment(self.relay))

    def _environment(self, relay: Relay) -> dict[str, str]:
        return {training_script.RELAY: relay.address, training_script.SLOW_FILE: str(self.folder / "slow")}

    @contextlib.contextmanager
    def slowed_down(self) -> Iterator[None]:
        """Make all learners train slowly in the `with` block, so that the run does not finish before a new learner joins."""
        (self.folder / "slow").touch()
        try:
            yield
        finally:
            (self.folder / "slow").unlink()

    def resume(self) -> None:
        """Resume the run after all its processes were killed."""
        self.main = self._start_main("resume", [str(self.run_dir)])

    def join(self, name: str, relay: Relay | None = None) -> Command:
        """Start a learner that joins the run, as if from another machine. `relay`: used instead of the run's relay."""
        mark = f"{self.mark}-join{len(self.joined)}"
        words = ["join", f"127.0.0.1:{self.port}", "--token-file", str(self.folder / "secret"), "--name", name]
        joined = Command(mark, [*words, *self.script], self.folder, self._environment(relay or self.relay))
        self.joined.append(joined)
        return joined

    def prepare(self, fault: PlannedFault) -> None:
        """Start the processes that must run before this fault can be injected."""
        if fault.way == "replaced":
            wait_for(lambda: self.watcher.of("MemberJoined"), "the run starts", START_S)
            with self.slowed_down():
                self.join("guest")
                wait_for(lambda: self.watcher.of("MemberJoined", "guest"), "the guest joins", START_S)

    def inject(self, fault: PlannedFault) -> InjectionRecord:
        """Inject the fault when the run has made the planned progress. Raises FaultMissed, or Hung after a long wait."""
        at_tokens = fault.at * self.tokens
        wait_for(lambda: self.watcher.merged_tokens() >= at_tokens or self.is_over(), f"{at_tokens:.0f} tokens", END_S)
        if self.is_over():
            raise FaultMissed(f"{fault.kind}: the run ended before the fault was due")
        record = _INJECTORS[fault.kind](self, fault)
        finished = self.watcher.of("RunFinished")
        if finished and finished[0]["unix_s"] < record.unix_s:
            raise FaultMissed(f"{fault.kind}: the run finished before the fault was injected")
        return record

    def is_over(self) -> bool:
        """Tell whether the run has finished or failed."""
        return self.main.process.poll() is not None or bool(self.watcher.of("RunFinished"))

    def kill_hung(self) -> None:
        """Wait until the run is over, and then kill hung scripts. The command would give them up to five more minutes."""
        for pid in self.hung:
            wait_for(self.is_over, "the run finishes without the hung learner", END_S)
            time.sleep(1.0)  # otherwise the command might not know yet that the run is over, and restart the learner
            send_signal(pid, signal.SIGKILL)

    def close(self) -> None:
        """Kill all processes and close the relays."""
        for command in (self.main, *self.joined):
            command.kill_all()
        for relay in (self.relay, *self.slow_relays):
            relay.close()


def _wait_until_dead(name: str, *pids: int) -> None:
    wait_for(lambda: not any(map(is_running, pids)), f"{name} dies", EFFECT_S)


def _kill(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    names = ", ".join(fault.victims)
    pids = [run.main.wait_for_process(name) for name in fault.victims]
    unix_s = time.time()
    if not all([send_signal(pid, signal.SIGKILL) for pid in pids]):  # the list makes sure that each pid gets the signal
        raise FaultMissed(f"{fault.kind}: one of the processes {names} ended before it could be killed")
    _wait_until_dead(names, *pids)
    return InjectionRecord(
        kind=fault.kind, unix_s=unix_s, until_unix_s=unix_s, what=f"SIGKILL to {names}", killed=fault.victims
    )


def _suspend(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    (name,) = fault.victims
    pid, unix_s = run.main.wait_for_process(name), time.time()
    send_signal(pid, signal.SIGSTOP)
    wait_for(lambda: is_stopped(pid), f"{name} is suspended", EFFECT_S)
    until_s = time.monotonic() + fault.lasts_s
    while time.monotonic() < until_s and run.watcher.merged_tokens() < (fault.at + 0.1) * run.tokens:
        time.sleep(0.02)
    with run.slowed_down():  # otherwise the other learners might finish the run before its next fault
        time.sleep(max(0.0, until_s - time.monotonic()))
    still_stopped = is_stopped(pid)
    send_signal(pid, signal.SIGCONT)
    if not still_stopped:
        raise FaultMissed(f"{fault.kind}: {name} was not suspended for all of the {fault.lasts_s} s")
    what = f"SIGSTOP to {name} for {fault.lasts_s} s"
    return InjectionRecord(kind=fault.kind, unix_s=unix_s, until_unix_s=time.time(), what=what)


def _hang(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    (name,) = fault.victims
    request = run.folder / f"hang-{name}"
    with run.slowed_down():
        request.write_text(fault.way)
        wait_for(lambda: not request.exists() or run.is_over(), f"{name} hangs", START_S)
    if request.exists():
        raise FaultMissed(f"{fault.kind}: the run ended before {name} took another step")
    run.hung.append(run.main.wait_for_process(name))
    unix_s = time.time()
    return InjectionRecord(kind=fault.kind, unix_s=unix_s, until_unix_s=unix_s, what=f"{name} hangs in {fault.way}")


def _kill_all_and_resume(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    tokens, unix_s = run.watcher.merged_tokens(), time.time()
    run.main.kill_all()
    if run.watcher.of("RunFinished"):
        raise FaultMissed(f"{fault.kind}: the run finished before its processes were killed")
    run.resume()
    what = f"SIGKILL to the whole machine at {tokens} tokens, then `plesio resume`"
    killed = ("coordinator", "synchronizer", *(f"learner-{i}" for i in range(LEARNERS)))
    return InjectionRecord(kind=fault.kind, unix_s=unix_s, until_unix_s=unix_s, what=what, killed=killed)


def _reset_connection(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    connections = run.relay.connections
    cut = run.relay.cut = Cut(fault.way, fault.where)
    wait_for(lambda: cut.chunk_bytes or run.is_over(), "a chunk to cut", START_S)
    if not cut.chunk_bytes:
        raise FaultMissed(f"{fault.kind}: the run ended before a connection sent another chunk")
    wait_for(lambda: run.relay.connections > connections, "the learner connects again", START_S)
    what = f"reset after {cut.passed_bytes} of {cut.chunk_bytes} bytes of a chunk {fault.way}"
    return InjectionRecord(kind=fault.kind, unix_s=cut.unix_s, until_unix_s=cut.unix_s, what=what)


def _kill_joining_learner(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    """Start a learner that downloads the model's state through a slow relay. Kill it during the download."""
    relay = Relay(("127.0.0.1", run.port + 1))
    relay.down_bps = SLOW_BPS
    run.slow_relays.append(relay)
    with run.slowed_down():
        joiner = run.join("joiner", relay)
        wait_for(lambda: relay.pulled >= 0.8 * fault.where or run.is_over(), "the joiner pulls its state", START_S)
    pid, unix_s, pulled = joiner.wait_for_process("joiner"), time.time(), relay.pulled
    joiner.kill_all() if fault.way == "machine" else send_signal(pid, signal.SIGKILL)
    _wait_until_dead("the joiner", pid)
    if not 0 < relay.pulled < 1 or run.watcher.of("ContributionAccepted", "joiner"):
        raise FaultMissed(f"{fault.kind}: the joining learner was not killed during its download of the state")
    relay.down_bps = 0.0
    killed = () if fault.way == "machine" else ("joiner",)
    what = f"SIGKILL to a joiner's {fault.way} when it had {pulled:.0%} of its state"
    return InjectionRecord(kind=fault.kind, unix_s=unix_s, until_unix_s=unix_s, what=what, killed=killed)


def _kill_newcomer_twice(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    """Start a learner, and kill its first two processes soon after they have joined. The third one must train normally."""
    unix_s = 0.0
    with run.slowed_down():
        newcomer = run.join("newcomer")
        for generation in (1, 2):
            _wait_for_generation(run, "newcomer", generation)
            pid = newcomer.wait_for_process("newcomer")
            time.sleep(fault.lasts_s)
            unix_s = unix_s or time.time()
            send_signal(pid, signal.SIGKILL)
            _wait_until_dead("the newcomer", pid)
        _wait_for_generation(run, "newcomer", 3)
    until_unix_s = time.time()
    _wait_for_generation(run, "newcomer", 3, "ContributionAccepted")
    what = f"SIGKILL to a newcomer, twice, {fault.lasts_s} s after it had joined; then it took part"
    return InjectionRecord(kind=fault.kind, unix_s=unix_s, until_unix_s=until_unix_s, what=what)


def _return_with_stale_generation(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    """Suspend a learner until it loses its units, or until a new process has its name. Then let it continue."""
    return _suspend_until_given_up(run, fault) if fault.way == "silent" else _suspend_until_replaced(run, fault)


def _suspend_until_given_up(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    """Suspend a learner until it has lost its units. Then let it continue. It must join the run again."""
    (name,) = fault.victims
    pid, unix_s = run.main.wait_for_process(name), time.time()
    send_signal(pid, signal.SIGSTOP)
    wait_for(lambda: run.watcher.of("MemberEnded", name, unix_s) or run.is_over(), f"{name} is given up", START_S)
    with run.slowed_down():  # the run must not end before the learner has joined again
        send_signal(pid, signal.SIGCONT)
        wait_for(lambda: run.watcher.of("MemberJoined", name, unix_s) or run.is_over(), f"{name} joins again", START_S)
    ended, joined = (run.watcher.of(kind, name, unix_s) for kind in ("MemberEnded", "MemberJoined"))
    if not ended or not joined or joined[0]["incarnation"].partition(".")[1] != ".":
        raise FaultMissed(f"{fault.kind}: the suspended process of {name} did not join again")
    what = f"SIGSTOP to {name} until its units were taken back; it came back with its old generation"
    return InjectionRecord(kind=fault.kind, unix_s=unix_s, until_unix_s=joined[0]["unix_s"], what=what)


def _suspend_until_replaced(run: RunUnderTest, fault: PlannedFault) -> InjectionRecord:
    """Suspend the learner 'guest' until a new process trains as 'guest'. Then the old one continues, and must be refused."""
    guest = run.joined[0]
    _wait_for_generation(run, "guest", 1, "ContributionAccepted")
    pid, unix_s = guest.wait_for_process("guest"), time.time()
    send_signal(pid, signal.SIGSTOP)
    wait_for(lambda: is_stopped(pid), "the guest is suspended", EFFECT_S)
    time.sleep(SUSPECTED_S)
    try:
        with run.slowed_down():
            run.join("guest")
            _wait_for_generation(run, "guest", 2)
        until_unix_s = time.time()
        _wait_for_generation(run, "guest", 2, "ContributionAccepted")
    finally:
        send_signal(pid, signal.SIGCONT)
    wait_for(lambda: run.watcher.of("PeerRefused", after_unix_s=until_unix_s) or run.is_over(), "a refusal", START_S)
    run.refused.append(guest)
    if not any("'guest'" in e["reason"] for e in run.watcher.of("PeerRefused")):
        raise FaultMissed(f"{fault.kind}: the run ended before the old process of learner 'guest' was refused")
    what = "a guest was suspended until another process had its name, and came back with its old generation"
    return InjectionRecord(kind=fault.kind, unix_s=unix_s, until_unix_s=until_unix_s, what=what)


def _wait_for_generation(run: RunUnderTest, name: str, generation: int, kind: str = "MemberJoined") -> None:
    """Wait for an event `kind` of the learner `name` with this generation, i.e. after it has joined this many times."""

    def has_happened() -> bool:
        return any(e.get("contribution", e)["generation"] == generation for e in run.watcher.of(kind, name))

    wait_for(lambda: has_happened() or run.is_over(), f"{kind} of {name}", START_S)
    if not has_happened():
        raise FaultMissed(f"{name}: the run ended before the event {kind} of generation {generation}")


_INJECTORS: dict[str, Callable[[RunUnderTest, PlannedFault], InjectionRecord]] = {
    "kill learner": _kill,
    "kill synchronizer": _kill,
    "kill coordinator": _kill,
    "stop learner": _suspend,
    "stop synchronizer": _suspend,
    "stop coordinator": _suspend,
    "hang": _hang,
    "several at once": _kill,
    "all and resume": _kill_all_and_resume,
    "reset in a chunk": _reset_connection,
    "joiner killed while it pulls state": _kill_joining_learner,
    "newcomer that restarts twice": _kill_newcomer_twice,
    "stale generation comes back": _return_with_stale_generation,
}
