"""Packing and unpacking the code of a run."""

from __future__ import annotations

import io
import json
import os
import subprocess
import tarfile
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from plesio.errors import UserError, WireError
from plesio.runs import code
from plesio.wire import token_file


def names(data: bytes) -> list[str]:
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        return sorted(archive.getnames())


def tree(folder: Path) -> dict[str, bytes]:
    return {p.relative_to(folder).as_posix(): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.fixture
def source(tmp_path: Path) -> Path:
    folder = tmp_path / "source"
    (folder / "pkg").mkdir(parents=True)
    (folder / "train.py").write_text("print('hello')\n")
    (folder / "pkg" / "data.bin").write_bytes(bytes(range(256)) * 100)
    return folder


def test_unpacking_restores_all_files(source: Path, tmp_path: Path) -> None:
    digest, data = code.pack(source)
    folder = code.unpack_once(digest, tmp_path / "cache", lambda asked: data)
    assert tree(folder) == tree(source) and folder.name == digest


def test_the_digest_depends_on_names_and_contents_only(source: Path) -> None:
    first, _ = code.pack(source)
    for path in source.rglob("*"):
        os.utime(path, (1, 1))
    assert code.pack(source)[0] == first
    (source / "train.py").write_text("print('other')\n")
    assert code.pack(source)[0] != first


def test_hidden_files_environments_and_runs_are_left_out(source: Path) -> None:
    for name in (
        ".git/config", ".env", "runs/r/model", "node_modules/x.js", "__pycache__/x.pyc", "env/pyvenv.cfg", "env/lib/x.py",
    ):  # fmt: skip
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text("x")
    (source / "pkg" / "runs").mkdir()
    (source / "pkg" / "runs" / "code.py").write_text("of the user's own")
    _, data = code.pack(source)
    assert names(data) == ["pkg/data.bin", "pkg/runs/code.py", "train.py"]


def test_files_that_git_ignores_are_left_out(source: Path) -> None:
    (source / ".gitignore").write_text("*.bin\n")
    subprocess.run(["git", "init", "-q"], cwd=source, check=True)
    _, data = code.pack(source)
    assert names(data) == [".gitignore", "train.py"]


def test_gitignore_also_holds_without_a_repository(source: Path) -> None:
    (source / "pkg/.gitignore").write_text("*.yaml\n")
    assert names(code.pack(source)[1]) == ["pkg/data.bin", "train.py"]
    for name in ("pkg/secret é.yaml", ":plain.yaml"):
        (source / name).touch()
    assert names(code.pack(source)[1]) == [":plain.yaml", "pkg/data.bin", "train.py"]


def test_a_repository_inside_of_the_folder_decides_which_of_its_files_are_ignored(source: Path) -> None:
    subprocess.run(["git", "init", "-q"], cwd=source / "pkg", check=True)
    (source / "pkg/.git/info").mkdir(exist_ok=True)
    (source / "pkg/.git/info/exclude").write_text("secret.yaml\n")
    for name in ("pkg/secret.yaml", "secret.yaml"):
        (source / name).touch()
    assert names(code.pack(source)[1]) == ["pkg/data.bin", "secret.yaml", "train.py"]


@pytest.mark.parametrize("marker", ["../.git", "pkg/.gitignore"])
def test_nothing_is_sent_if_git_cannot_tell_what_it_ignores(
    marker: str, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/missing")
        assert names(code.pack(source)[1]) == ["pkg/data.bin", "train.py"]
        (source / marker).touch()
        with pytest.raises(UserError, match="install git"):
            code.pack(source)
    subprocess.run(["git", "init", "-q"], cwd=source, check=True)
    (source / ".git/config").write_text("[damaged")
    with pytest.raises(UserError, match="git reports .*bad config"):
        code.pack(source)


@pytest.mark.parametrize("git", [[], ["init"], ["init", "add ."]], ids=["no git", "untracked", "tracked"])
def test_folders_and_secrets_of_plesio_are_never_packed(git: list[str], source: Path, typed_in: Callable[..., Any]) -> None:
    own = ("out/r/run.json", "out/r/run.lock", "out/r/logs/a.log", "p/lock", "p/journal.db", "s/api-key", "s/logs/a.log")
    users = ["conf/run.json", "conf/lock", "pkg/token", "pkg/store", "pkg/data.md5", "joined-tables/a.py"]
    for name in (*own, "out/joined-a/logs/a.log", "out/joined-a/code/a.py", *users):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text("a" * 32 if name.endswith("md5") else "x")
        (source / name).chmod(0o644)
    for name in ("out/page-key", "out/r/follow-token", "pkg/any-name", "copied-token"):
        token_file.read_or_create(source / name)
    (source / "copied-token").chmod(0o644)
    token_file.write(source / "store", "postgresql://user:password@host/database")
    typed_in(source, "cert", "certs", "--host", "a")
    public = [f"certs/{path.name}" for path in (source / "certs").iterdir() if b"PRIVATE" not in path.read_bytes()]
    for words in git:
        subprocess.run(["git", *words.split()], cwd=source, check=True, capture_output=True)
    (source / "runs/worker").mkdir(parents=True)
    (source / "runs/worker/a.log").touch()
    assert names(code.pack(source)[1]) == sorted([*users, *public, "pkg/data.bin", "train.py"])


def test_the_pools_token_and_private_keys_are_left_out_under_any_name(source: Path, typed_in: Callable[..., Any]) -> None:
    token, said = "a token of my own making", list[str]()
    typed_in(source.parent, "cert", "certs", "--host", "a")
    key = (source.parent / "certs/a-key.pem").read_text()
    secrets = {"pool.txt": token + "\n", "tls.key": "Bag Attributes\n" + key, "pkg/identity": key}
    certificate, (begin, *lines) = (source.parent / "certs/a.pem").read_text(), key.splitlines(keepends=True)
    secrets |= {
        "deploy_key": "Bag Attributes\n" + key, "id_prod": "# production\n" + key.replace("\n", "\r\n"),
        "bundle.pem": key + certificate * 100, "chain": certificate * 100 + key, "account.json": json.dumps({"key": key}),
        "values.yaml": "key: |\n" + textwrap.indent(key, "    "),
        "literal.py": "".join(f"    {line.encode()!r}\n" for line in (begin, *lines)),
        "write.sh": "".join(f'echo "{line.strip()}" >> key.pem\n' for line in (begin, *lines)),
        "php.json": json.dumps({"key": begin + "MC4/" * 16}).replace("/", "\\/"),
        "plus.xml": begin + "MC4&#43;" * 16,
        "utf16": key.encode("utf-16-le").decode(), "key.xml": key.replace("\n", "&#13;\n"),
        "old": "".join([begin, "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n", *lines]),
    }  # fmt: skip
    secrets["deep.yaml"] = textwrap.indent(secrets["old"], " " * 90)
    secrets |= {"deeper.yaml": textwrap.indent(key, " " * 300), "tabs.txt": textwrap.indent(key, "\t" * 300)}
    mentions = f'BEGIN = "{begin.strip()}"\nEND = "{lines[-1].strip()}"\nDIGEST = "{"a" * 64}"\n'
    for name, text in (secrets | {"keys.py": mentions, "empty.py": ""}).items():
        (source / name).write_text(text)
    assert names(code.pack(source, token, said.append)[1]) == ["empty.py", "keys.py", "pkg/data.bin", "train.py"]
    assert sorted(line.split()[0] for line in said) == sorted(secrets)


def test_a_folder_that_is_too_large_is_refused(source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(code, "MAX_BYTES", 1000)
    with pytest.raises(UserError, match="data.bin"):
        code.pack(source)


def test_code_is_fetched_only_once(source: Path, tmp_path: Path) -> None:
    digest, data = code.pack(source)
    asked: list[str] = []

    def fetch(digest: str) -> bytes:
        asked.append(digest)
        return data

    for _ in range(3):
        code.unpack_once(digest, tmp_path / "cache", fetch)
    assert asked == [digest] and os.listdir(tmp_path / "cache") == [digest]


def test_damaged_code_is_not_unpacked(source: Path, tmp_path: Path) -> None:
    digest, data = code.pack(source)
    with pytest.raises(WireError, match="digest"):
        code.unpack_once(digest, tmp_path / "cache", lambda _: data[:-1] + b"x")
    assert os.listdir(tmp_path / "cache") == []


@pytest.mark.parametrize("digest", ["", "..", "../x", "A" * 64, "0" * 63])
def test_only_a_digest_is_accepted_as_a_name(digest: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="not a digest"):
        code.unpack_once(digest, tmp_path / "cache", lambda _: b"")


def member(name: str, kind: bytes = tarfile.REGTYPE, target: str = "") -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        info = tarfile.TarInfo(name)
        info.type, info.linkname, info.size = kind, target, 4 if kind == tarfile.REGTYPE else 0
        archive.addfile(info, io.BytesIO(b"evil"))
    return buffer.getvalue()


@pytest.mark.parametrize(
    "data",
    [
        member("/etc/evil"), member("../evil"), member("a/../../evil"), member("link", tarfile.SYMTYPE, "/etc"),
        member("hard", tarfile.LNKTYPE, "/etc/passwd"), member("device", tarfile.CHRTYPE), member("pipe", tarfile.FIFOTYPE),
        b"not an archive" * 100,
    ],
)  # fmt: skip
def test_unpacking_writes_nothing_outside_of_the_folder(data: bytes, tmp_path: Path) -> None:
    inside = tmp_path / "a" / "b"
    inside.mkdir(parents=True)
    with pytest.raises(UserError):
        code.unpack(data, inside)
    assert tree(tmp_path) == {}


def test_code_that_is_too_large_is_not_unpacked(source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _, data = code.pack(source)
    monkeypatch.setattr(code, "MAX_BYTES", 1000)
    with pytest.raises(UserError, match="more than 0 MiB or"):
        code.unpack(data, tmp_path)


@pytest.mark.parametrize("in_git", [False, True])
def test_each_symbolic_link_that_is_left_out_is_named(source: Path, in_git: bool) -> None:
    if in_git:
        subprocess.run(["git", "init", "-q", str(source)], check=True, timeout=60)
    (source / "data").symlink_to(source / "pkg")
    (source / "main.py").symlink_to("train.py")
    said: list[str] = []
    assert not {"data", "main.py"} & set(names(code.pack(source, say=said.append)[1]))
    assert said == [f"{name} is not sent to the pool, because it is a symbolic link" for name in ("data", "main.py")]


def test_no_file_is_sent_through_a_link_that_has_replaced_a_tracked_folder(source: Path) -> None:
    for words in (["init", "-q"], ["add", "pkg"]):
        subprocess.run(["git", *words], cwd=source, check=True, timeout=60)
    (source / "pkg").symlink_to((source / "pkg").rename(source.with_name(f"{source.name}-private")))
    assert not [name for name in names(code.pack(source)[1]) if name.startswith("pkg")]


def test_a_file_with_a_long_name_arrives(source: Path, tmp_path: Path) -> None:
    (source / (name := "ü" * 101)).write_text("x")
    code.unpack(code.pack(source)[1], tmp_path / "unpacked")
    assert (tmp_path / "unpacked" / name).read_text() == "x"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_secrets_that_a_windows_editor_has_saved_are_left_out(source: Path, encoding: str) -> None:
    (source / "a.txt").write_text(f"{(token := 'a1' * 16)}\r\n", encoding)
    lines = "BEGIN RSA PRIVATE KEY" + "-" * 5, "Proc-Type: 4,ENCRYPTED", "DEK-Info: AES-128-CBC," + "0F" * 16
    (source / "b.xml").write_text("".join(f"<l>{line}</l>" for line in lines), encoding)
    assert not {"a.txt", "b.xml"} & set(names(code.pack(source, token)[1]))
