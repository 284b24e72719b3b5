"""Lists of addresses, such as "A:7710,B:7710": a coordinator and its standbys. Only the leader accepts connections.

A list is split at its last colon, like one address. So each (host, port) can hold a list, here ("A:7710,B", 7710).
A peer leaves a coordinator when another one answers with a higher epoch. So it never leaves one that is only slow.
With TLS, a direct connection counts as half an epoch more than a relayed one; see `ClientHandshake.preference`.
The host "@/PATH" stands for the leader that a LeaderFile names.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import queue
import signal
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from ipaddress import ip_address
from pathlib import Path

from plesio.errors import AccessRefused, PlesioError, PortInUse, UserError, WireError

PROBE_S = 0.3  # the pause between two attempts to connect to a standby
ALIAS_PAUSES = 100  # an address at which the present leader answers is tried again after this many pauses
THREAD_NAME = "plesio-leader-search"

HostPort = tuple[str, int]

# The epoch of each address whose last probe succeeded. It outlives a connection, so all searches of a process share it.
_epochs: dict[HostPort, float] = {}
_exiting = threading.Event()


def is_list(host: str) -> bool:
    """Return whether `host` is the first part of a list of addresses, or names a LeaderFile."""
    return host.startswith("@/") or ("," in host and not host.startswith("/"))


def is_loopback(host: str) -> bool:
    """Whether only programs on the same machine can reach this host, as with 127.0.0.1."""
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def describe(host: str, port: int) -> str:
    """Return an address for messages."""
    if host.startswith("/"):  # a Unix socket has no port
        return host
    if not host.startswith("@/"):
        return f"{host}:{port}"
    try:
        return "{}:{} (the leader)".format(*LeaderFile(Path(host[1:])).find())
    except OSError, ValueError, WireError:
        return f"the address in {host[1:]}"


def split(host: str, port: int) -> list[HostPort]:
    """Split at commas: ('a:1,b', 2) gives [('a', 1), ('b', 2)]. Raises UserError if a part is not HOST:PORT."""
    parts = [part.strip().rpartition(":") for part in f"{host}:{port}".split(",")]
    if not all(name and number.isdecimal() and int(number) < 65536 for name, _, number in parts):
        raise UserError(f"'{host}:{port}' is not a list of addresses; write HOST:PORT,HOST:PORT")
    return [(name.strip("[]"), int(number)) for name, _, number in parts]


class Listener(socket.socket):
    """A listening socket that also reserves its port in the other address family, IPv6 or IPv4.

    A host's name often has addresses of both families. Peers would reach any program that listens in the other one.
    """

    reserved: socket.socket | None = None

    def close(self) -> None:
        if self.reserved is not None:
            self.reserved.close()
        super().close()


def listen(host: str, port: int, backlog: int | None = None) -> Listener:
    """Listen on a TCP port. Raises OSError, also if `host` means all addresses, and the other family has a listener."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = Listener(fileno=socket.create_server((host, port), family=family, backlog=backlog).detach())
    try:
        listener.reserved = reserve_other_family(listener, port)
    except OSError:
        listener.close()
        raise
    return listener


def reserve_other_family(listener: socket.socket, named_port: int) -> socket.socket | None:
    """Return the socket for `Listener.reserved`. `named_port`: 0 if the system has chosen the port. Errors: see `listen`."""
    host, port = listener.getsockname()[:2]
    reserved = None
    try:
        reserved = socket.socket(socket.AF_INET if listener.family == socket.AF_INET6 else socket.AF_INET6)
        if reserved.family == socket.AF_INET6:
            reserved.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # closed connections may still have the port
        reserved.bind(("", port))
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    except OSError as error:  # a machine may have no IPv6; two addresses of one machine may use the same port
        if reserved is not None:
            reserved.close()
        if error.errno == errno.EADDRINUSE and named_port and host in ("0.0.0.0", "::"):  # noqa: S104  it is only compared
            raise
    return reserved


def stop_listening(listener: socket.socket) -> None:
    """Refuse connections, as a standby must, but keep the port of this TCP socket. Raises PortInUse."""
    address = listener.getsockname()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)  # with this option, any user could listen on the port
    with contextlib.suppress(OSError):  # only Linux can do this
        # A socket that does not listen would remember the shutdown, and pass it on to all of its later connections.
        if listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            listener.shutdown(socket.SHUT_RD)
    try:
        listener.bind(address)  # the socket has lost its port only if the system chose the port
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise _port_taken(address) from error


def start_listening(listener: socket.socket) -> None:
    """Accept connections on a bound socket, also after `stop_listening`. Raises PortInUse."""
    with contextlib.suppress(OSError):  # connections of an earlier server may still have the port
        listener.listen()  # the first attempt leaves no moment in which another program could listen
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.listen()
    except OSError as error:
        raise _port_taken(listener.getsockname()) from error


def _port_taken(address: HostPort) -> PortInUse:
    return PortInUse(f"another program has taken {address[0]}:{address[1]}; end it, or choose another port with --listen")


