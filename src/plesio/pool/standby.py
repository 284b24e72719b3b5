"""What the host of a pool does when the journal is in a database, so that another machine may lead the pool.

The host's own slots, its HTTP process and the programs that use its folder find the leader in a file of that folder.
A separate process updates this file. So they find the new leader even if this host's coordinator hangs.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from plesio import permissions
from plesio.errors import UserError
from plesio.journal import disk_probe
from plesio.journal.driver import run_until
from plesio.journal.journal import Journal
from plesio.journal.lease import POLL_S, Candidate, wait_for_store
from plesio.journal.outages import report_lease, report_outages
from plesio.journal.store import Store
from plesio.journal.urls import open_store, own_host, remember_store, store_of, url_of, warn_of_visible_password
from plesio.pool.address import LEADER, disk_problem
from plesio.wire import token_file
from plesio.wire.addresses import LeaderFile, is_loopback
from plesio.wire.tls import Tls, why_invalid

JOURNAL = "pool"  # the name of a pool's journal if its URL names none
TOKEN_NOTE, ID_NOTE = "token", "id"
STANDBYS_S = 2.0  # how often a leader asks the database for its standbys
SKEW_S = 10.0  # a host warns if its clock differs more from the clock of the database


def derived(token: str, purpose: str) -> str:
    """Return a secret that all hosts of a pool can compute, and that does not reveal the pool's token."""
    return hmac.new(token.encode(), f"plesio {purpose}".encode(), "sha256").hexdigest()[:32]


def wait_for_database(url: str, say: Callable[[str], None]) -> None:
    """Wait until the database answers, as a host must after a power cut. Raises UserError if it refuses this host."""

    async def wait() -> None:
        store = open_store(url, JOURNAL)
        await wait_for_store(store, say)
        await store.close()

    asyncio.run(wait())


def prepare(folder: Path, url: str, token_path: Path, standby: bool, say: Callable[[str], None]) -> None:
    """Check the database and the token, and record the URL in the folder. Raises UserError or StoreError."""

    async def check() -> tuple[str, int]:
        store = open_store(url, JOURNAL)
        try:
            await store.open()
            if standby or await store.get_note(TOKEN_NOTE):
                if not permissions.exists(token_path):
                    raise UserError(
                        f"the token file {token_path} is missing; copy it from the machine that started the pool. "
                        f"For a separate pool, {'omit --standby, and ' * standby}add ?journal=NAME to the URL"
                    )
                await check_token(store, token_file.read(token_path))
            return await store.risk(), (await store.head()).epoch
        finally:
            await store.close()

    seen = (leader := LeaderFile(folder / LEADER)).epoch()
    risk, epoch = asyncio.run(check())
    remember_store(folder, url, JOURNAL)
    leader.write(0, ":0")  # later, the disk may have no room for a new file
    if epoch < seen:
        say(
            f"warning: this host has seen epoch {seen} of the pool, but the database's journal "
            f"{f'ends at epoch {epoch}' if epoch else 'is empty'}. So the pool lacks later tasks and messages. If you did "
            "not intend that, end all hosts now, and check the URL or restore a backup"
        )
    if risk:
        say(f"warning: {risk}")
    warn_of_visible_password(url, say)


async def check_token(store: Store, token: str) -> bool:
    """Return whether the pool has a token yet. Raises UserError if it is another one: no peer could follow this host."""
    recorded = await store.get_note(TOKEN_NOTE)
    if recorded not in (None, derived(token, TOKEN_NOTE).encode()):
        raise UserError(
            "the pool in this database has another token; copy the token file from the machine that started the pool, "
            "and name it with --token-file. For a separate pool, add ?journal=NAME to the URL. To keep this host's "
            "token instead, as after you restored an older backup, end all hosts, and run "
            f"`DELETE FROM plesio_notes WHERE name = '{JOURNAL}' AND key = '{TOKEN_NOTE}'` (with ?journal=, use that name)"
        )
    return recorded is not None


async def record_token(journal: Journal[Any, Any], token: str) -> None:
    """As the leader, let later hosts check their tokens. Errors: see `check_token`."""
    if not await check_token(journal.store, token):
        await journal.store.put_note(journal.epoch, TOKEN_NOTE, derived(token, TOKEN_NOTE).encode())


async def id_of_journal(journal: Journal[Any, Any]) -> str:
    """As the leader, return the random id that tells this pool from others with the same token. Create it if needed."""
    if (found := await journal.store.get_note(ID_NOTE)) is None:
        found = secrets.token_hex(8).encode()
        await journal.store.put_note(journal.epoch, ID_NOTE, found)
    return found.decode()


def candidate_at(folder: Path, host: str, port: int, standby: bool, tls: Tls | None) -> Candidate:
    """Return the candidate of a host that listens at this address. Its name begins with its address."""
    host = own_host(url_of(folder)) if host in ("0.0.0.0", "::") else host

    def obstacle() -> str:
        return why_invalid(tls) or disk_probe.probe_of(folder).problem()

    return Candidate(f"{host}:{port} ({secrets.token_hex(4)})", standby, obstacle=obstacle)


def join_command(addresses: str, with_tls: bool) -> str:
    """Return the command that starts a worker for the pool at these addresses."""
    return f"plesio worker --join {addresses} --token-file token{' --tls CERT,KEY,CA' * with_tls}"


