"""Keep the other users of a machine out of plesio's folders and locks.

In a public folder such as /tmp, another user can create a path before plesio creates it. The files in the
folder of a pool or a run decide which code plesio runs, so plesio refuses such a path.
"""

from __future__ import annotations

import abc
import contextlib
import functools
import os
import pwd
import re
import secrets
import stat
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import BinaryIO

from plesio.errors import UserError

VARIABLE = "PLESIO_TRUSTED_USERS"  # names or ids of users whose paths are accepted, separated by commas
UNMAPPED = 65534  # in a user namespace, all users from outside appear with this id
MAX_LINKS = 40
SHARED = stat.S_IWOTH | stat.S_ISVTX  # the mode of /tmp
_PRIVATE = re.compile(r"logs/.*\.log.*|journal/.*\.zip|.*/(journal\.db.*|events.*\.jsonl)")


def mode_of(path: Path) -> int:
    """Return the permissions for a new file of a run. Logs can contain tokens; journals and events contain incarnations."""
    return 0o600 if _PRIVATE.fullmatch(f"{path.parent.name}/{path.name}") else 0o666


def check(path: Path) -> None:
    """Raise UserError if another user has created a part of this path, or an entry of it, in a public folder."""
    with contextlib.suppress(OSError):  # the caller reports a missing path when it uses the path
        _check_parts(path)
        if path.stat().st_mode & stat.S_IWOTH:
            for entry in path.iterdir():
                with contextlib.suppress(FileNotFoundError):
                    _check_owner(entry.absolute())


def make_folder(folder: Path, mode: int = 0o777) -> None:
    """Create a folder if it is missing. Raises UserError as `check` does, and OSError."""
    check(folder)
    check_way(Path(os.path.normpath(folder)))  # the first check ends at a missing part, as in `missing/../link`
    folder.mkdir(mode, parents=True, exist_ok=True)
    check_way(folder, must_exist=True)  # another user may have been faster, and can move that path away and back
    check(folder)


def exists(path: Path) -> bool:
    """Like `Path.exists`, but raise OSError if the answer is unknown. A disk's error must not pass for a missing file."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def read(path: Path) -> bytes:
    """Return the content of a file. Raises UserError as `check` does, and OSError."""
    check_way(path, must_exist=True)
    return path.read_bytes()


def write(path: Path, content: bytes) -> None:
    """Write a file, but never through a planted link. Raises UserError as `check` does, and OSError."""
    check_way(path.parent, must_exist=True)
    try:
        path.touch(exist_ok=False)  # this follows no link
    except FileExistsError:
        if path.is_symlink() and not os.path.lexists(target := path.parent / path.readlink()) and not path.exists():
            _check_owner(path.absolute())
            write(target, b"")  # the user's own link to a file that does not exist yet
        check_way(path, must_exist=True)
    path.write_bytes(content)


def own_target(path: str) -> str | None:
    """Follow a file's links. Return None if its folder is missing, or at what another user may have planted."""
    with contextlib.suppress(OSError):
        for _ in range(MAX_LINKS):
            is_open = os.stat(os.path.dirname(path) or ".").st_mode & stat.S_IWOTH
            try:
                found = os.lstat(path)
            except FileNotFoundError:
                return path
            if is_open and found.st_uid not in (0, os.geteuid()):
                break
            if not stat.S_ISLNK(found.st_mode):
                return path
            path = os.path.join(os.path.dirname(path), os.readlink(path))
    return None


def may_replace(path: str) -> bool:
    """Return whether this is a regular file, and neither it nor its folder is read-only."""
    return os.path.isfile(path) and all(os.access(x, os.W_OK) for x in (path, os.path.dirname(path) or "."))


def create_beside(path: str) -> str:
    """Create an empty file that can replace `path`, with its permissions. Return its name, which no other user can guess."""
    folder, name = os.path.split(path)
    name = name.encode(errors="ignore")[:200].decode(errors="ignore")  # a name can have at most 255 bytes
    mode, part = 0o666, os.path.join(folder, f"{name}.{secrets.token_hex(3)}.part")
    with contextlib.suppress(OSError):
        mode = os.stat(path).st_mode & 0o777 | stat.S_IWUSR
    Path(part).touch(mode, exist_ok=False)
    return part


