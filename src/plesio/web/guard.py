"""Checks each request before the app sees it: its token, the size of its body, and how many requests run at a time.

If a client disconnects, its request ends. A client that reads nothing for SEND_S seconds is disconnected.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from typing import Any

from plesio.web.problems import Refusal, busy, unavailable

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]

MAX_BODY_BYTES = 8 << 20
MAX_BODIES_BYTES = 64 << 20  # the maximum size of the bodies of all running requests together
MAX_REQUESTS = 256  # how many requests may run at the same time
RECEIVE_S = 30.0  # how long a whole body may take to arrive
SEND_S = 30.0  # how long a client may take to read one part of the answer
SIZE = "plesio.body_bytes"  # the key in the ASGI scope that holds the size of the request's body


class Guard:
    """The ASGI app that checks each request before it calls `app`, the app with the routes.

    `on_refused`: called with the client's address and a reason if a token is wrong or missing. No reason contains a token.
    """

    max_requests = MAX_REQUESTS
    without_token = frozenset({"/health"})  # the paths that need no token
    token_place = "the file http-token in the pool's folder"
    size_advice = "send less at a time, or write the data to a file that the workers can read, and send its path"

    def __init__(
        self,
        app: App,
        token: str,
        on_refused: Callable[[str, str], None],
        send_s: float = SEND_S,
        receive_s: float = RECEIVE_S,
    ) -> None:
        self.app = app
        self.on_refused = on_refused
        self.on_accepted: Callable[[Any], None] = lambda client: None  # gets the address that sent the right token
        self.send_s = send_s
        self.receive_s = receive_s
        self.requests = 0  # how many requests run now
        self.body_bytes = 0  # the size of the bodies of all running requests together
        self._token = token.encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Check one request, and let the app answer it."""
        if scope["type"] != "http":
            await self.app(scope, receive, send)  # not a request: the server starts or stops the app
            return
        has_begun = False

        async def send_and_note(message: Message) -> None:
            nonlocal has_begun
            has_begun = True
            await send(message)

        try:
            await self._handle(scope, receive, send_and_note)
        except asyncio.CancelledError:  # the server stops; uvicorn would answer with status 500, and without JSON
            if has_begun:
                raise
            await self.refuse(unavailable("the server is stopping; try again"), scope, receive, self._with_timeout(send))

    async def _handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:  # a request without the token counts toward no limit, and its body is not read
            if scope["path"] in self.without_token:
                await self._run(scope, b"", receive, send)
            else:
                self._check(scope)
                await self._serve(scope, receive, send)
        except Refusal as refusal:  # its traceback would keep the body and the answer until the garbage collector runs
            with _ended_by_client():
                await self.refuse(refusal.with_traceback(None), scope, receive, self._with_timeout(send))

    async def refuse(self, refusal: Refusal, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request with an error."""
        await refusal.answer()(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = bytearray()
        self.requests += 1
        try:
            if await self._read(scope, receive, body):
                scope[SIZE] = len(body)
                await self._run(scope, bytes(body), receive, send)
        finally:
            self.requests -= 1
            self.body_bytes -= len(body)

    def accepts(self, token: bytes, scope: Scope) -> bool:
        """Return whether this token permits the request."""
        return hmac.compare_digest(token, self._token)

    def _check(self, scope: Scope) -> None:
        scheme, _, token = header(scope, b"authorization").partition(b" ")
        if scheme.lower() != b"bearer" or not self.accepts(token.strip(), scope):
            reason = "the token is wrong" if scheme else "there is no token"
            self.on_refused(scope["client"][0] if scope.get("client") else "an unknown peer", f"HTTP: {reason}")
            mend = f"send `Authorization: Bearer TOKEN`; the token is in {self.token_place}"
            refusal = Refusal(401, "unauthorized", f"{reason}; {mend}")
            refusal.headers["WWW-Authenticate"] = 'Bearer realm="plesio"'
            raise refusal
        self.on_accepted(scope.get("client"))
        if self.requests >= self.max_requests:
            raise busy(f"the limit of {self.max_requests} simultaneous requests is reached; try again in a moment")

    async def _read(self, scope: Scope, receive: Receive, body: bytearray) -> bool:
        """Read the whole body of a request into `body`. Return False if the client disconnects first."""
        length = header(scope, b"content-length")
        if length.isdigit() and int(length[:20]) > MAX_BODY_BYTES:
            raise self._too_large()
        try:
            async with asyncio.timeout(self.receive_s):
                more = True
                while more:
                    message = await receive()
                    if message["type"] == "http.disconnect":
                        return False
                    self._append(message.get("body", b""), body)
                    more = message.get("more_body", False)
        except TimeoutError:
            raise Refusal(408, "slow", f"the body did not arrive within {self.receive_s:g} s; try again") from None
        return True

    def _append(self, chunk: bytes, body: bytearray) -> None:
        if len(body) + len(chunk) > MAX_BODY_BYTES:
            raise self._too_large()
        if self.body_bytes + len(chunk) > MAX_BODIES_BYTES:
            raise busy(f"the bodies of all running requests exceed {MAX_BODIES_BYTES >> 20} MiB; try again in a moment")
        body += chunk
        self.body_bytes += len(chunk)

    def _too_large(self) -> Refusal:
        message = f"a body may have {MAX_BODY_BYTES >> 20} MiB at most; {self.size_advice}"
        return Refusal(413, "too large", message, where="body")

    async def _run(self, scope: Scope, body: bytes, receive: Receive, send: Send) -> None:
        """Run the app until it has answered or the client disconnects."""
        work = asyncio.ensure_future(self.app(scope, _replay(body), self._with_timeout(send)))
        gone = asyncio.ensure_future(_disconnected(receive))
        gone.add_done_callback(lambda _: work.cancel())
        try:
            with _ended_by_client():
                await work
        finally:
            gone.cancel()

    def _with_timeout(self, send: Send) -> Send:
        async def send_or_cancel(message: Message) -> None:
            try:
                async with asyncio.timeout(self.send_s):
                    await send(message)
            except TimeoutError:
                raise asyncio.CancelledError from None  # end the request, as if the client had disconnected

        return send_or_cancel


@contextlib.contextmanager
def _ended_by_client() -> Iterator[None]:
    """Suppress a CancelledError, unless the server has cancelled this task because it stops."""
    try:
        yield
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise


def _replay(body: bytes) -> Receive:
    """Return the `receive` function for the app. Its first call returns the body. A second call waits until the app ends."""
    parts: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

    async def receive() -> Message:
        if not parts:
            await asyncio.Event().wait()
        return parts.pop()

    return receive


async def _disconnected(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def header(scope: Scope, name: bytes) -> bytes:
    return next((value for key, value in scope["headers"] if key == name), b"")
