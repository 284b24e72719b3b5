"""`plesio follow`: keep a folder of checkpoints of a run, for programs that know nothing of plesio."""

from __future__ import annotations

import contextlib
import re
import shutil
import time
from pathlib import Path
from typing import Annotated

import typer

from plesio import permissions
from plesio.cli.options import Tls, writing_to
from plesio.cli.output import print_json, say
from plesio.errors import PlesioError, UserError

LATEST = "latest"
CHECKPOINT = re.compile(r"(\d{6,})-version--?\d+")  # the first number counts the checkpoints, because versions can repeat
FILES = re.compile(r"model(-\d+)?\.safetensors|(generation_)?config(-\d+)?\.json")


def follow(
    run: Annotated[str, typer.Argument(help="HOST:PORT or folder of a run.")],
    out: Annotated[Path, typer.Option(help="Folder for the checkpoints. OUT/latest is always a complete one.")],
    token_file: Annotated[
        Path | None, typer.Option(help="A copy of RUN/follow-token. Needed with HOST:PORT.")
    ] = None,
    tls: Tls = None,
    committed: Annotated[bool, typer.Option("--committed", help="Only versions that are on the run's disk.")] = False,
    keep: Annotated[int, typer.Option(help="How many checkpoints to keep.", min=2)] = 3,
    every: Annotated[float, typer.Option(help="Least seconds between two checkpoints.", min=0)] = 5.0,
    once: Annotated[bool, typer.Option("--once", help="Write one checkpoint and exit.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per checkpoint.")] = False,
) -> None:
    """Keep checkpoints of a run's newest weights in a folder, until the run is finished or Ctrl-C.

    `from_pretrained(OUT)` reads the newest one, if the run trains a model of the library transformers.
    Example: plesio follow trainer:7700 --token-file follow-token --out checkpoints
    """
    from plesio.training.followers import follower, shared
    from plesio.training.followers.downloader import REPLACED

    advice = "free some space, or choose another --out"
    with writing_to(out, advice):
        permissions.make_folder(out)
        for path in out.iterdir():
            if (path.name == LATEST or FILES.fullmatch(path.name)) and not path.is_symlink():
                raise UserError(f"{path} exists, and `plesio follow` would replace it; choose another --out")
        if (lock := shared.try_lock(out / ".lock")) is None:
            raise UserError(f"another `plesio follow` writes to {out}; stop it, or choose another --out")
    with lock, follower.follow(run, token_file=token_file, tls=tls, committed=committed, timeout_s=None) as weights:
        for version in weights:
            with writing_to(out, advice):
                folder = write_checkpoint(out, version, weights.files(), keep)
            say(f"version {version} is in {folder}")
            if as_json:
                print_json({"version": version, "lineage": weights.lineage, "folder": str(folder)})
            if once:
                return
            time.sleep(0.0 if weights.finished else every)
        if weights.trouble and not weights.trouble.endswith(REPLACED):
            raise PlesioError(f"{out / LATEST} is version {weights.version}, and not the run's result")
        say(f"the run is finished; its result is in {out / LATEST}")


def write_checkpoint(out: Path, version: int, files: dict[str, bytes], keep: int) -> Path:
    """Write a new folder, point the link LATEST at it, and delete old folders. Return the new folder."""
    from plesio.training.synchronizer import snapshots

    older = sorted((int(found[1]), path) for path in out.iterdir() if (found := CHECKPOINT.fullmatch(path.name)))
    folder = out / f"{older[-1][0] + 1 if older else 1:06}-version-{version}"
    unfinished, link = out / ".unfinished", out / ".link"
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir()
    names = list(filter(FILES.fullmatch, files))  # a learner chooses the names, so one could be a path
    for name in names:
        snapshots.write(unfinished, name, files[name])
        with contextlib.suppress(FileExistsError):
            (out / name).symlink_to(Path(LATEST, name))
    unfinished.rename(folder)
    link.unlink(missing_ok=True)
    link.symlink_to(folder.name)
    link.replace(out / LATEST)
    for _, path in older[: 1 - keep]:
        shutil.rmtree(path.rename(unfinished))
    return folder
