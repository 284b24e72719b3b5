"""A connection to the primary of a PostgreSQL database that is opened again when it breaks or hangs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import socket
import sys
import time
from collections.abc import AsyncIterator
from typing import Any
from weakref import WeakSet

import psycopg
from psycopg.conninfo import conninfo_to_dict

from plesio.core.refusals import printable
from plesio.errors import StoreError, UserError
from plesio.journal.handshakes import cut_if_blocked
from plesio.journal.leadership import LEASE_S
from plesio.journal.outages import OVER, WAITING
from plesio.journal.urls import redact

PAUSE_S = 0.2  # between two attempts
OPEN_RETRIES = 2  # the timeout of a connection is short, and a busy server can miss it
PATIENT_S = 10  # the timeout of every second attempt to connect, once a statement has failed for this long
SAY_S = 3.0  # the user is told about a statement that has failed for this long
MOST_REASONS = 10  # a session prints at most this many different reasons while one statement waits
SLOWEST_BYTES_PER_S = 5e6  # a large statement gets more time than the lease, according to this rate
DEFAULTS = {"connect_timeout": 2, "application_name": "plesio", "keepalives_idle": 5, "keepalives_interval": 1}
# Without `lock_timeout`, each abandoned attempt would keep a process of the server until the database works again.
# The keepalives end the server's processes of a machine that was lost.
CONFIGURE = f"""
SELECT set_config('lock_timeout', '{LEASE_S:g}s', false), set_config('client_min_messages', 'warning', false),
  set_config('default_transaction_isolation', 'read committed', false),
  set_config('tcp_keepalives_idle', '5', false), set_config('tcp_keepalives_interval', '1', false),
  set_config('synchronous_commit', regexp_replace(current_setting('synchronous_commit'), '^(off|local)$', 'on'), false)
