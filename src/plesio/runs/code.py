"""Pack the working directory of a run's script into one file, which the learners' machines unpack.

Files that git ignores are left out. Outside of a repository, so are hidden files, virtual environments and the folder
`runs`. plesio's own folders, tokens and private keys in PEM format are left out everywhere, even if git tracks them.
Each machine unpacks the code once for each run. It refuses an archive with a link, or with a file outside the folder.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from codecs import BOM_UTF8, BOM_UTF16
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path, PurePosixPath

from plesio import permissions
from plesio.errors import UserError, WireError
from plesio.processes import variables

MAX_BYTES = 64 << 20
MAX_FILES = 20_000
LEFT_OUT = ("__pycache__", "node_modules")
DIGEST = re.compile(r"[0-9a-f]{64}")
# A folder that has a key of this table, and one of the key's values, belongs to a run, a pool or a served model.
OWN_FOLDERS = {
    "run.json": ("run.lock", "events.jsonl", "journal.db"), "lock": ("journal.db", "store", "token"),
    "api-key": ("logs", "serving.json"),
}  # fmt: skip
SECRET_NAME = re.compile(r"(.*-)?token|page-key|api-key|store")  # `store` has the URL of a database, with its password
TOKEN_BYTES = 1 << 14  # no token is longer
# The first line of a key in PEM format, and the beginning of its content. The key may be indented, in a string, or in XML.
PRIVATE_KEY = re.compile(
    rb"PRIVATE KEY-----(?:\\[rn]|b['\"]|&#\w{1,4};|<br ?/?>|\W){1,200}"
    rb"(?:Proc-Type:|(?:(?:\\?[A-Za-z0-9+/]|&#\w{2,4};)(?:\r?\n)?){40})"
    rb"|PRIVATE KEY-----[\s\S]{1,200}?(?:(?:M|b3Bl)[A-Za-z0-9+/]{60}|DEK-Info: [\w-]+,\w{16})"  # after code or markup
)


def pack(folder: Path, token: str = "", say: Callable[[str], None] = lambda words: None) -> tuple[str, bytes]:
    """Return (digest, packed folder). The digest depends only on names, modes and contents of the files.

    `token`: the pool's token, whose file is left out under any name. `say`: gets a line for each secret or link left out,
    and a warning if the code reads one of this process's environment variables.
    """
    buffer, total, read = io.BytesIO(), 0, set[str]()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for count, path in enumerate(_find_code(folder, token, say), 1):
            total += path.stat().st_size
            if total > MAX_BYTES or count > MAX_FILES:
                raise UserError(
                    f"{folder} cannot be sent to the pool: it has more than {MAX_BYTES >> 20} MiB or {MAX_FILES} files (the "
                    f"limit was reached at {path.relative_to(folder)}); start the run in the folder of its code, and keep "
                    "data elsewhere or list it in .gitignore"
                )
            content = permissions.read(path)  # the workers could no longer tell that another user has planted it
            info = tarfile.TarInfo(path.relative_to(folder).as_posix())
            info.size, info.mode = len(content), 0o755 if os.access(path, os.X_OK) else 0o644
            archive.addfile(info, io.BytesIO(content))
            read |= variables.read_by([content] if path.suffix in (".py", ".yaml") else [])
    if names := ", ".join(sorted(read & os.environ.keys())):
        advice = "pass such values as arguments, or set them for the workers"
        say(f"warning: the code reads {names}, but learners on a pool do not get this command's environment; {advice}")
    data = buffer.getvalue()
    return hashlib.sha256(data).hexdigest(), data


def _find_code(folder: Path, token: str, say: Callable[[str], None]) -> Iterator[Path]:
    """Yield the files to send, sorted. Skip ignored files, links, secrets, and the folders of runs, pools and servers."""

    @functools.cache
    def is_skipped(inner: Path) -> bool:  # git still lists the tracked files of a folder that a link has replaced
        return inner != folder and (is_skipped(inner.parent) or inner.is_symlink() or _is_own_folder(inner))

    for path in sorted(_find_files(folder)):
        if is_skipped(path.parent):
            continue
        if path.is_symlink():
            say(f"{path.relative_to(folder)} is not sent to the pool, because it is a symbolic link")
        elif path.is_file() and _is_secret(path, token):
            say(f"{path.relative_to(folder)} is not sent to the pool, because it looks like a token or a key")
        elif path.is_file():
            yield path


def _is_own_folder(folder: Path) -> bool:
    if folder.name.startswith("joined-") and (folder / "logs").is_dir():  # of `plesio worker` or `plesio join`
        return True
    return any((folder / name).is_file() and (folder / x).exists() for name, others in OWN_FOLDERS.items() for x in others)


def _is_secret(path: Path, token: str) -> bool:
    """Return whether the file is a token or a journal, or has a private key. `--token-file` can give a token any name."""
    status = path.stat()
    is_private = not status.st_mode & 0o077
    if is_private and path.name.startswith("journal.db"):
        return True
    content = path.read_bytes().strip() if status.st_size <= MAX_BYTES else b""  # `pack` refuses a larger file
    text = content.replace(b"\0", b"").lstrip(BOM_UTF8 + BOM_UTF16).strip()  # UTF-16 has zeros
    if token and token.encode() in (content, text):
        return True
    if b"PRIVATE KEY" in text and PRIVATE_KEY.search(re.sub(rb"[ \t]+", b" ", text)):  # at any depth of indentation
        return True
    if SECRET_NAME.fullmatch(path.name) and len(content) <= TOKEN_BYTES:
        return re.fullmatch(rb"\S{16,}", content) is not None
    return is_private and re.fullmatch(rb"[0-9a-f]{32}", content) is not None


def _find_files(folder: Path) -> Iterable[Path]:
    """Return the files that git does not ignore, but of `runs` only tracked ones. Raises UserError if git cannot tell."""
    permissions.check_way(folder / ".gitignore")  # a planted one could ignore itself, and so escape the check in `pack`
    if any((x / ".git").exists() for x in (folder, *folder.resolve().parents)):
        names = _git(folder, "ls-files", "-z", "-t", "--cached", "--others", "--exclude-standard")
        if names is not None:
            return [folder / name[2:] for name in names if not name.startswith("? runs/")]
    files = [path.relative_to(folder) for path in _walk(folder)]
    parents, ignored = {parent for path in files for parent in path.parents}, set[Path]()
    if any((folder / x / ".gitignore").exists() for x in parents):
        with tempfile.TemporaryDirectory() as empty:  # git reads .gitignore only for a repository
            _git(folder, "init", "--bare", empty)
            ignored.update(_ignored(folder, files, "--git-dir", empty, "--work-tree", "."))
    for inner in (x for x in parents if x.name and (folder / x / ".git").exists()):  # a repository has further rules
        inside = [path.relative_to(inner) for path in files if path.is_relative_to(inner)]
        ignored.update(inner / path for path in _ignored(folder / inner, inside))
    return [folder / path for path in set(files) - ignored]


def _ignored(folder: Path, files: list[Path], *options: str) -> Iterable[Path]:
    given = os.fsencode("".join(f"./{path}\0" for path in files))
    return map(Path, _git(folder, *options, "check-ignore", "--no-index", "-z", "--stdin", given=given) or ())


def _git(folder: Path, *words: str, given: bytes = b"") -> list[str] | None:
    """Return the names that git prints; None if it finds no repository. Raises UserError if git is missing or fails."""
    # In a public parent folder, another user can plant the files of a repository, whose configuration can name a command.
    safe = ("-c", "safe.bareRepository=explicit", "-c", "core.fsmonitor=false")
    try:
        done = subprocess.run(
            ["git", *safe, "-C", str(folder), *words], input=given, capture_output=True, timeout=60,
            env=os.environ | {"LC_ALL": "C"},
        )  # fmt: skip
    except (OSError, subprocess.SubprocessError) as error:
        problem = f"install git, or check that it works ({error})"
    else:
        if done.returncode == 0 or (done.returncode == 1 and "check-ignore" in words):  # 1: git ignores none of the files
            return [os.fsdecode(name) for name in done.stdout.split(b"\0") if name]
        if b"not a git repository (or any" in done.stderr:
            return None
        problem = f"mend what git reports ({' '.join(os.fsdecode(done.stderr).split())})"
    raise UserError(
        f"{folder} is not sent to the pool. git cannot tell which files it ignores, and these may hold secrets. "
        f"Either {problem}, or start the run in a folder that has only the code, without .git and .gitignore"
    )


def _walk(folder: Path) -> Iterator[Path]:
    for root, folders, files in os.walk(folder):
        parent = Path(root)
        folders[:] = [name for name in folders if not _is_left_out(parent / name) and parent / name != folder / "runs"]
        yield from (parent / name for name in folders if (parent / name).is_symlink())
        yield from (parent / name for name in files if not name.startswith(".") and not name.endswith(".pyc"))


def _is_left_out(folder: Path) -> bool:
    return folder.name.startswith(".") or folder.name in LEFT_OUT or (folder / "pyvenv.cfg").exists()


def unpack_once(digest: str, cache: Path, fetch: Callable[[str], bytes]) -> Path:
    """Return the folder in `cache` with the code that has this digest. Fetch and unpack the code if it is missing.

    Raises WireError if the fetched code is damaged, and UserError if it is not the code of a run.
    """
    check_digest(digest)
    target = cache / digest
    if target.is_dir():
        return target
    cache.mkdir(parents=True, exist_ok=True, mode=0o700)
    data = fetch(digest)
    if hashlib.sha256(data).hexdigest() != digest:
        raise WireError(
            f"the run's code was damaged on its way: it does not have the digest {digest[:12]}; start the run again"
        )
    temporary = Path(tempfile.mkdtemp(dir=cache, prefix="unpacking-"))
    try:
        unpack(data, temporary)
        with contextlib.suppress(OSError):  # This fails if another process has just unpacked the same code.
            temporary.rename(target)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
    return target


def unpack(data: bytes, folder: Path) -> None:
    """Unpack the code into an empty folder. Raises UserError for anything that is not a plain file inside the folder."""
    try:
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
            total = 0
            for count, member in enumerate(archive, 1):
                total += member.size
                name = PurePosixPath(member.name)
                inside = bool(name.parts) and not name.is_absolute() and ".." not in name.parts
                if not member.isreg() or not inside:
                    raise UserError(
                        f"the run's code contains {member.name!r}, which is not a plain file inside its folder"
                    )
                if total > MAX_BYTES or count > MAX_FILES:
                    raise UserError(f"the run's code has more than {MAX_BYTES >> 20} MiB or {MAX_FILES} files")
                archive.extract(member, folder, filter="data")
    except tarfile.TarError as error:
        raise UserError(f"the run's code cannot be unpacked: {error}; start the run again") from error


def check_digest(digest: str) -> None:
    """Raise UserError unless `digest` has the form of a digest, so that it is safe as a file name."""
    if DIGEST.fullmatch(digest) is None:
        raise UserError(f"{digest!r} is not a digest of 64 hexadecimal characters")