async def track_leader(
    folder: Path, token: str, own: Candidate, local: str, say: Callable[[str], None], with_tls: bool = False
) -> None:
    """Write each new leader into the folder, and tell the user. `local`: the address of this host's own coordinator."""
    store = store_of(folder)
    await wait_for_store(store, say)
    if abs(ahead_s := time.time() - await store.now_s()) > SKEW_S:
        say(
            f"warning: this machine's clock is {abs(ahead_s):.0f} s {'ahead of' if ahead_s > 0 else 'behind'} the "
            "database's clock, which the pool uses for delays and keys; synchronize the clocks"
        )
    tracking = _track(store, folder, token, own, local, say)
    reports = report_outages(folder, store, say), _report_disk(folder, say), _report_standbys(store, own, say)
    warnings = _report_obstacle(store, own, say), report_lease(store, say)
    await run_until(asyncio.Event(), tracking, *reports, *warnings, _report_hosts(store, own, with_tls, say))


async def _report_hosts(store: Store, own: Candidate, with_tls: bool, say: Callable[[str], None]) -> None:
    """Print the command for workers whenever the pool gets a new host. A missing host may return, so it stays listed."""
    known = {own.name.partition(" ")[0]}
    while True:
        await asyncio.sleep(STANDBYS_S)
        names = (await store.head()).holder, *await store.standbys()
        if new := {name.partition(" ")[0] for name in names if name} - known:
            known |= new
            say(f"the pool has {len(known)} hosts; workers join with: {join_command(','.join(sorted(known)), with_tls)}")


async def _report_standbys(store: Store, own: Candidate, say: Callable[[str], None]) -> None:
    said = addresses = ""
    while True:
        await asyncio.sleep(STANDBYS_S)
        if (await store.head()).holder != own.name:
            said = ""
            continue
        before, addresses = addresses, ", ".join(dict.fromkeys(name.partition(" ")[0] for name in await store.standbys()))
        if before and not addresses:  # after an outage of the database, a standby needs a moment to connect again
            continue
        mend = "if none runs, start `plesio up --standby` on another machine, to survive the loss of this one"
        alone = f"this pool has no standby, or its standbys get no answer from the database; {mend}"
        if said != (said := f"standbys of this pool: {addresses}" if addresses else alone):
            say(said)


async def _report_disk(folder: Path, say: Callable[[str], None]) -> None:
    problem = ""
    while True:
        if problem != (problem := await asyncio.to_thread(disk_problem, folder)):  # a hung mount blocks this call
            if not problem:
                say(f"the disk of {folder} has room again")
            elif "is read-only;" in problem:
                say(f"warning: the disk of {folder} is read-only, so large values fail; end this host if it leads")
            else:
                effect = "this host can still lead, but it loses its logs, and large values are slower; free some space"
                say(f"warning: the disk of {folder} is full; {effect}")
        await asyncio.sleep(disk_probe.EVERY_S)


async def _report_obstacle(store: Store, own: Candidate, say: Callable[[str], None]) -> None:
    said = ""
    while True:
        if warning := own.obstacle():
            leads = (await store.head()).holder == own.name
            effect = "" if warning.endswith(disk_probe.CHECK) else "accepts no new connections: "
            leading = f"leads the pool, but {effect}{warning}; or stop it, if it has a standby"
            warning = leading if leads else f"cannot take over the pool: {warning}"
        if said != (said := warning) and said:
            say(f"warning: this host {said}")
        await asyncio.sleep(STANDBYS_S)


def _is_local(name: str) -> bool:
    """Return whether the candidate with this name listens only for programs on its own machine."""
    return is_loopback(name.partition(" ")[0].rpartition(":")[0])


async def _track(store: Store, folder: Path, token: str, own: Candidate, local: str, say: Callable[[str], None]) -> None:
    epoch, holder, checked = -1, "", False
    while True:
        head = await store.head()
        checked = (checked and head.epoch == epoch) or await check_token(store, token)  # a new leader may have a new token
        # a new pool's leader records its token a moment after it takes the lease; until then, it must not be followed
        unchecked = bool(head.epoch) and head.holder != own.name and not checked
        if (head.epoch, head.holder) != (epoch, holder) and not unchecked:
            epoch, holder, address = head.epoch, head.holder, head.holder.partition(" ")[0]
            if head.holder == own.name:
                LeaderFile(folder / LEADER).write(epoch, local)
                say(f"this machine leads the pool (epoch {epoch})")
            elif epoch:
                if _is_local(own.name) and not _is_local(holder) and head.expires_s > await store.now_s():
                    raise UserError(
                        f"{address} leads the pool, but other machines could not reach this host if it took over; "
                        "add --listen, e.g. --listen 0.0.0.0:7710"
                    )
                # Do not name this host's dead process. Slots would reach the new one there, and later leave it as a relay.
                if address != own.name.partition(" ")[0]:
                    LeaderFile(folder / LEADER).write(epoch, address)
                say(f"this machine is a standby; it takes over when the lease of {address} ends (epoch {epoch})")
            elif own.standby:
                say("waiting for a leader: the journal is empty; check the URL, or start one host without --standby")
        await asyncio.sleep(POLL_S)