def check_way(path: Path, *, must_exist: bool = False) -> None:
    """Raise UserError if another user has created a part of this path in a public folder.

    With `must_exist`, a missing path raises FileNotFoundError, because another user could create it right after the check.
    """
    try:
        _check_parts(path)
    except OSError as error:  # a relative path can also be readable although a parent folder is not
        if must_exist and isinstance(error, FileNotFoundError):
            raise


def resolve(path: Path) -> Path:
    """Like `Path.resolve`, but raise UserError as `check_way` does. A link that appears meanwhile stays in the path."""
    found = _check_parts(path, must_exist=False)
    return found.resolve() if found.is_relative_to("/proc") else found


def folders_with(file: str, place: Path) -> list[Path]:
    """Return `place` if it has this file, or else its subfolders that have it. Skips what another user has planted there."""
    if _has_own(place, file):
        return [place]
    return [folder for folder in sorted(place.glob("*")) if _has_own(place, folder.name, file)]


def _has_own(path: Path, *names: str) -> bool:
    try:
        if not path.joinpath(*names).is_file():
            return False
        for name in names:
            _check_owner(path := path.absolute() / name)
    except (UserError, OSError) as error:
        if isinstance(error, UserError):
            _say_once(f"plesio: skipped another user's folder; to use it, give its path, or add its owner to {VARIABLE}")
        return False
    return True


@functools.cache
def _say_once(text: str) -> None:
    print(text, file=sys.stderr)


def import_from(folder: str) -> None:
    """Put this folder first in `sys.path`, and check all later imports.

    An import raises UserError if another user has created a part of the file's path in a folder that all users can write to.
    `_FolderGuard` lists the exceptions.
    """
    _FolderGuard("" if is_public(folder) else _refusal(Path(folder))).install()
    sys.path.insert(0, folder)


def _refusal(path: Path) -> str:
    """Return why `check_way` refuses this path, or ''."""
    try:
        check_way(path)
    except UserError as error:
        return str(error)
    return ""


def _is_of_python(path: str) -> bool:
    """Return whether a file belongs to this Python, to its packages or to plesio. The process trusts these anyway."""
    folders = f"{sys.prefix}/lib", f"{sys.base_prefix}/lib", f"{os.path.dirname(__file__)}/"
    return "/site-packages/" in path or "/dist-packages/" in path or path.startswith(folders)


def is_public(folder: str) -> bool:
    """Return whether all users can write to this folder."""
    with contextlib.suppress(OSError):
        return bool(os.stat(folder).st_mode & stat.S_IWOTH)
    return False


