"""Token files are created once and readable only by their owner; errors never contain the token."""

from __future__ import annotations

import stat
import subprocess
import sys
from pathlib import Path

import pytest

from plesio.errors import UserError
from plesio.wire import token_file as tokens


def test_a_missing_file_is_created_for_its_owner_only_and_then_read(tmp_path: Path) -> None:
    path = tmp_path / "token"
    made = tokens.read_or_create(path)
    assert len(made) == 32 and tokens.read_or_create(path) == tokens.read(path) == made
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("content", "mode", "hint"),
    [
        (b"0123456789abcdef0123456789abcdef\n", 0o644, "chmod 600"),
        (b"short\n", 0o600, "16 or more"),
        ("0123456789abcdef\u00e9".encode(), 0o600, "printable"),
        (b"\xff\xfe0123456789abcdef", 0o600, "cannot read"),
    ],
)
def test_the_error_names_an_unusable_file_and_what_to_do(content: bytes, mode: int, hint: str, tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_bytes(content)
    path.chmod(mode)
    with pytest.raises(UserError, match=hint) as caught:
        tokens.read(path)
    assert "0123456789" not in str(caught.value)


def test_a_missing_file_is_an_error_for_a_reader(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="copy it"):
        tokens.read(tmp_path / "none")
    with pytest.raises(UserError, match="choose another"):
        tokens.read_or_create(tmp_path / "no" / "folder")


def test_git_adds_no_new_token_and_the_users_rules_stay(tmp_path: Path) -> None:
    for folder in ("pool", "keys", "own"):
        (tmp_path / folder).mkdir()
    subprocess.run(["git", "init", "-q", tmp_path], check=True, timeout=60)
    (tmp_path / "own/.gitignore").write_text("mine\n")
    for name in ("pool/token", "pool/http-token", "keys/my [key]", "own/mine"):
        tokens.read_or_create(tmp_path / name)
    tokens.write(tmp_path / "pool/store", "postgresql://me:password@host")
    (tmp_path / "pool/report.html").touch()
    added = subprocess.run(["git", "-C", tmp_path, "ls-files", "-o", "--exclude-standard"], capture_output=True, timeout=60)
    assert added.stdout.decode().split() == ["keys/.gitignore", "own/.gitignore", "pool/.gitignore", "pool/report.html"]
    assert (tmp_path / "own/.gitignore").read_text() == "mine\n"


def test_a_token_that_git_may_add_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / ".gitignore").write_text("*.secret\n")
    tokens.read_or_create(tmp_path / "a.secret")
    assert not capsys.readouterr().err
    tokens.read_or_create(tmp_path / "token")
    assert "token is secret, but `git add` may add it" in capsys.readouterr().err


def test_git_adds_certificates_without_their_keys(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "-q", tmp_path], check=True, timeout=60)
    subprocess.run([sys.executable, "-m", "plesio", "cert", tmp_path, "--host", "a"], check=True, timeout=120)
    (tmp_path / "next-token").mkdir()
    (tmp_path / "next-token/config").touch()
    added = subprocess.run(["git", "-C", tmp_path, "ls-files", "-o", "--exclude-standard"], capture_output=True, timeout=60)
    assert added.stdout.decode().split() == [".gitignore", "a.pem", "ca.pem", "next-token/config", "node.pem"]
