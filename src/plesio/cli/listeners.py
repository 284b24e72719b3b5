"""Opens the ports that commands listen on."""

from __future__ import annotations

import errno
import socket

from plesio.errors import PortInUse, UserError
from plesio.wire.addresses import listen

DEFAULT_ADDRESS = ("127.0.0.1", 7710)  # of a pool
BACKLOG = 128


def url_of_listener(listener: socket.socket, with_tls: bool) -> str:
    host, port = listener.getsockname()[:2]
    return f"{'https' if with_tls else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"


def open_listener(address: tuple[str, int] | None, option: str = "--listen", public: bool = False) -> socket.socket:
    """Open a listening socket. If `address` is None, use the default port or, if that is in use, any free port.

    `public`: whether other machines must reach this default address.
    """
    host, port = address or ("0.0.0.0" if public else DEFAULT_ADDRESS[0], DEFAULT_ADDRESS[1])
    try:
        return listen(host, port, BACKLOG)
    except OSError as error:
        if address is None and port:
            return open_listener((host, 0))
        if error.errno == errno.EADDRINUSE:
            raise PortInUse(f"{host}:{port} is already in use; choose another with {option} HOST:PORT") from error
        why = str(error.strerror).partition(" (")[0]
        raise UserError(f"cannot listen on {host}:{port}: {why}; choose another with {option} HOST:PORT") from error
