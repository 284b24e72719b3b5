"""The routes of the live page: its files, /session (turns a link's token into a session), /view, /retry and /cancel."""

from __future__ import annotations

import asyncio
import gzip
import json
import time
from importlib.resources import files
from typing import Any

from plesio.errors import PlesioError
from plesio.web.guard import Guard, Receive, Scope, Send, header
from plesio.web.page import access
from plesio.web.page.settings import PageSettings
from plesio.web.page.shared_views import SharedViews
from plesio.web.page.views import ViewAddress
from plesio.web.problems import Refusal

STATIC = {
    "/": ("index.html", "text/html"), "/page.css": ("page.css", "text/css"), "/icon.svg": ("icon.svg", "image/svg+xml"),
    "/page.js": ("page.js", "text/javascript"), "/patch.js": ("patch.js", "text/javascript"),
}  # fmt: skip
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'"
)
HEADERS = {
    "content-security-policy": POLICY, "x-content-type-options": "nosniff", "referrer-policy": "no-referrer",
    "cache-control": "no-store",
}  # fmt: skip
MAX_ADDRESS_BYTES = 8192
MAX_OPEN = 256  # how many open pages the end of the command waits for
ROLE = "plesio.role"  # the key in the ASGI scope that holds the role of the request's token


class PageApp(Guard):
    """The ASGI app. A browser sends its token in a header and gets no cookie, so other sites cannot act in its name."""

    without_token = frozenset(STATIC)

    def __init__(self, settings: PageSettings, views: SharedViews) -> None:
        super().__init__(self._route, "", lambda peer, reason: None)
        self.settings = settings
        self.views = views
        self.token_place = "the link that `plesio web --link` prints"
        self._open: dict[bytes, float] = {}  # id of a page that does not know of the end -> the time of its last request

    def accepts(self, token: bytes, scope: Scope) -> bool:
        kind: access.TokenKind = "link" if scope["path"] == "/session" else "session"
        scope[ROLE] = access.role_of(self.settings.key, kind, token, time.time())
        return bool(scope[ROLE])

    async def refuse(self, refusal: Refusal, scope: Scope, receive: Receive, send: Send) -> None:
        await _send_json(send, {"message": refusal.problem.message}, refusal.status)

    async def end(self, error: str) -> None:
        """Wait until all open pages have got their last view. `error`: why the command has failed, or ''."""
        self.views.views.end = error
        self.views.forget()
        ended_s = time.monotonic()
        while self._open and time.monotonic() < min(ended_s, max(self._open.values())) + self.settings.open_s:
            await asyncio.sleep(0.05)

    async def _route(self, scope: Scope, receive: Receive, send: Send) -> None:
        path, method = scope["path"], scope["method"]
        if len(scope["query_string"]) > MAX_ADDRESS_BYTES:
            raise Refusal(414, "too large", f"this address is longer than {MAX_ADDRESS_BYTES} bytes; choose fewer runs")
        if path in STATIC and method == "GET":
            name, kind = STATIC[path]
            await _send(send, 200, files(__package__).joinpath("static", name).read_bytes(), f"{kind}; charset=utf-8")
        elif (method, path) == ("POST", "/session"):
            session = access.issue(self.settings.key, "session", scope[ROLE], time.time())
            answer = {"token": session, "role": scope[ROLE], "home": self.settings.home}
            await _send_json(send, answer | {"linkCommand": self.settings.link_command})
        elif (method, path) == ("GET", "/view"):
            await self._view(scope, send)
        elif method == "POST" and path in ("/retry", "/cancel"):
            await self._act(scope, send)
        else:
            raise Refusal(404, "unknown", "the live page has no such path")

    async def _view(self, scope: Scope, send: Send) -> None:
        page, now_s, ended = header(scope, b"x-page")[:40], time.monotonic(), self.views.views.end is not None
        others = [(id, at_s) for id, at_s in self._open.items() if id != page and now_s - at_s < self.settings.open_s]
        self._open = dict([*others, (page, now_s)][-MAX_OPEN:])
        body = await self.views.get(scope["query_string"].decode("latin-1"), scope[ROLE])
        headers = {"x-ended": str(int(ended))}
        if b"gzip" in header(scope, b"accept-encoding"):
            await _send(send, 200, body, "application/json", headers | {"content-encoding": "gzip"})
        else:
            await _send(send, 200, gzip.decompress(body), "application/json", headers)
        if ended:
            self._open.pop(page, None)

    async def _act(self, scope: Scope, send: Send) -> None:
        if scope[ROLE] != access.OPERATE:
            raise Refusal(403, "forbidden", "this link permits only watching; ask for one without --read-only")
        at = ViewAddress(scope["query_string"].decode("latin-1"))
        try:
            await self.views.call(True, self.views.views.act, scope["path"][1:], at["name"], at["id"])
        except (PlesioError, TimeoutError) as error:
            raise Refusal(409, "refused", str(error)) from error
        finally:
            self.views.forget()
        await _send_json(send, {})


async def _send_json(send: Send, value: Any, status: int = 200) -> None:
    await _send(send, status, json.dumps(value).encode(), "application/json")


async def _send(send: Send, status: int, body: bytes, kind: str, more: dict[str, str] | None = None) -> None:
    headers = HEADERS | {"content-type": kind, "content-length": str(len(body))} | (more or {})
    encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
    await send({"type": "http.response.start", "status": status, "headers": encoded})
    await send({"type": "http.response.body", "body": body})
