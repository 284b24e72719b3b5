"""TLS 1.3 for all channels, from the files that `--tls cert,key[,ca]` names.

With a CA, each side verifies the other's certificate. Host names are not compared, because the machines of a cluster
have changing addresses, behind tunnels and NAT. Every holder of a certificate from the CA is a member of the cluster.
So the CA must be the cluster's own: `plesio cert` creates one, and bundles of public CAs are refused. A certificate whose
purpose is "client" cannot be used to pose as a server.

Without a CA, the client accepts exactly the given certificate, and the server authenticates clients by their token.

Only this module reads keys. A process passes only the files' paths to its child processes.
A new connection uses the files as they are now, so renewed certificates need no restart.
"""

from __future__ import annotations

import contextlib
import os
import ssl
import stat
import sys
import threading
import time
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from plesio import permissions
from plesio.errors import PlesioError, TlsRefused, UserError, WireError
from plesio.wire.expiry import RENEW, Expiry, check_clock, first_expiry

VARIABLE = "PLESIO_TLS"  # environment variable for child processes: the absolute paths 'cert,key,ca'
MAX_CAS = 4  # the most CAs in a file: enough for an old and a new one; bundles of public CAs contain about a hundred
EXPIRED, NOT_YET, WRONG_PURPOSE = 10, 9, 26  # OpenSSL's error codes X509_V_ERR_*
FAILED: ContextVar[list[ssl.SSLError]] = ContextVar("FAILED")  # errors of the handshake in the current asyncio task
NEW_SET = "`plesio cert DIR` creates new certificates"
WATCH_S = 60.0  # seconds between two checks of the expiry
WATCHED: set[str] = set()  # `Tls.text` of the files that this process watches


class Tls:
    """The certificates and keys that this process has read. `load` creates this object. Threads can share it.

    `text`: the argument for `load` in a child process. `client`: the TLS settings for connecting to a server. `server`:
    those for accepting clients; None without a key. `pinned`: the only certificate a client accepts; b'' with a CA.
    `expiry`: the certificate that expires first. `serves`: see `load`. `content`: the certificates' files as they were read.
    """

    def __init__(
        self, text: str, client: ssl.SSLContext, server: ssl.SSLContext | None, pinned: bytes, expiry: Expiry,
        serves: bool, content: bytes,
    ) -> None:  # fmt: skip
        self.text = text
        self.client = client
        self.server = server
        self.pinned = pinned
        self.expiry = expiry
        self.serves = serves
        self.content = content
        self._newest = self
        self._problem = ""

    def current(self) -> Tls:
        """Return the certificates for a new connection. Load changed files; if they are unusable, warn and keep the old."""
        try:
            if _content(self.text) != self._newest.content:
                self._newest = load(self.text, serves=self.serves)
            self._problem = ""
        except (UserError, OSError, ValueError) as error:  # ValueError: a file was cut short while it was read
            if self._problem != str(error):
                self._problem = str(error)
                _warn(f"this process keeps its old certificates, because it cannot load the files of --tls again: {error}")
        return self._newest

    def verify(self, connection: Any) -> None:
        """Compare the server's certificate with the pinned one, if any. Raises TlsRefused."""
        if self.pinned and connection.getpeercert(binary_form=True) != self.pinned:
            raise TlsRefused(
                "the server's certificate differs from the file in --tls; if the server uses a CA, give three files: "
                "cert,key,ca. Otherwise copy the server's certificate again"
            )


def load(text: str, *, serves: bool = False) -> Tls:
    """Read the files that `text` names: 'cert,key[,ca]', or 'cert' alone for a client that accepts only this certificate.

    `serves`: true for a server, whose certificate must be valid for servers. Raises UserError for unusable files.
    """
    if not isinstance(text, str | Path):
        raise UserError(f"tls={text!r} must be one string that names the files: 'CERT,KEY,CA', or only 'CERT'")
    parts = [part.strip() for part in str(text).split(",")]
    if not 1 <= len(parts) <= 3 or not parts[0]:
        raise UserError(
            f"--tls {text!r} is not CERT,KEY or CERT,KEY,CA; the names of the files must not contain commas"
        )
    cert, key, ca = (Path(part).absolute() if part else None for part in (parts + ["", ""])[:3])
    assert cert is not None
    if key is None and (serves or ca is not None):
        raise UserError(f"--tls {text!r} names no key; give CERT,KEY or CERT,KEY,CA")
    for path in filter(None, (cert, key, ca)):
        _must_be_readable(path)
    if key is not None:
        _must_be_private(key)
    text = ",".join("" if path is None else str(path) for path in (cert, key, ca))
    if text.count(",") != 2:
        raise UserError(f"the paths in --tls must not contain commas; move the files out of {Path.cwd()}")
    content = _content(text)  # before OpenSSL reads the files, so that `current` notices a change in between
    client = _context(ssl.PROTOCOL_TLS_CLIENT, cert, key)
    _trust(client, ca or cert)
    server = None
    if key is not None:
        server = _context(ssl.PROTOCOL_TLS_SERVER, cert, key)
        if ca is not None:
            server.verify_mode = ssl.CERT_REQUIRED
            _trust(server, ca)
        _test_handshake(server, client if serves or ca is None else _trusting(cert, key), cert, ca)
    pinned = b"" if ca is not None else _first_certificate(cert)
    return Tls(text, client, server, pinned, first_expiry(cert, ca), serves, content)


