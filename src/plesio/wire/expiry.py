"""Reads when the certificates of `--tls` expire. The standard library cannot read the dates of every certificate file."""

from __future__ import annotations

import base64
import datetime
import re
import time
from pathlib import Path
from typing import NamedTuple

HOUR_S, DAY_S = 3600, 86400
WARNING_S = 30 * DAY_S  # warnings begin this long before the end, but only in the last third of a certificate's lifetime
RENEW = "renew it with `plesio cert DIR --renew`, and copy the new files over the old ones"
PEM = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.S)
SEQUENCE, UTC_TIME = 0x30, 0x17  # tags of DER


def check_clock(now_s: float) -> str:
    """Return the advice for a certificate whose dates do not fit this machine's time."""
    return f"check this machine's clock, which shows {time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime(now_s))}"


class Expiry(NamedTuple):
    """The period in which a certificate in the file `path` is valid, as Unix times."""

    path: Path
    begins_s: int
    ends_s: int

    def is_near(self, now_s: float) -> bool:
        return self.ends_s - now_s < min(WARNING_S, (self.ends_s - self.begins_s) / 3)

    def describe(self, now_s: float) -> str:
        """Say when the certificate expires. The text changes daily, and hourly within two days of the end."""
        apart_s = abs(self.ends_s - now_s)
        span = f"{apart_s // DAY_S:.0f} days" if apart_s >= 2 * DAY_S else f"{apart_s // HOUR_S:.0f} hours"
        span = "less than 2 hours" if apart_s < 2 * HOUR_S else span
        when = f"expires in {span}" if now_s < self.ends_s else f"expired {span} ago"
        return f"the certificate {self.path} {when} ({time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime(self.ends_s))})"


def first_expiry(cert: Path, ca: Path | None) -> Expiry:
    """Return the certificate that expires first, from files that OpenSSL has accepted.

    Expired certificates beside a valid one in the same file are ignored, such as an old CA beside the new one.
    """
    found: list[Expiry] = []
    for path in filter(None, (cert, ca)):
        in_file = [Expiry(path, *_validity(base64.b64decode(body))) for body in PEM.findall(path.read_bytes())]
        found += [one for one in in_file if one.ends_s > time.time()] or in_file
    return min(found, key=lambda one: one.ends_s)


def _validity(certificate: bytes) -> list[int]:
    """Return notBefore and notAfter of a certificate in DER; see RFC 5280, section 4.1."""
    signed = _elements(_elements(certificate)[0][1])[0][1]
    _algorithm, _issuer, validity, *_ = (content for tag, content in _elements(signed) if tag == SEQUENCE)
    return [_unix_s(tag, content.decode()) for tag, content in _elements(validity)]


def _unix_s(tag: int, text: str) -> int:
    century = "" if tag != UTC_TIME else "19" if text >= "50" else "20"
    return int(datetime.datetime.fromisoformat(f"{century}{text[:-7]}T{text[-7:]}").timestamp())


def _elements(data: bytes) -> list[tuple[int, bytes]]:
    """Split DER into the tags and contents of its consecutive elements."""
    elements = []
    while data:
        start, size = 2, data[1]
        if size >= 0x80:  # the low bits tell how many bytes the size has
            start += size & 0x7F
            size = int.from_bytes(data[2:start])
        elements.append((data[0], data[start : start + size]))
        data = data[start + size :]
    return elements
