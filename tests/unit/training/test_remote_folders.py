"""Machines that share only a URL: what they upload, what the next one finds, and what a displaced one can do."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from plesio.cli import launch
from plesio.cli.main import main
from plesio.errors import Fenced, StoreError, UserError
from plesio.journal.driver import run_inline
from plesio.journal.sqlite import SqliteStore
from plesio.processes.launcher import ProcessSpec
from plesio.processes.secret_texts import without_secrets
from plesio.records import Version
from plesio.training.core import names
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import DurableRun
from plesio.training.launch.supervisor import Plan, Supervisor
from plesio.training.remote import commands, files, journal_copies, owners
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.uploads import RemoteSnapshots
from plesio.training.remote.working_copy import Origin, WorkingCopy
from plesio.training.strategies.text import parse
from plesio.training.synchronizer import snapshots
from plesio.wire.handshake import Ticket


def shared(root: Path) -> RemoteFiles:
    return RemoteFiles(f"file://{root}/shared", print)


def machine(root: Path, name: str, in_store: bool = False) -> RemoteSnapshots:
    """Take the run over in an empty folder."""
    folder, owner = root / name, None if in_store else owners.acquire(shared(root), take_over=True)
    folder.mkdir()
    if owner is None:
        shared(root).write(f"{owners.FOLDER}/1", b"")
    else:
        journal_copies.restore(shared(root), folder)
        store = SqliteStore(folder / "journal.db")
        run_inline(store.open())
        run_inline(store.close())
        (folder / "events.jsonl").touch()
    return RemoteSnapshots(folder, snapshots.Keep(last=2, older=1), Origin(shared(root).url, owner))


def commit(folder: RemoteSnapshots, number: int, data: bytes) -> s.SnapshotWritten:
    report = s.SnapshotWritten("x", Version(1, number), f"snapshot-1-{number}.safetensors", snapshots.digest(data))
    folder.save(report, data)
    folder.prune(report.snapshot, ())
    return report


def load(folder: RemoteSnapshots, *reports: s.SnapshotWritten) -> bytes:
    digests = {x.snapshot: x.digest for x in reports}
    folder.begin_lineage(reports[-1].snapshot, digests)
    return snapshots.read_or_earlier(folder.path, reports[-1].snapshot, digests)[1]


def test_a_displaced_owner_can_neither_commit_nor_write_the_model(tmp_path: Path) -> None:
    old = machine(tmp_path, "a")
    commit(old, 0, b"first")
    report = commit(machine(tmp_path, "b"), 1, b"right")
    with pytest.raises(Fenced):
        commit(old, 1, b"wrong")
    with pytest.raises(Fenced):
        old.write_result("model.safetensors", b"wrong")
    third = machine(tmp_path, "c")
    assert journal_copies.pending(third.path, DurableRun())[0][-1] == report
    assert load(third, report) == b"right" and not (tmp_path / "shared/model.safetensors").exists()


def test_an_owner_that_is_displaced_between_two_attempts_leaves_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "RETRY_S", 0.0)
    old, model = machine(tmp_path, "a"), tmp_path / "shared/model.safetensors"
    model.mkdir()  # so that the first attempt fails

    def take_over(text: str) -> None:
        if "retries" in text:
            model.rmdir()
            machine(tmp_path, "b").write_result(model.name, b"right")

    old.files.say = take_over
    with pytest.raises(Fenced):
        old.write_result(model.name, b"wrong")
    assert model.read_bytes() == b"right"


def test_a_displaced_leader_replaces_neither_a_snapshot_nor_frozen_parameters(tmp_path: Path) -> None:
    old, new, third = (machine(tmp_path, name, in_store=True) for name in "abc")
    snapshots.write_frozen(new.path, b"right frozen")
    snapshots.write_frozen(old.path, b"wrong frozen")
    report = commit(new, 0, b"right")
    commit(old, 0, b"wrong")
    assert (load(third, report), snapshots.read_frozen(third.path)) == (b"right", b"right frozen")


def test_old_snapshots_are_deleted_and_an_earlier_one_replaces_a_damaged_one(tmp_path: Path) -> None:
    first = machine(tmp_path, "a")
    reports = [commit(first, number, b"%d" % number) for number in range(7)]
    kept = sorted((tmp_path / "shared/snapshots").iterdir())
    assert [path.name.split(".")[0][-1] for path in kept] == [*"0456"]
    kept[-1].write_bytes(b"damaged")
    assert load(machine(tmp_path, "b"), *reports) == b"5"
    (copy,) = (tmp_path / "shared/journal").iterdir()
    copy.write_bytes(b"damaged")
    with pytest.raises(StoreError, match="zip is damaged"):
        machine(tmp_path, "c")
    copy.unlink()
    with pytest.raises(StoreError, match="progress is unknown"):
        machine(tmp_path, "d")


@pytest.mark.parametrize("in_store", [False, True])
def test_nothing_is_written_to_a_folder_that_was_unmounted(tmp_path: Path, in_store: bool) -> None:
    first = machine(tmp_path, "a", in_store)
    report = commit(first, 0, b"first")
    second = machine(tmp_path, "b", in_store)
    copy = WorkingCopy(shared(tmp_path), second.path, print)
    (second.path / "run.json").touch()
    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(copy.keep_current(), 0.01))
    (tmp_path / "shared").rename(tmp_path / "away")
    second.files.patience_s = 0.0
    for use in (lambda: commit(second, 1, b"second"), lambda: load(second, report), copy.close):
        with pytest.raises(StoreError, match="deleted or unmounted"):
            use()
        assert not (tmp_path / "shared").exists()


def test_a_leader_says_that_its_folder_is_unmounted_and_continues_when_it_is_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "RETRY_S", 0.0)
    leader = machine(tmp_path, "a", in_store=True)
    (tmp_path / "shared").rename(tmp_path / "away")

    def mount(text: str) -> None:
        if "deleted or unmounted" in text:
            (tmp_path / "away").rename(tmp_path / "shared")

    leader.files.say = mount
    report = commit(leader, 0, b"first")
    assert not (tmp_path / "away").exists() and load(machine(tmp_path, "b", in_store=True), report) == b"first"


def test_a_run_in_a_database_writes_its_deleted_settings_again(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a/run.json").write_text("{}")
    said: list[str] = []
    commands.create(copy := WorkingCopy(shared(tmp_path), tmp_path / "a", said.append), b"{}", in_store=True)
    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(copy.keep_current(), 0.01))
    for name in ("run.json", "journal/in-store"):
        copy.files.delete(name)
    copy.close()
    assert any("were deleted" in text for text in said)
    assert copy.files.read("run.json") and copy.files.read("journal/in-store")


def test_a_living_owner_keeps_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owners, "BEAT_S", 0.03)
    copy = WorkingCopy(shared(tmp_path), tmp_path, print)
    commands.create(copy, b"{}")
    with pytest.raises(UserError, match="has just started"):
        owners.claim(copy.files, 1)
    with pytest.raises(UserError, match="is still running .* --take-over"):
        owners.acquire(copy.files, take_over=False)
    assert owners.acquire(copy.files, take_over=True).term == 2
    with pytest.raises(Fenced):
        asyncio.run(asyncio.wait_for(copy.keep_current(), 100))
    copy.close()


@pytest.mark.parametrize("in_store", [False, True])
def test_a_run_cannot_change_the_place_of_its_journal(tmp_path: Path, in_store: bool) -> None:
    copy = WorkingCopy(shared(tmp_path), tmp_path, print)
    commands.create(copy, b"{}", in_store)
    advice = "was started with --store" if in_store else "was started without --store.* unset PLESIO_STORE"
    with pytest.raises(UserError, match=advice), commands.using(copy, True, False, not in_store):
        pass


def test_secrets_stay_on_the_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "key-of-the-cloud")
    others = {"DB_PASSWORD": "hunter2", "pin_secret": "hunt", "DATABASE": "postgresql://me:p%40ss@host/db", "USE_TOKEN": "1"}
    others["OPTIONS"] = "postgresql://host/db?user=me&password=a%20query&api_key=2222&sslmode=require"
    for name, value in others.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "a/logs").mkdir(parents=True)
    for name in ("token", "follow-token", "follow.json", "store", "node-key.pem", "logs/learner-0.log"):
        (tmp_path / "a" / name).write_text("key-of-the-cloud and token-of-the-run, 1 hunter2 hunt p%40ss p@ss a query 2222")
    copy = WorkingCopy(shared(tmp_path), tmp_path / "a", print)
    copy.secrets, copy.owner = {"token-of-the-run"}, owners.claim(copy.files, 1)
    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(copy.keep_current(), 0.01))
    copy.close()
    found = {path.name: path.read_text() for path in (tmp_path / "shared").rglob("*") if path.is_file()}
    del found["1"]  # the owner's file
    assert found == {"learner-0.log": "[secret] and [secret], 1" + " [secret]" * 6}


@pytest.mark.parametrize(
    "value",
    [
        "amqp://u:first@a;amqp://u:second@b", "db://u:first@h/db?user=me@corp db://u:second@h",
        "Server=h;Password=first;Key=second;Encrypt=yes", "smtp://alice@example.com:first@h,db://me@server:second@h:5432",
        "amqp://u:first@a;amqp://b;amqp://u:second@c", """{"a":"db://h?password=first",'b':'db://h?key=second'}""",
    ],
)  # fmt: skip
def test_each_password_in_a_list_is_removed(value: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SERVERS", value)
    monkeypatch.setenv("UNQUOTED", "db://u:a@b;c@host?password=d;e,f")
    cleaned = without_secrets(b"first second a@b;c d;e,f")
    assert cleaned.split() == [b"[secret]"] * 4


def test_no_secret_that_this_or_an_earlier_command_has_given_to_a_script_is_uploaded(tmp_path: Path) -> None:
    class Printing(Supervisor):
        """Starts one script, which prints its secrets."""

        async def run(self) -> None:
            secrets = {names.TICKET_VARIABLE: " ".join(ticket), "NEW_KIND": "of the future"}
            await self.launcher.start(ProcessSpec(name="learner-0", script=str(script), secrets=secrets, fresh=True))
            await asyncio.wait_for(self.launcher.wait_exit(), 120)
            await self.launcher.close()

    ticket, script, folder = Ticket.issue("secret", "token"), tmp_path / "prints.py", tmp_path / "a"
    script.write_text("import os\nprint(os.environ['NEW_KIND'], os.environ['PLESIO_TICKET'].split()[1])")
    earlier = {"PLESIO_TICKET": " ".join(Ticket.issue("old", "token")), "PLESIO_NAME_PROOF": names.proof("a", "b", "c")}
    (folder / "logs").mkdir(parents=True)
    (folder / "logs/learner-0.log").write_text(f"{earlier} commit {'f' * 40} Passw0rd\n")
    (tmp_path / "shared" / owners.FOLDER).mkdir(parents=True)
    copy = WorkingCopy(shared(tmp_path), folder, print)
    plan = Plan(spec=RunSpec(run="r", learners=1, schedule=parse("sync")), run_dir=folder, token="the-token")
    asyncio.run(launch._supervise(Printing(plan, print, print), copy, "postgresql://u:Passw0rd@host/db"))
    copy.close()
    cleaned = f"{dict.fromkeys(earlier, '[secret]')} commit {'f' * 40} [secret]\n[secret] [secret]\n"
    assert (tmp_path / "shared/logs/learner-0.log").read_text() == cleaned


def test_only_the_owner_can_read_a_restored_journal(tmp_path: Path) -> None:
    commit(machine(tmp_path, "a"), 0, b"first")
    (tmp_path / "b").mkdir()
    (tmp_path / "b/journal.db.tmp").touch()  # a killed command has left it
    (tmp_path / "b/journal.db.tmp").chmod(0o644)
    journal_copies.restore(shared(tmp_path), tmp_path / "b")
    assert (tmp_path / "b/journal.db").stat().st_mode & 0o777 == 0o600


def test_a_url_that_names_a_file_gets_no_advice_for_a_server(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StoreError, match="name a folder instead"):
        RemoteFiles(f"file://{tmp_path}/file", print).write("model", b"")


def test_a_call_that_hangs_says_so_and_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "NOTICE_S", 0.01)
    monkeypatch.setattr(files, "ANSWER_S", 0.05)
    os.mkfifo(tmp_path / "hangs")
    said: list[str] = []
    with pytest.raises(StoreError, match="no answer within"):
        RemoteFiles(f"file://{tmp_path}", said.append).read("hangs")
    assert said == [f"waiting for the storage to read file://{tmp_path}/hangs"]
    (tmp_path / "hangs").write_bytes(b"")


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("run --dir s3://bucket/r train.py", "pip install 'plesio[s3]'"),
        ("run --dir s3://bucket train.py", "give each run its own"),
        ("resume s3://me:hunter/2@bucket/r", "no password"),
        ("resume local:///tmp/r", "use e.g. s3://"),
        ("log s4://bucket/r", "check the URL"),
        ("report file:///no/such/run", "is not a run's folder"),
        ("run --runs s3://bucket/r train.py", "plesio run --dir URL"),
        ("runs ls --dir s3://bucket/r", "plesio run --dir URL"),
        ("top s3://bucket/r", "plesio top HOST:PORT"),
    ],
)
def test_wrong_uses_are_refused_with_advice(
    words: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "s3fs", None)
    monkeypatch.setattr(sys, "argv", ["plesio", *words.split()])
    with pytest.raises(SystemExit, match="2"):
        main()
    error = capsys.readouterr().err
    assert advice in error and "hunter" not in error and not list(tmp_path.iterdir())


def test_a_servers_error_cannot_forge_a_line() -> None:
    assert files._explain(OSError("denied\nplesio: forged\x1b[2J")).startswith("denied plesio: forged?[2J; check")


def test_a_key_of_several_lines_is_removed_from_a_printed_dict(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SIGNING_KEY", key := "first line\nsecond line")
    assert b"line" not in without_secrets(str({"a": key}).encode())
