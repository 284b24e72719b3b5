"""A guest with the run's token cannot take a learner's name, and the learner's own command can use the name again."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from plesio.clock import SystemClock
from plesio.errors import WireError
from plesio.processes.launcher import ProcessSpec
from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.coordinator import RunCoordinator
from plesio.training.core import coordinator as core
from plesio.training.core import effects as e
from plesio.training.core import names
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import ENDED_KEPT
from plesio.training.core.transaction import RunState
from plesio.training.groups import messages as groups
from plesio.training.groups import owner
from plesio.training.groups.directory import Directory
from plesio.training.groups.ranks import Ranks
from plesio.training.launch.joiner import Joiner, Joining
from plesio.training.launch.local_ranks import LocalRanks
from plesio.training.launch.managed import ManagedProcess
from plesio.training.launch.supervisor import Plan, Supervisor
from plesio.training.strategies.text import parse
from plesio.wire import channel as wire
from plesio.wire.handshake import Ticket
from plesio.wire.server import serve

TOKEN, OWN, WAIT_S = "t" * 16, "learner-0", 60.0
SPEC = RunSpec(run="r", learners=1, schedule=parse("sync"))


class ServedRun:
    def __init__(self, coordinator: RunCoordinator, port: int) -> None:
        self.coordinator, self.port = coordinator, port

    async def send(self, message: Any) -> str:
        """Send a learner's message over a new connection. Return 'welcome', the reason of a refusal, or 'closed'."""
        answers: asyncio.Queue[Any] = asyncio.Queue()
        channel = await wire.connect(
            "127.0.0.1", self.port, TOKEN, "learner", "control",
            lambda _, body, payload: answers.put_nowait(m.decode("from", body)), lambda *_: answers.put_nowait(None),
        )  # fmt: skip
        channel.send(m.encode(message))
        async with asyncio.timeout(WAIT_S):
            while not isinstance(answer := await answers.get(), e.WelcomeLearner | e.RefuseJoin | e.Rejoin | None):
                pass
            channel.abort()
            while message.name in self.coordinator.peers:
                await asyncio.sleep(0.001)
        return "closed" if answer is None else getattr(answer, "reason", "welcome")

    async def join(self, name: str, secret: str, process: str = "x") -> str:
        return await self.send(s.Join(name, process, "model", 1, secret and names.proof(secret, TOKEN, name)))


@contextlib.asynccontextmanager
async def serving(folder: Path, secret: str = "run") -> AsyncIterator[ServedRun]:
    coordinator = RunCoordinator(folder, SPEC, TOKEN, SystemClock())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        task = asyncio.create_task(coordinator.run(listener, secret))
        try:
            yield ServedRun(coordinator, listener.getsockname()[1])
        finally:
            coordinator.stopping.set()
            await task


def test_only_the_runs_command_and_its_standbys_start_its_own_learners(tmp_path: Path) -> None:
    async def main() -> None:
        async with serving(tmp_path) as run:
            for guess in ("", TOKEN):
                assert "belongs to the run's own command" in await run.join(OWN, guess)
            assert await run.join(OWN, "run") == "welcome"
            assert "belongs to" in await run.join(OWN, TOKEN, "y")
            assert "belongs to" in await run.send(s.Join("learner-1", "y", "model", 1, names.proof("run", TOKEN, OWN)))
            assert await run.join("learner-s1-0", run.coordinator.leader.secret) == "welcome"
        async with serving(tmp_path, "next command") as run:
            assert "belongs to" in await run.join(OWN, "run", "x.1"), "without standbys, such a proof can only be stolen"
            run.coordinator.proofs.has_standbys = True
            assert await run.join(OWN, "run", "x.1") == "welcome", "a former leader's learner may finish its work"
            assert await run.join(OWN, "next command", "y") == "welcome"
            assert "belongs to" in await run.join(OWN, "run", "z")

    asyncio.run(main())


