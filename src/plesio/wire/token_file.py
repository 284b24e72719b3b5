"""The secret token of a run or a pool, in a file that only its owner can read.

A token never appears in arguments, logs or the journal.
"""

from __future__ import annotations

import contextlib
import fnmatch
import os
import re
import secrets
import stat
import sys
from pathlib import Path

from plesio import permissions
from plesio.errors import UserError

MIN_CHARACTERS = 16
GITIGNORE = (
    "# plesio's secrets\n/token\n/*-token\n!/*-token/\n/*-key.pem\n/page-key\n/api-key\n/store\n!/store/\n/journal.db*\n"
)


def read_or_create(path: Path) -> str:
    """Return the token in this file. Create the file with a new token if it does not exist. Raises UserError."""
    permissions.check(path)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return read(path)
    except OSError as error:
        raise UserError(f"cannot write the token file {path}: {error.strerror}; choose another --token-file") from error
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write((token := secrets.token_hex(16)) + "\n")
    except OSError as error:
        path.unlink()  # an empty file would make the next start fail, too
        raise UserError(f"cannot write the token file {path}: {error.strerror}; free some space on its disk") from error
    hide_from_git(path)
    return token


def write(path: Path, token: str) -> None:
    """Write a token to this file, and replace the old file if there is one. Raises OSError."""
    temporary = path.with_name(f"{path.name}.{os.getpid()}")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w") as file:
        file.write(token + "\n")
    temporary.replace(path)
    hide_from_git(path)


def hide_from_git(path: Path) -> None:
    """In a repository, give a secret's folder a .gitignore. If it has one that does not list the secret, tell the user."""
    rules = path.with_name(".gitignore")
    with contextlib.suppress(OSError):
        if not any((folder / ".git").exists() for folder in path.resolve().parents):
            return
        with contextlib.suppress(FileExistsError), rules.open("xb") as file:
            file.write(os.fsencode(GITIGNORE + "/" + re.sub(r"[^\w.-]", "?", path.name) + "\n"))
        lines = rules.read_text(errors="replace").splitlines() if rules.is_file() else []
        if not any(fnmatch.fnmatchcase(path.name, line.strip().removeprefix("/")) for line in lines):
            print(f"plesio: {path} is secret, but `git add` may add it; list it in {rules}", file=sys.stderr)


def read_again(path: str, refused: str) -> tuple[str, str]:
    """Return the token for the next attempt after a server has refused one, and advice for the user.

    `path`: the file from which the refused token came; '': there is no such file.
    """
    if not path:
        return refused, "if the token has changed, restart this program"
    try:
        return read(Path(path)), f"if the token has changed, copy the new one to {path}"
    except UserError as error:
        return refused, str(error)


def read(path: Path) -> str:
    """Return the token in this file. Raises UserError, whose message never contains the token."""
    try:
        token = permissions.read(path).decode().strip()
        others = stat.S_IMODE(path.stat().st_mode) & 0o077
    except (OSError, UnicodeDecodeError) as error:
        if isinstance(error, FileNotFoundError) and re.fullmatch(r"[\w-]{32,}\s*", str(path)):
            raise UserError("the token file does not exist, and its name looks like a token; give the file's path") from None
        raise UserError(f"cannot read token file {path}: {error}; copy it from the coordinator's machine") from error
    if others:
        raise UserError(f"other users of this machine may read the token file {path}; run `chmod 600 {path}`")
    if len(token) < MIN_CHARACTERS or not token.isascii() or not token.isprintable():
        raise UserError(
            f"the token file {path} must contain one line of {MIN_CHARACTERS} or more printable ASCII characters; "
            "copy it from the coordinator's machine, or delete it there to get a new one"
        )
    return token
