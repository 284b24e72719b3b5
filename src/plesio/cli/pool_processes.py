"""`plesio up` and `plesio worker`: run the host of a pool, or a worker node, in the foreground."""

from __future__ import annotations

import importlib
import os
import re
import secrets
import socket
import sys
from pathlib import Path
from typing import Literal

from plesio import extras, permissions, registry
from plesio.cli.listeners import open_listener, url_of_listener
from plesio.cli.options import read_address, read_amounts, writing_to
from plesio.cli.output import print_json, say
from plesio.cli.placers import PlacerOptions
from plesio.cli.watching import page
from plesio.errors import UserError
from plesio.journal.urls import check_url, check_verified, url_of
from plesio.pool.address import (
    HostSettings,
    RunningPool,
    announce,
    bind_socket,
    check_disk,
    end_former_slots,
    folder_lock,
    reachable_host,
    start_ticks,
    usable_cores,
    wait_for_embedded,
    withdraw,
)
from plesio.pool.host import PoolHost
from plesio.pool.standby import derived, join_command, prepare, wait_for_database
from plesio.pool.worker import context, data_files, open_files
from plesio.pool.worker.modules import use_current_folder
from plesio.pool.worker.node import NodeSettings, WorkerNode
from plesio.wire import token_file as tokens
from plesio.wire.tls import load

HTTP_TOKEN = "http-token"  # name of the file, in the pool's folder, with the token of the HTTP interface


def serve(
    listen: str | None,
    folder: Path,
    workers: int | None,
    token_file: Path | None,
    tls: str | None,
    sync: Literal["normal", "full"],
    store: str | None,
    standby: bool,
    memory_mb: int,
    tags: list[str] | None,
    order: str,
    placement: str,
    http: str | None,
    as_json: bool,
    placing: PlacerOptions,
    page_listener: socket.socket | None,
) -> None:
    """Run a pool until Ctrl-C or SIGTERM. Raises UserError if an option is wrong or a pool already runs in the folder."""
    registry.ORDERS.check(order)
    registry.PLACEMENTS.check(placement)
    address = None if listen is None else read_address(listen, "--listen")
    amounts = tuple(sorted(read_amounts(tags, "--tag").items()))
    http_address = None if http is None else _read_http(http)
    files = load(tls, serves=True).text if tls else ""
    placer = placing.placer(address, bool(tls))
    slots = (0 if placing.ray else usable_cores()) if workers is None else workers
    given_folder, folder = folder, folder.absolute()
    token_path = (token_file or folder / "token").absolute()
    url = _read_store(store, standby, folder)
    if tls and url:
        check_verified(url)
    if url_of(folder):  # at the first start, a database that does not answer is probably a typing error
        wait_for_database(url, say)
    with writing_to(given_folder, "choose another --dir"):
        permissions.make_folder(folder)
        with folder_lock(folder):
            _check_free(folder, given_folder)
            end_former_slots(folder)
            check_disk(folder)
            _remember_tls(folder / "used-tls", bool(tls))
            if url:
                prepare(folder, url, token_path, standby, say)
            token = tokens.read_or_create(token_path)
            if url and http_address is not None:  # HTTP clients need the same token for all hosts of the pool
                tokens.write(folder / HTTP_TOKEN, derived(token, HTTP_TOKEN))
            http_token = "" if http_address is None else tokens.read_or_create(folder / HTTP_TOKEN)
            web = None if http_address is None else open_listener(http_address, "--http")
            listener = open_listener(address, public=placer is not None)
            host, port = listener.getsockname()[:2]
            record = RunningPool(
                host=reachable_host(host), port=port, pid=os.getpid(), started=start_ticks(os.getpid()), embedded=False,
                token_file=str(token_path), tls=files, listens=host, shared=bool(url), folder=str(folder.absolute()),
            )  # fmt: skip
            local = None if url else bind_socket(folder)
            announce(folder, record)
    settings = HostSettings(
        folder=str(folder), token=token, listener=listener.detach(), slots=slots,
        local=-1 if local is None else local.detach(), sync=sync, tls=files, tags=amounts,
        memory_bytes=memory_mb << 20, order=order, placement=placement, runs=True, http_token=http_token,
        http=-1 if web is None else web.fileno(), standby=standby,
    )  # fmt: skip
    plural = "s" * (slots != 1)
    say(
        f"pool in {given_folder} listens on {host}:{port}, with {slots} slot{plural}; logs in {given_folder / 'logs'}; "
        "Ctrl-C ends it"
    )
    say(_invitation(host, port, token_path, bool(files), standby))
    if url:
        say("give workers and clients all hosts, as HOST:PORT,HOST:PORT; otherwise they cannot switch to a standby")
    address_record = {"host": host, "port": port, "token_file": str(token_path), "pid": os.getpid()}
    if web is not None:
        address_record |= {"http": url_of_listener(web, bool(files)), "http_token_file": str(folder / HTTP_TOKEN)}
        say(f"HTTP interface at {address_record['http']}; its token is in {given_folder / HTTP_TOKEN}")
        web.detach()
    home = page.home_of("pool", folder)
    shown = {"pools": (str(given_folder),), "models": (str(folder.parent),), "home": home}
    with page.beside(page_listener, given_folder, files, **shown) as link:
        if as_json:
            print_json(address_record | ({"web": link} if link else {}))
        try:
            PoolHost(settings, say, None if placer is None else placing.process(placer, settings, host, port)).run()
        finally:
            withdraw(folder)
    ended = "this host has ended; a standby, if any, leads the pool" if url else "the pool has ended"
    say(f"{ended}; its waiting tasks are kept; start it again with the same command")