class LeaderSearch:
    """Finds the leader for one connection. `probe`: authenticates at an address and returns the server's epoch."""

    def __init__(self, addresses: list[HostPort], probe: Callable[[HostPort], float]) -> None:
        self._addresses = list(dict.fromkeys(addresses))
        self._probe = probe

    def find(self) -> HostPort:
        """Return the leader's address. Raises AccessRefused or WireError when each address has failed once.

        A former leader may answer sooner than its busy successor. So wait for each address whose last known epoch is
        higher than all answers so far, until it answers or fails. The answer with the highest epoch wins.
        """
        answers: queue.SimpleQueue[tuple[HostPort, float | Exception]] = queue.SimpleQueue()
        outstanding = {address: _epochs.get(address, 0) for address in self._addresses}
        done = threading.Event()

        def ask(address: HostPort) -> None:
            while not done.is_set():
                try:
                    answers.put((address, self._epoch_at(address)))
                except Exception as error:  # `find` would wait for ever if this thread ended
                    answers.put((address, error))
                done.wait(PROBE_S)

        _in_threads(ask, self._addresses)
        errors: dict[HostPort, Exception] = {}
        found: dict[HostPort, float] = {}
        try:
            while outstanding:
                address, answer = answers.get()
                outstanding.pop(address, None)
                if isinstance(answer, Exception):
                    errors[address] = answer
                else:
                    found[address] = answer
                if found and max(found.values()) >= max(outstanding.values(), default=0):
                    return max(found, key=found.__getitem__)
        finally:
            done.set()
        reasons = "; ".join(f"{host}:{port}: {errors[host, port]}" for host, port in self._addresses)
        if refusals := [error for error in errors.values() if isinstance(error, AccessRefused)]:
            raise refusals[0]
        raise WireError(f"no leading coordinator answers: {reasons}")

    def watch(self, leader: HostPort, epoch: float, closed: Callable[[], bool], leave: Callable[[], object]) -> None:
        """Call `leave` from another thread when a successor of this leader answers. Stop when `closed()` is true."""

        def ask(address: HostPort) -> None:
            pauses = 1
            while _wait_open(closed, pauses):
                pauses = 1
                with contextlib.suppress(Exception):  # without this thread, the peer would never leave a frozen leader
                    if (found := self._epoch_at(address)) > epoch and not closed():
                        leave()
                        return
                    if int(found) == int(epoch):  # the leader under another name; each attempt costs it a handshake
                        pauses = ALIAS_PAUSES

        _in_threads(ask, [address for address in self._addresses if address != leader])

    def _epoch_at(self, address: HostPort) -> float:
        try:
            epoch = _epochs[address] = self._probe(address)
        except (OSError, ValueError, PlesioError):
            _epochs.pop(address, None)
            raise
        return epoch


class LeaderFile:
    """A file in which another process of this machine names the leader. It replaces a LeaderSearch."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def write(self, epoch: int, address: str) -> None:
        """Name a new leader. `address`: HOST:PORT. Epoch 0 means that there is no leader yet."""
        temporary = self._path.with_suffix(".tmp")
        line = f"{epoch} {address}\n".encode()
        try:
            temporary.write_bytes(line)
            temporary.replace(self._path)
        except OSError:  # on a full disk, the existing file can still be overwritten
            with self._path.open("r+b", buffering=0) as file:
                file.write(line.ljust(self._path.stat().st_size))

    def epoch(self) -> int:
        """Return the epoch of the named leader; 0 if the file is missing or damaged."""
        try:
            return self._read()[0]
        except (OSError, ValueError):
            return 0

    def find(self) -> HostPort:
        """Return the leader's address. Raises WireError if there is no leader yet."""
        epoch, address = self._read()
        if not epoch:
            raise WireError("no coordinator leads yet")
        return address

    def watch(self, leader: HostPort, epoch: float, closed: Callable[[], bool], leave: Callable[[], object]) -> None:
        """See `LeaderSearch.watch`."""

        def successor(_: HostPort) -> float:
            found, address = self._read()
            is_relayed = found == int(epoch) and address != leader  # a stranger may have the former leader's port
            return epoch + 1 if found > epoch or is_relayed else -1

        LeaderSearch([(str(self._path), 0)], successor).watch(leader, epoch, closed, leave)

    def _read(self) -> tuple[int, HostPort]:
        try:
            epoch, address = self._path.read_text().split()
        except FileNotFoundError:
            return 0, ("", 0)
        host, _, port = address.rpartition(":")
        return int(epoch), (host, int(port))


def find_in_thread(find: Callable[[], HostPort]) -> Future[HostPort]:
    """Run `find` in a new thread. asyncio's executor refuses work in `atexit`, where a learner sends its last push."""
    found: Future[HostPort] = Future()
    found.set_running_or_notify_cancel()

    def search() -> None:
        try:
            found.set_result(find())
        except Exception as error:  # the edge of this thread; the caller raises the error
            found.set_exception(error)

    threading.Thread(target=search, name=THREAD_NAME, daemon=True).start()
    return found


def _wait_open(closed: Callable[[], bool], pauses: int) -> bool:
    """Sleep for this many pauses, and return True. Return False as soon as `closed()` is true."""
    for _ in range(pauses):
        time.sleep(PROBE_S)
        if closed() or _exiting.is_set():
            return False
    return True


def _in_threads(ask: Callable[[HostPort], None], addresses: list[HostPort]) -> None:
    # The threads inherit this mask. A signal must reach the main thread, to interrupt the task that runs there.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGALRM})
    try:
        for address in addresses:
            threading.Thread(target=ask, args=(address,), name=THREAD_NAME, daemon=True).start()
    except RuntimeError as error:  # newer Pythons start no thread while the program ends
        raise PlesioError(f"cannot look for the leader: {error}; close clients before the program ends") from error
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@atexit.register  # at the import, so that it runs after clients and learners have closed
def _end_threads() -> None:
    """Wait briefly for the searching threads. A thread that ends while OpenSSL frees its memory can crash the process."""
    _exiting.set()
    until_s = time.monotonic() + 2 * PROBE_S
    for thread in threading.enumerate():
        if thread.name == THREAD_NAME and thread.is_alive():
            thread.join(max(0.0, until_s - time.monotonic()))
