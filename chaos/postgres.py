"""A real PostgreSQL server in a temporary folder, with a standby if wanted. For tests, chaos scenarios and benchmarks."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from chaos.waiting import free_port

PASSWORD = "secret-of-the-database"
START_S = 120.0
NOBODY = 65534
SETTINGS = """
listen_addresses = '{host}'
unix_socket_directories = '{folder}'
shared_buffers = 32MB
dynamic_shared_memory_type = mmap
wal_retrieve_retry_interval = 200ms
wal_keep_size = 256MB
"""


def program(name: str) -> str:
    """Return the path of one of PostgreSQL's programs."""
    found = max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), default=shutil.which(name), key=str)
    if found is None:
        raise FileNotFoundError(f"the program {name} is missing; install it: apt-get install postgresql")
    return str(found)


class Postgres:
    """Owns the servers during a `with` block. `prefix`: the words that run a command on the machine with address `host`."""

    def __init__(
        self, standby: bool = False, host: str = "127.0.0.1", prefix: Sequence[str] = (), synchronous: bool = True
    ) -> None:
        self.host = host
        self.primary = 0  # the index of the primary in `ports` and `servers`
        self.ports = [free_port() for _ in range(1 + standby)]
        self.servers: list[subprocess.Popen[bytes]] = []
        self._prefix = list(prefix)
        self._synchronous = standby and synchronous

    @property
    def url(self) -> str:
        """The URL of the database, with all its servers."""
        return f"postgresql://plesio:{PASSWORD}@{','.join(f'{self.host}:{port}' for port in self.ports)}/postgres"

    @property
    def local_url(self) -> str:
        """The URL of the primary's Unix socket, which works in every network namespace."""
        return f"postgresql://plesio@/postgres?host={self.folder}&port={self.ports[self.primary]}"

    def __enter__(self) -> Postgres:
        self.folder = Path(tempfile.mkdtemp(prefix="plesio-pg-", dir="/tmp"))  # every user can enter /tmp
        try:
            self._create()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for index, server in enumerate(self.servers):
            self.signal(index, signal.SIGCONT)
            server.send_signal(signal.SIGQUIT)
            server.wait(START_S)
        shutil.rmtree(self.folder, ignore_errors=True)

    def sql(self, statement: str, index: int | None = None) -> object:
        """Run a statement on a server, by default on the primary. Return the first value of its answer, if any."""
        import psycopg

        port = self.ports[self.primary if index is None else index]
        with psycopg.connect(self.local_url, port=port, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return next((row[0] for row in cursor), None) if cursor.description else None

    def signal(self, index: int, number: int) -> None:
        """Send a signal to all processes of a server."""
        server = self.servers[index]
        if server.poll() is not None:
            return
        server.send_signal(signal.SIGSTOP)  # so that it starts no further process
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError, IndexError):
                if int(stat.read_bytes().rpartition(b")")[2].split()[1]) == server.pid:
                    os.kill(int(stat.parent.name), number)
        server.send_signal(number)

    @contextlib.contextmanager
    def stalled(self) -> Iterator[None]:
        """Let the commits of a single server wait for a synchronous standby that does not exist. Reads still work."""
        import psycopg

        self.sql("ALTER SYSTEM SET synchronous_standby_names = 'missing'")
        self.sql("SELECT pg_reload_conf()")
        try:
            with psycopg.connect(self.local_url, autocommit=True) as probe:  # the setting takes effect after a moment
                write = b"PERFORM pg_logical_emit_message(true, '', ''), pg_sleep(0.02); COMMIT;"
                probe.pgconn.send_query(b"DO $$ BEGIN LOOP %s END LOOP; END $$" % write)
                waits = f"FROM pg_stat_activity WHERE pid = {probe.info.backend_pid} AND wait_event = 'SyncRep'"
                self._wait_for(f"SELECT pg_terminate_backend(pid) {waits}", self.primary)
                probe.close()
            yield
        finally:
            self.sql("ALTER SYSTEM RESET synchronous_standby_names")
            self.sql("SELECT pg_reload_conf()")

    def kill_primary(self) -> None:
        """Kill all processes of the primary."""
        segment = (self.folder / str(self.primary) / "postmaster.pid").read_text().splitlines()[6].split()[1]
        self.signal(self.primary, signal.SIGKILL)
        self.servers[self.primary].wait(START_S)
        subprocess.run(["ipcrm", "-m", segment], check=False, capture_output=True)  # a killed server leaves it behind

    def promote(self) -> None:
        """Make the standby the primary. It has no standby then."""
        self.primary = 1
        assert self.sql("SELECT pg_promote()"), "the standby was not promoted"

    def _create(self) -> None:
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            try:
                os.chown(self.folder, NOBODY, NOBODY)
                self._prefix += ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
            except OSError:  # this is a user namespace that has only one user
                self._prefix += ["unshare", f"--map-user={NOBODY}", f"--map-group={NOBODY}"]
        self._run(program("initdb"), "-D", "0", "-U", "plesio", "--no-sync", "--no-locale", "-E", "UTF8", "--wal-segsize=4")
        with (self.folder / "0" / "postgresql.conf").open("a") as file:
            file.write(SETTINGS.format(host=self.host, folder=self.folder))
        access = "local all all trust\nlocal replication all trust\nhost all all all scram-sha-256\n"
        (self.folder / "0" / "pg_hba.conf").write_text(access)
        if len(self.ports) > 1:
            self._run("sh", "-c", "cp -r 0 1 && touch 1/standby.signal")
        self._start(*["--synchronous_standby_names=*"] * self._synchronous)
        if len(self.ports) > 1:
            self._start(f"--primary_conninfo=host={self.folder} port={self.ports[0]} user=plesio")
            self._wait_for("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'", 0)
        self.sql(f"ALTER USER plesio PASSWORD '{PASSWORD}'")

    def _run(self, *words: str) -> None:
        done = subprocess.run([*self._prefix, *words], cwd=self.folder, capture_output=True, text=True, timeout=START_S)
        assert done.returncode == 0, done.stderr

    def _start(self, *more: str) -> None:
        index = len(self.servers)
        words = ["setpriv", "--pdeathsig=QUIT", program("postgres"), "-D", str(index), "-p", str(self.ports[index]), *more]
        with (self.folder / f"{index}.log").open("w") as log:
            self.servers.append(subprocess.Popen([*self._prefix, *words], cwd=self.folder, stdout=log, stderr=log))
        self._wait_for("SELECT 1", index)

    def _wait_for(self, question: str, index: int) -> None:
        import psycopg

        until_s = time.monotonic() + START_S
        while time.monotonic() < until_s and self.servers[index].poll() is None:
            with contextlib.suppress(psycopg.OperationalError):
                if self.sql(question, index):
                    return
            time.sleep(0.05)
        raise TimeoutError(f"PostgreSQL did not start: {(self.folder / f'{index}.log').read_text()[-2000:]}")