def _remember_tls(marker: Path, with_tls: bool) -> None:
    """Warn if a pool that has used TLS starts without it."""
    if with_tls:
        marker.touch(0o600)
    elif marker.exists():
        say(f"warning: this pool has used --tls before, but now it does not encrypt; add --tls, or delete {marker}")


def _read_store(store: str | None, standby: bool, folder: Path) -> str:
    """Return the URL of the pool's database, or ''. A folder remembers its URL. Raises UserError for wrong options."""
    os.environ.pop("PLESIO_STORE", None)  # tasks must not inherit the password
    if url := store or url_of(folder):
        check_url(url)
    elif standby:
        raise UserError("--standby needs the leader's journal; start both with --store postgresql://USER@HOST/DATABASE")
    return url


def _check_free(folder: Path, given_folder: Path) -> None:
    """Raise UserError if a pool already runs in the folder. `given_folder`: the folder as the user wrote it."""
    if (pool := wait_for_embedded(folder)) is not None:
        advice = f"end it with `kill {pool.pid}`"
        if pool.embedded:
            advice = "a program has started it with plesio.connect(); end that program and run `plesio up` before it"
        raise UserError(
            f"a pool already runs in {given_folder} (process {pool.pid}, {pool.host}:{pool.port}); {advice}, or choose "
            "another --dir"
        )


def _read_http(text: str) -> tuple[str, int]:
    """Return (host, port) from [HOST:]PORT. Raises UserError for other text, or if fastapi or uvicorn is missing."""
    extras.require("--http", "http", "fastapi", "uvicorn")
    return read_address(text if ":" in text else f"127.0.0.1:{text}", "--http")


def _invitation(host: str, port: int, token_path: Path, with_tls: bool, standby: bool) -> str:
    if host in ("127.0.0.1", "::1"):
        return f"only this machine can reach {host}; to let others join, use --listen 0.0.0.0:{port}"
    name = socket.gethostname() if host in ("0.0.0.0", "::") else host  # noqa: S104  it is compared, not bound
    copy = f"first copy {token_path} to them as the file `token`"
    if standby:  # the leader's address is not known yet; see `track_leader`
        return f"once this host has found the leader, it prints the command with which workers join; {copy}"
    return f"other machines join with: {join_command(f'{name}:{port}', with_tls)}   ({copy})"


def join(
    address: str,
    token_file: Path,
    slots: int | None,
    tags: list[str] | None,
    name: str | None,
    memory_mb: int,
    tls: str | None,
    modules: list[str],
    runs: Path,
) -> None:
    """Run a worker node until Ctrl-C or SIGTERM. Raises UserError if an option is wrong or the pool refuses the node."""
    host, port = read_address(address, "--join")
    amounts = read_amounts(tags, "--tag")
    name = name or re.sub(r"[^A-Za-z0-9-]", "-", socket.gethostname()) + "-" + secrets.token_hex(2)
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,60}", name) or name == "here":
        raise UserError(
            f"--name {name!r} is not allowed; use up to 61 ASCII letters, digits, '.', '_' or '-', and begin with a letter "
            "or a digit. The name 'here' is reserved"
        )
    token, files = tokens.read(token_file), load(tls) if tls else None
    use_current_folder()
    data_files.record()
    context.mark_as_worker(token)
    for module in modules:
        _import(module)
    folder = runs / f"joined-{name}" / "logs"
    with writing_to(folder, "choose another folder with --runs"):
        permissions.make_folder(folder.parent)
    settings = NodeSettings(
        host=host, port=port, token=token, name=name, slots=slots or usable_cores(), folder=str(folder.absolute()),
        tags=tuple(sorted(amounts.items())), memory_bytes=memory_mb << 20, token_file=str(token_file.absolute()),
    )  # fmt: skip
    say(f"worker {name} starts; logs in {folder}; Ctrl-C makes it leave the pool")
    WorkerNode(settings, files, say=say).run()
    say("the worker has left the pool")


def _import(module: str) -> None:
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # else `torch.cuda.is_available()` spoils CUDA for all forks
    try:
        importlib.import_module(module)
        open_files.before_forks()
    except (Exception, SystemExit) as error:  # an import can raise anything
        advice = "install it on this machine, or start the worker in the module's folder"
        advice = advice if isinstance(error, ImportError) else "correct the module, and start the worker again"
        raise UserError(
            f"--import {module}: the import failed with {type(error).__name__}: {error}; {advice}"
        ) from error
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized():
        raise UserError(f"--import {module}: the import starts CUDA, which then fails in all slots; leave out this option")
