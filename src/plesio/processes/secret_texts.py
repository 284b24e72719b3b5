"""Removes secrets from a log or an error's message, before others can read it. A script may print its environment."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from urllib.parse import unquote

SECRET_NAME = re.compile(r"(SECRET|TOKEN|PASSWORD|KEY)$", re.I)  # of environment variables that are removed from logs
URL_PASSWORD = re.compile(r"://(?=[^/:\s]*:(\S+@))")  # in any environment variable; a user's name can contain @
URL_OPTION = re.compile(r"(?:SECRET|TOKEN|PASSWORD|KEY)=(?=([^&\s]+))", re.I)  # the same, as in `?password=...`
# A log can have lines from an earlier command. This command does not know those secrets, but can find them by their names.
PRINTED_SECRET = re.compile(rb"(PLESIO_\w{1,40}\W{1,80})[0-9a-f]{32,}( [0-9a-f]{32,})*")
MIN_SECRET_CHARACTERS = 4  # a shorter value, such as the 1 of a switch, occurs everywhere in a log


def without_secrets(log: bytes, known: Collection[str] = (), shortest: int = MIN_SECRET_CHARACTERS) -> bytes:
    """Replace the `known` secrets, plesio's tokens, and the secrets of this process's environment."""
    found = [value.strip() for name, value in os.environ.items() if SECRET_NAME.search(name)]
    in_urls = [x for value in (*os.environ.values(), *known) for x in _passwords_in(value)]
    secrets = {x for x in (*known, *found, *in_urls, *map(unquote, in_urls)) if len(x) >= shortest}
    secrets |= {repr(x)[1:-1] for x in secrets}  # as in `print(os.environ)`, which escapes line breaks
    for secret in sorted(secrets, key=len, reverse=True):  # one secret can contain another
        log = log.replace(os.fsencode(secret), b"[secret]")
    return PRINTED_SECRET.sub(rb"\1[secret]", log)


def text_without_secrets(text: str, known: Collection[str] = ()) -> str:
    """Like `without_secrets`, for a message. It keeps short values, so that `SORT_KEY=model` does not garble it."""
    return without_secrets(text.encode(errors="backslashreplace"), known, shortest=8).decode(errors="replace")


def _passwords_in(value: str) -> list[str]:
    """Return each text in a variable's value that may be a password. A separator may also be a part of the password."""
    rests = [(x, "@") for x in URL_PASSWORD.findall(value)] + [(x, "[;,\"']|$") for x in URL_OPTION.findall(value)]
    return [rest[: end.start()] for rest, separator in rests for end in re.finditer(separator, rest)]