"""
# An "invalid response" is no refusal: any program that listens on the port of a dead database can send one.
REFUSALS = re.compile(
    'authentication failed|(role|database) ".*" does not exist|no password supplied|pg_hba.conf|(?<!received )invalid '
)
LIMITS = re.compile("too many clients|too many connections|remaining connection slots")
READ_ONLY = "session is read-only"
OTHER_CAUSES = (
    "check its primary, its disk and its synchronous standby. Other causes: a session that locks the table plesio_heads, "
    "or a connection pooler with too few sessions"
)
LIMIT_ADVICE = "close other connections to it, or raise max_connections or the CONNECTION LIMIT of its user or database"
TRANSIENT = (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction)

Rows = list[tuple[Any, ...]]
_waiting: WeakSet[PostgresSession] = WeakSet()  # the sessions that have told the user of an outage, but not of its end


class PostgresSession:
    """Runs statements one at a time. Each is its own transaction, so that a stopped process holds no lock on the server."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._connection: psycopg.AsyncConnection[Any] | None = None
        self._turn = asyncio.Lock()
        self.troubled_s = float("-inf")  # by time.monotonic(): when a statement last ended that the database had held up
        self.busy_since_s = float("inf")  # by time.monotonic(): when the running statement began; inf: none runs
        self.cannot_connect = False  # whether the running statement waits because an attempt to connect has failed
        self._warning = ""

    async def open(self) -> None:
        """Connect. Raises UserError if the URL is wrong, and StoreError if no primary answers."""
        try:
            for _ in range(OPEN_RETRIES):
                with contextlib.suppress(psycopg.errors.ConnectionTimeout):
                    await self._connect()
                    return
            await self._connect(patient=True)
        except (psycopg.ProgrammingError, UnicodeError):  # its message may contain the password
            raise UserError("the URL of --store is malformed; write postgresql://USER@HOST:5432/DATABASE") from None
        except psycopg.Error as error:
            if REFUSALS.search(str(error)):
                raise UserError(f"{self._problem(error)}; check the user, password and database of --store") from None
            advice = _advice(_reason(error), "check that its primary runs at this address")
            raise StoreError(f"{self._problem(error)}; {advice}") from None

    async def run(self, statement: str, *, waits_for_room: bool = True, **values: Any) -> Rows:
        """Run a statement and return its rows. Repeats it until the database answers, so it must be idempotent.

        The statement can use the value `again`, which is true if an earlier attempt may have been committed.
        `waits_for_room`: if it is false, a full disk raises StoreError.
        """
        limit_s = LEASE_S + len(values.get("blob", b"")) / SLOWEST_BYTES_PER_S
        async with self._turn, self._busy():
            began_s, again, said, patient = time.monotonic(), False, set[str](), False
            while True:
                asked_s, patient = float("inf"), not patient and time.monotonic() - began_s > PATIENT_S
                try:
                    connection = self._connection or await self._connect(patient)
                    asked_s, self.cannot_connect = time.monotonic(), False
                    rows = await self._attempt(connection, statement, values and values | {"again": again}, limit_s)
                    break
                except psycopg.Error as error:
                    if isinstance(error, psycopg.errors.DiskFull) and not waits_for_room:
                        raise StoreError("the database's disk is full") from None
                    if not isinstance(error, TRANSIENT) or isinstance(error, psycopg.errors.ProgramLimitExceeded):
                        advice = "check that the user may create and change the tables plesio_*"
                        if isinstance(error, psycopg.errors.ProgramLimitExceeded):
                            advice = "the statement exceeds a limit of PostgreSQL; see the database's log"
                        elif "prepared statement" in str(error):
                            advice = "a connection pooler such as pgbouncer must run in session mode"
                        raise StoreError(f"{self._problem(error)}; {advice}") from None
                    self.cannot_connect = asked_s == float("inf")
                    if late := time.monotonic() - asked_s >= limit_s and error.sqlstate is None:
                        limit_s *= 2  # the answer may be large, or the link slow
                    hangs = late or isinstance(error, psycopg.errors.LockNotAvailable)
                    reason = "a statement does not finish" if hangs else _reason(error)
                    if reason not in said and len(said) < MOST_REASONS and time.monotonic() - began_s > SAY_S:
                        said.add(reason)
                        _waiting.add(self)
                        advice = _advice(reason, OTHER_CAUSES)
                        print(f"{WAITING} {redact(self._url)}: {reason}; {advice}", file=sys.stderr, flush=True)
                again = True
                await asyncio.sleep(PAUSE_S)
        if again:
            self.troubled_s = time.monotonic()
        if self in _waiting:
            _waiting.discard(self)
            if not any(other._url == self._url and other.busy_since_s < float("inf") for other in _waiting):
                print(OVER, file=sys.stderr, flush=True)
        return rows

    async def close(self) -> None:
        """Disconnect. Idempotent."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()

    @contextlib.asynccontextmanager
    async def _busy(self) -> AsyncIterator[None]:
        self.busy_since_s = time.monotonic()
        try:
            yield
        finally:
            self.busy_since_s, self.cannot_connect = float("inf"), False

    async def _connect(self, patient: bool = False) -> psycopg.AsyncConnection[Any]:
        defaults = DEFAULTS | {"connect_timeout": PATIENT_S} if patient else DEFAULTS
        options: dict[str, Any] = {**defaults, **conninfo_to_dict(self._url), "target_session_attrs": "read-write"}
        with cut_if_blocked(str(options.get("port") or os.environ.get("PGPORT", "")).split(",")):
            connection = self._connection = await psycopg.AsyncConnection.connect(autocommit=True, **options)
        connection.add_notice_handler(self._on_warning)
        await self._attempt(connection, CONFIGURE, {}, 2 * LEASE_S)
        return connection

    def _on_warning(self, notice: psycopg.errors.Diagnostic) -> None:
        # If somebody cancels a commit's wait for the synchronous standby, the commit succeeds with only a warning.
        if notice.source_function == "SyncRepWaitForLSN":
            self._warning = "the synchronous standby has not confirmed a commit"

    async def _attempt(
        self, connection: psycopg.AsyncConnection[Any], statement: str, values: dict[str, Any], limit_s: float
    ) -> Rows:
        self._warning = ""
        timer = asyncio.get_running_loop().call_later(limit_s, _break, connection)
        try:
            cursor = await connection.execute(statement, values or None, binary=True)
            if self._warning:
                raise psycopg.OperationalError(self._warning)
            return await cursor.fetchall() if cursor.rownumber is not None else []
        except BaseException:
            await self.close()
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise asyncio.CancelledError from None  # the driver may have replaced it by an error of the connection
            raise
        finally:
            timer.cancel()

    def _problem(self, error: psycopg.Error) -> str:
        return f"cannot use the database {redact(self._url)}: {_reason(error)}"


def _reason(error: psycopg.Error) -> str:
    """Return the most telling line. An error has a line for each server, and a standby's says nothing of the primary."""
    lines = str(error).splitlines() or [type(error).__name__]
    telling = (line for pattern in (REFUSALS, LIMITS, "FATAL:") for line in lines if re.search(pattern, line))
    reason = next(telling, lines[0]).rpartition("failed: ")[2]
    if READ_ONLY in str(error) and READ_ONLY not in reason and lines[0].endswith(reason):
        reason += "; another server answers, but it is a standby or read-only"
    elif READ_ONLY in reason and (others := [x for x in lines if x.startswith("- ") and READ_ONLY not in x]):
        reason += f"; another server: {others[0].rpartition(': ')[2]}"
    return printable(reason.replace(READ_ONLY, "only a standby or a read-only server answers"), 1000)


def _advice(reason: str, otherwise: str) -> str:
    if REFUSALS.search(reason):
        return "check that the user and the password of --store are still valid"
    if "certificate" in reason:
        return "check the database's certificate, and sslrootcert in the URL of --store"
    return LIMIT_ADVICE if LIMITS.search(reason) else otherwise


def _break(connection: psycopg.AsyncConnection[Any]) -> None:
    """Make the running statement fail. Cancelling it instead would need an answer from the server."""
    with contextlib.suppress(OSError, psycopg.Error), socket.socket(fileno=socket.dup(connection.fileno())) as link:
        link.shutdown(socket.SHUT_RDWR)