def test_an_own_learner_tells_nothing_to_a_guest_on_its_coordinators_port(tmp_path: Path) -> None:
    def ignore(*_: Any) -> None:
        pass

    async def main() -> None:
        command = Supervisor(Plan(spec=SPEC, run_dir=tmp_path, token=TOKEN), ignore, ignore)
        given = command.learner_process(command.children[OWN], "train.py", (), {}).secrets
        ticket = Ticket(*given[names.TICKET_VARIABLE].split())
        for _ in range(2):  # the ticket also holds after a restart of the coordinator
            async with serving(tmp_path, command.secret) as run:
                (await wire.connect("127.0.0.1", run.port, ticket, "learner", "control", ignore, ignore)).close()
        guest = await serve(("127.0.0.1", 0), token=TOKEN, on_channel=ignore, on_message=ignore, on_close=ignore)
        with pytest.raises(WireError):
            await wire.connect(*guest.address, ticket, "learner", "control", ignore, ignore)
        await guest.close()

    asyncio.run(main())


@pytest.mark.parametrize("forgotten", [False, True])
def test_a_guest_cannot_take_the_name_of_an_absent_learner(tmp_path: Path, forgotten: bool) -> None:
    async def main() -> None:
        async with serving(tmp_path) as run:
            assert [await run.join("a", "first", process) for process in "xy"] == ["welcome"] * 2
            run.coordinator.inbox.put_nowait(s.ProcessEnded("a", "y", "killed"))
            for n in range((ENDED_KEPT + 1) * forgotten):
                run.coordinator.inbox.put_nowait(s.Join(f"m{n}", "x", "model", 1))
                run.coordinator.inbox.put_nowait(s.ProcessEnded(f"m{n}", "x", "left"))
            assert await run.join("b", "other") == "welcome"
        async with serving(tmp_path) as run:
            for secret in ("other", ""):
                assert "belongs to another `plesio join`" in await run.join("a", secret, "z")
            assert ("a" not in run.coordinator.state.durable.members) == forgotten
            assert "belongs to" in await run.send(s.ReportBase("a", 1, Version(1, 0), "z"))
            assert await run.send(s.Beat("a", 1, "z")) == await run.send(s.AskPart("a", 1, "loss", 1)) == "closed"
            assert await run.join("a", "first", "w") == "welcome"

    asyncio.run(main())


def test_of_two_joins_in_one_batch_the_first_gets_the_name() -> None:
    state = RunState()
    joins = [s.Join("a", process, "model", 1, proof) for process, proof in (("x", "first"), ("y", "second"))]
    _, effects = core.handle_all(state, 0.0, [s.TakeLead(1), s.StartRun(SPEC), *joins])
    assert [x.incarnation for x in effects if isinstance(x, e.RefuseJoin)] == ["y"]
    assert state.durable.members["a"].incarnation == "x"


class HandJoiner(Joiner):
    """Joins the run with the name and the proof that its learner's process would get, and then ends."""

    served: ServedRun
    joined: tuple[str, str]

    async def start(self, child: ManagedProcess) -> None:
        spec = self.process(child)
        join = s.Join(spec.env["PLESIO_NAME"], str(id(self)), "model", 1, spec.secrets[names.PROOF_VARIABLE])
        self.joined = join.name, await self.served.send(join)
        self.stop_requested.set()


def test_a_command_keeps_its_name_and_the_successor_of_a_lost_machine_gets_a_new_one(tmp_path: Path) -> None:
    said: list[str] = []

    async def join(run: ServedRun, machine: str) -> tuple[str, str]:
        where = ("127.0.0.1", run.port)
        joining = Joining(coordinator=where, token=TOKEN, folder=tmp_path / machine, names=("a",), script="train.py")
        joiner = HandJoiner(joining, lambda status: None, said.append)
        joiner.served = run
        await asyncio.wait_for(joiner.run(), WAIT_S)
        return joiner.joined

    async def main() -> None:
        async with serving(tmp_path) as run:
            assert await join(run, "lost") == await join(run, "lost") == ("a", "welcome")
            name, answer = await join(run, "new")
            assert name.startswith("a-") and answer == "welcome" and any(f"is called {name}" in line for line in said)
            assert await join(run, "new") == (name, "welcome")

    asyncio.run(main())