class ImportGuard(abc.ABC):
    """An entry of `sys.meta_path` that checks each module that Python finds in a folder."""

    def install(self) -> None:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)
        _check_each_search()
        with contextlib.suppress(ImportError):  # a Python can be built without ctypes
            _check_each_library()

    @abc.abstractmethod
    def check(self, spec: ModuleSpec, file: Path) -> None:
        """Raise UserError to refuse a module, or FileNotFoundError if its file is gone. May replace `spec.loader`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        return None  # Python's own finder searches; see `_check_each_search`

    def find_distributions(self, context: object = None) -> tuple[()]:
        """Make Python skip shared folders, such as /tmp, when it searches `sys.path` for the metadata of packages.

        Another user could put metadata there at any time, and libraries such as torch would call its entry points.
        """
        if context is not None:  # Python passes the same object to the later finders
            vars(context).setdefault("path", [x for x in sys.path if str(x).endswith("-packages") or not _is_shared(x)])
        return ()


def _is_shared(folder: str) -> bool:
    with contextlib.suppress(OSError):
        return os.stat(folder or ".").st_mode & SHARED == SHARED
    return False


@functools.cache
def _check_each_search() -> None:
    """Let Python's own finder pass each result to the guards.

    A separate finder would not do. If it found nothing, Python would search again, and could find a file that is new.
    """
    search = PathFinder.find_spec

    def find_spec(fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = search(fullname, path, target)
        try:
            for guard in sys.meta_path:
                if isinstance(guard, ImportGuard) and spec is not None and spec.origin is not None:
                    guard.check(spec, Path(spec.origin))
        except FileNotFoundError:
            return None
        return spec

    PathFinder.find_spec = staticmethod(find_spec)  # type: ignore[method-assign]


@functools.cache
def _check_each_library() -> None:
    """Let ctypes refuse a planted library. Torch searches each folder of `sys.path` for the libraries of CUDA."""
    import ctypes

    load = vars(ctypes)["_dlopen"]  # replaced, because an audit hook would slow down the whole process

    def checked(name: str | None, *options: int) -> object:
        path = os.fsdecode(name or "")
        if "/" in path and not _is_of_python(path):
            check_way(Path(path), must_exist=any(is_public(str(x)) for x in Path(path).absolute().parents))
        return load(name, *options)

    vars(ctypes)["_dlopen"] = checked


class SourceOnlyLoader(SourceFileLoader):
    """Neither reads nor writes .pyc files."""

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self.get_data(self.path), self.path)


class _FolderGuard(ImportGuard):
    """Checks the modules that are not installed, and their bytecode.

    `accepted`: the `_refusal` of the script's folder. A user who runs a colleague's script trusts that colleague's folder.
    """

    def __init__(self, accepted: str) -> None:
        self.accepted = accepted

    def check(self, spec: ModuleSpec, file: Path) -> None:
        if _is_of_python(str(file)) or (self.accepted and _refusal(file) == self.accepted):
            return
        check_way(file, must_exist=True)
        try:
            check_way(Path(spec.cached or file), must_exist=True)
        except FileNotFoundError:  # in a public folder, another user could create the bytecode right after this check
            if type(spec.loader) is SourceFileLoader and file.parent.stat().st_mode & stat.S_IWOTH:
                spec.loader = SourceOnlyLoader(spec.name, str(file))


def open_lock(path: Path) -> BinaryIO:
    """Open a lock file for its owner only, because every user who can read a file can also lock it."""
    descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
    with contextlib.suppress(OSError):  # some file systems have no permissions
        os.fchmod(descriptor, 0o600)  # the file may be a copy with other permissions
    return open(descriptor, "a+b", buffering=0)


def _check_parts(path: Path, must_exist: bool = True) -> Path:
    """Check each folder and each link on the way to a path, and return where it leads. Raises OSError if one is missing."""
    reached, parts, links = Path("/"), list(path.absolute().parts), 0
    while parts and links <= MAX_LINKS and reached != Path("/proc"):  # a link in /proc can name a pipe
        part = Path(os.path.normpath(reached / parts.pop(0)))
        try:
            _check_owner(part)
            is_link = part.is_symlink()
        except OSError:
            if must_exist:
                raise
            is_link = False
        if is_link:
            parts[:0], links = part.readlink().parts, links + 1
        else:
            reached = part
    return reached.joinpath(*parts)


def stranger(uid: int) -> str:
    """Return a user's name, or '' for root, this process's user, and the users in PLESIO_TRUSTED_USERS."""
    name = str(uid)
    with contextlib.suppress(KeyError):
        name = pwd.getpwuid(uid).pw_name
    return "" if uid in (0, os.geteuid()) or {name, str(uid)} & set(os.environ.get(VARIABLE, "").split(",")) else name


def _check_owner(path: Path) -> None:
    uid = path.lstat().st_uid
    if uid in (0, os.geteuid()) or not (parent := path.parent.stat()).st_mode & stat.S_IWOTH:
        return
    if uid == parent.st_uid != UNMAPPED or _is_mount_point(path):  # the same owner as before, or a container's volume
        return
    if (name := stranger(uid)) and uid != _owner_of_new_files(path.parent):
        raise UserError(
            f"{path} belongs to the user {name} and lies in a folder that all users can write to, so that user could make "
            f"plesio run code as you; choose another folder, or set {VARIABLE}={name} if you trust that user"
        )


def _is_mount_point(path: Path) -> bool:
    """`os.path.ismount` is not enough: it also accepts a subvolume of btrfs, and every user can create one."""
    if not os.path.ismount(path):
        return False
    if sys.platform != "linux":
        return True
    name = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % found[0][0], os.fsencode(path.resolve()))
    with contextlib.suppress(OSError):
        return any(line.split(b" ")[4] == name for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n") if line)
    return False


def _owner_of_new_files(folder: Path) -> int:
    """Return who owns the files that this process creates in a folder. NFS, SMB and WSL can give them to another user."""
    import tempfile

    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_uid
    return os.geteuid()