def why_invalid(tls: Tls | None) -> str:
    """Return a message if the certificates have expired or are not valid yet, so that no peer could connect; else ''."""
    if tls is None:
        return ""
    expiry, now_s = tls.current().expiry, time.time()
    if now_s < expiry.begins_s:
        return f"the certificate {expiry.path} is not valid yet; {check_clock(now_s)}"
    return "" if now_s < expiry.ends_s else f"{expiry.describe(now_s)}; {RENEW}; or {check_clock(now_s)}"


def watch(text: str) -> None:
    """Warn on stderr if these certificates expire soon or are not valid yet: now, and from a thread while the process runs.

    Does nothing if the files are watched already, or are unusable: the caller's own `load` reports that.
    """
    with contextlib.suppress(UserError):
        if (tls := load(text)).text not in WATCHED:
            WATCHED.add(tls.text)
            threading.Thread(target=_keep_warning, args=(tls, _warn_of_expiry(tls, "")), daemon=True).start()


def _keep_warning(tls: Tls, last: str) -> None:
    time.sleep(WATCH_S)
    while tls.text in WATCHED:
        last = _warn_of_expiry(tls, last)
        time.sleep(WATCH_S)


def _warn_of_expiry(tls: Tls, last: str) -> str:
    """Return the warning that is due now, or ''. Print it unless it equals `last`."""
    expiry, now_s = tls.current().expiry, time.time()
    warning = expiry.describe(now_s) if expiry.is_near(now_s) else ""
    advice = f"with an expired certificate, every new connection fails; {RENEW}"
    if now_s < expiry.begins_s:
        warning = f"the certificate {expiry.path} is not valid yet"
        advice = f"every new connection fails, and tasks with large values wait; {check_clock(now_s)}"
    elif now_s > expiry.ends_s:
        advice += f"; or {check_clock(now_s)}"
    if warning and warning != last:
        _warn(f"{warning}; {advice}")
    return warning


def _warn(words: str) -> None:
    with contextlib.suppress(OSError, ValueError):  # stderr may be closed
        sys.stderr.write(f"plesio: warning: {words}\n")
        sys.stderr.flush()


def _content(text: str) -> bytes:
    """Return the content of the files CERT and CA, to notice a renewal. A new key also changes CERT."""
    return b"".join(Path(name).read_bytes() for name in text.split(",")[::2] if name)


def from_environment(*, serves: bool = False) -> Tls | None:
    """Load the files that the parent process named in PLESIO_TLS; return None if it named none. Raises UserError."""
    text = os.environ.get(VARIABLE, "")
    return load(text, serves=serves) if text else None


def explain(where: str, error: ssl.SSLError) -> PlesioError:
    """Return the exception for a failed connection to `where`: TlsRefused if no retry can help, otherwise WireError."""
    reason, which = str(error.reason or ""), f"the certificate of {where}, or that of the CA on this machine,"
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == EXPIRED:
        return TlsRefused(f"{which} has expired; {RENEW}; or {check_clock(time.time())}")
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == NOT_YET:
        return TlsRefused(f"{which} is not valid yet; {check_clock(time.time())}")
    if isinstance(error, ssl.SSLCertVerificationError):
        why = f"uses a certificate that this side does not trust ({error.verify_message})"
        return TlsRefused(f"{where} {why}; both sides need --tls with certificates of one CA, or the same certificate")
    if reason == "WRONG_VERSION_NUMBER":
        return TlsRefused(f"{where} does not use TLS; check the address, or start the server with --tls too")
    if "ALERT" in reason and ("CERTIFICATE" in reason or "UNKNOWN_CA" in reason):
        what = reason.partition("ALERT_")[2].replace("_", " ").lower()
        advice = RENEW if "EXPIRED" in reason else "use one signed by the server's CA"
        if "REQUIRED" in reason:
            advice += ", and give --tls all three files: CERT,KEY,CA"
        if "EXPIRED" in reason or "BAD_CERTIFICATE" in reason:  # the latter is OpenSSL's alert for "not valid yet"
            advice += "; or check the clock of the server's machine"
        return TlsRefused(f"{where} does not accept this certificate ({what}); {advice}")
    return WireError(f"the TLS connection to {where} failed: {error}")