@pytest.mark.parametrize("name", [OWN, "a"])
def test_a_guest_cannot_take_a_rank_of_another_learner(tmp_path: Path, name: str) -> None:
    def request(rank: int, port: int, secret: str) -> groups.Meet:
        spec = ProcessSpec(name=name, script="train.py", secrets={names.PROOF_VARIABLE: secret})
        secrets = LocalRanks(2, token=secret).adapt(spec).secrets
        return groups.Meet(name, rank, port, 1, "" if name == OWN else secrets[groups.MEETING_VARIABLE])

    async def main() -> None:
        directory, replies = Directory(tmp_path, 2, lambda: None), []
        requests = [request(1, 666, "guest"), request(0, 10, "own"), request(1, 11, "own")]
        roles = [groups.OWNER] * 2 + [groups.RANK] + [groups.OWN_RANK if name == OWN else groups.RANK] * 2
        for role, message in zip(roles, [groups.RegisterOwner(0, 1), groups.RegisterOwner(1, 1), *requests], strict=True):
            channel = mock.Mock(role=role, peer="host", bytes_received=0, wait_closed=asyncio.Event().wait)
            directory.accept(channel)
            replies.append(asyncio.create_task(directory._answer(directory.links[channel], message, b"")))
        meeting = msgspec.msgpack.decode(await replies[3], type=groups.Meeting)
        assert [port for _, port in meeting.addresses] == [10, 11]

    asyncio.run(main())


def test_a_rank_of_an_own_learner_tells_nothing_to_a_server_that_has_only_the_runs_token() -> None:
    async def main() -> None:
        first: asyncio.Queue[str] = asyncio.Queue()
        guest = await serve(
            ("127.0.0.1", 0), token="the run's", on_channel=lambda _: first.put_nowait("connected"),
            on_message=mock.Mock(), on_close=mock.Mock(), on_refused=lambda *_: first.put_nowait("refused"),
        )  # fmt: skip
        secrets = LocalRanks(2, token="the fragments'").adapt(ProcessSpec(name=OWN, script="train.py")).secrets
        rank = Ranks(OWN, 1, 2, guest.address, "the run's", None)
        meeting = asyncio.create_task(rank._meet("127.0.0.1", secrets[groups.MEETING_VARIABLE]))
        try:
            assert await asyncio.wait_for(first.get(), 60) == "refused"
        finally:
            meeting.cancel()
            await guest.close()

    asyncio.run(main())


def test_a_fragment_synchronizer_cannot_answer_for_the_run() -> None:
    """A stranger on the run's free port can relay a rank's connection to it, and read what the rank then sends."""

    async def main() -> None:
        first: asyncio.Queue[Any] = asyncio.Queue()

        async def observed(listener: socket.socket, **options: Any) -> Any:
            options["on_channel"] = lambda _: first.put_nowait("connected")
            await serve(listener, **options, on_refused=lambda *_: first.put_nowait("refused"))
            first.put_nowait(listener.getsockname())
            await asyncio.Event().wait()

        with mock.patch.object(owner.serving, "serve", observed):
            server = asyncio.create_task(owner.FragmentServer(0, None).run("127.0.0.1", ("", 1), "the run's", "fragments'"))
            rank = Ranks(OWN, 1, 2, await asyncio.wait_for(first.get(), 60), "the run's", None)
        meeting = asyncio.create_task(rank._meet("127.0.0.1", groups.own_ranks_token("fragments'")))
        assert await asyncio.wait_for(first.get(), 60) == "refused"
        server.cancel()
        meeting.cancel()

    asyncio.run(main())


def test_a_rank_of_an_own_learner_does_not_send_its_token() -> None:
    rank, token = Ranks(OWN, 1, 2, ("", 1), "the run's", None), groups.own_ranks_token("fragments'")
    with mock.patch.object(rank, "ask_run", side_effect=LookupError) as ask, pytest.raises(LookupError):
        asyncio.run(rank._meet("127.0.0.1", token))
    assert token not in repr(ask.call_args) and "Meet" in repr(ask.call_args)
