"""The listening socket of the HTTP process. Connections without a token cannot take the room of other connections."""

from __future__ import annotations

import contextlib
import socket
from typing import Any

from plesio.wire.listening_socket import ListeningSocket
from plesio.wire.tls_listener import HandshakePace, PacedSocket

# The largest number of connections that have not sent the token: half of the usual limit of 1024 open files.
MAX_STRANGERS = 512


class HttpListener(ListeningSocket):
    """If too many connections have not sent the token, closes the oldest of them.

    The listener does this itself, because the HTTP server learns of a connection only after its TLS handshake.
    With TLS, such connections also take turns with the server's other work; see PacedSocket.
    """

    def __init__(self, fileno: int) -> None:
        super().__init__(fileno)
        self._strangers: dict[PacedSocket, tuple[str, int]] = {}  # connection -> the peer's address; oldest first
        self._pace = HandshakePace()

    def accept(self) -> tuple[socket.socket, Any]:
        if len(self._strangers) > MAX_STRANGERS:
            self._strangers = {sock: peer for sock, peer in self._strangers.items() if sock.fileno() >= 0}
        if len(self._strangers) > MAX_STRANGERS:
            for oldest in list(self._strangers)[: MAX_STRANGERS // 8 + 1]:  # a pass of the event loop can be slow
                del self._strangers[oldest]
                with contextlib.suppress(OSError):
                    oldest.shutdown(socket.SHUT_RDWR)
            raise BlockingIOError  # the event loop first closes those sockets, and serves the other connections
        plain, address = super().accept()
        sock = PacedSocket(plain.family, plain.type, plain.proto, plain.detach())
        sock.pace, self._strangers[sock] = self._pace, address[:2]
        return sock, address

    def trust(self, client: tuple[str, int]) -> None:
        """Keep the connection from this address, because it has sent the right token."""
        for sock, peer in self._strangers.items():
            if peer == client:
                sock.pace = None
        self._strangers = {
            sock: peer for sock, peer in self._strangers.items() if peer != client and sock.fileno() >= 0
        }