def describe(error: OSError) -> str:
    """Say why a client's handshake failed, for the server's journal."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the server does not trust the client's TLS certificate ({error.verify_message})"
    if isinstance(error, ssl.SSLError):
        return f"the TLS handshake failed ({str(error.reason or error).replace('_', ' ').lower()})"
    return "the client did not finish the TLS handshake; perhaps it does not trust the server's certificate"


def is_client_hello(first: bytes) -> bool:
    """Are these the first bytes of a TLS client? A plesio frame that begins with them would be too large."""
    return first[:3] in (b"\x16\x03\x01", b"\x16\x03\x03")


class _AlertingServer(ssl.SSLObject):
    """The server's side of a handshake. If it fails, the client gets the reason (a TLS alert).

    asyncio does not send the alert if the handshake raises the error at once, but it does if the handshake asks for more
    data. So this class first asks for more data. It raises the error when data arrives.
    """

    failed: ssl.SSLError | None = None

    def do_handshake(self) -> None:
        if self.failed is not None:
            raise self.failed
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            if "ALERT" in str(error.reason or ""):
                raise  # the client has sent an alert, so the server need not send one
            self.failed = error
            FAILED.get([]).append(error)  # so that the server reports this error even if the client disconnects now
            raise ssl.SSLWantReadError("the handshake failed; this error lets asyncio send the TLS alert") from error


def _context(protocol: int, cert: Path, key: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False  # see the module's docstring
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a trusted certificate need not be a root
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.sslobject_class = _AlertingServer
        context.num_tickets = 0  # no session tickets, because clients never resume a session
    if key is not None:
        try:
            context.load_cert_chain(cert, key, password=_no_password(key))
        except ssl.SSLError as error:
            if "MISMATCH" in str(error.reason or ""):
                raise UserError(f"the key {key} does not belong to the certificate {cert}; {NEW_SET}") from error
            raise UserError(f"{cert} and {key} are not a certificate and its key in PEM format: {error}") from error
    return context


def _no_password(key: Path) -> Any:
    def ask() -> str:
        raise UserError(f"the key {key} has a password; plesio needs a key without one, protected by `chmod 600`")

    return ask


def _trust(context: ssl.SSLContext, path: Path) -> None:
    try:
        context.load_verify_locations(path)
    except ssl.SSLError as error:
        raise UserError(f"{path} contains no certificate in PEM format: {error}") from error
    if len(context.get_ca_certs()) > MAX_CAS:
        raise UserError(
            f"{path} is a bundle of many CAs; plesio would trust every certificate that any of them signed, "
            f"so use a CA of your own; {NEW_SET}"
        )


def _first_certificate(path: Path) -> bytes:
    """Return the first certificate in a PEM file, converted to DER, so that `Tls.verify` can compare it."""
    begin, end = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
    body = path.read_text(errors="replace").partition(begin)[2].partition(end)[0]
    return ssl.PEM_cert_to_DER_cert(f"{begin}{body}{end}\n")


def _must_be_readable(path: Path) -> None:
    try:
        permissions.read(path)
    except OSError as error:
        raise UserError(f"cannot read --tls file {path}: {error.strerror}; check the path and its owner") from error


def _must_be_private(key: Path) -> None:
    if b"CERTIFICATE-----" in (content := key.read_bytes()) and b"PRIVATE KEY-----" not in content:
        raise UserError(f"{key} is a certificate, but the second file in --tls must be a key; the order is CERT,KEY,CA")
    if stat.S_IMODE(key.stat().st_mode) & 0o077:
        raise UserError(f"other users of this machine may read the key {key}; run `chmod 600 {key}`")


def _trusting(cert: Path, key: Path) -> ssl.SSLContext:
    """Return the TLS context of a client that accepts every server, to test the certificate of this process."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, cert, key)
    context.verify_mode = ssl.CERT_NONE
    return context


def _test_handshake(server: ssl.SSLContext, client: ssl.SSLContext, cert: Path, ca: Path | None) -> None:
    """Test the certificates with a real handshake in memory. Raises UserError."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)]
    try:
        for _ in range(4):
            for side in sides:
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in (EXPIRED, NOT_YET):
            which = f"{cert}, or that of its CA," if ca is not None else cert
            advice = f"{RENEW}; or " * (error.verify_code == EXPIRED) + check_clock(time.time())
            raise UserError(f"the certificate {which} is invalid: {error.verify_message}; {advice}") from error
        if error.verify_code == WRONG_PURPOSE and ca is None:
            raise UserError(f"the certificate {cert} is for clients only, and needs its CA; give CERT,KEY,CA") from error
        if error.verify_code == WRONG_PURPOSE and side.server_side:
            raise UserError(f"the certificate {cert} is for servers only; ask your CA for one with clientAuth") from error
        if error.verify_code == WRONG_PURPOSE:
            raise UserError(
                f"the certificate {cert} is for clients only, and this process is a server; {NEW_SET}; use one of --host"
            ) from error
        raise UserError(
            f"the certificate {cert} is not signed by the CA in {ca} ({error.verify_message}); {NEW_SET}"
        ) from error
    except ssl.SSLError as error:
        raise UserError(f"the certificate {cert} cannot be used for TLS 1.3: {error}; {NEW_SET}") from error
