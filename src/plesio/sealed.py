"""Stores bytes with their checksum, so that a reader notices if a disk has changed them."""

from __future__ import annotations

from xxhash import xxh3_64_digest

MARK = b"\xc1\xff\xff\xff\xff"  # neither msgpack nor an encoded value begins like this
START = len(MARK) + 8


def header(data: bytes | memoryview) -> bytes:
    """Return the bytes to write before `data`."""
    return MARK + xxh3_64_digest(data)


def content(stored: bytes) -> memoryview | None:
    """Return the data behind the header; None if it is damaged. Older files have no header, and are returned whole."""
    if not stored.startswith(MARK):
        return memoryview(stored)
    data = memoryview(stored)[START:]
    return data if stored.startswith(header(data)) else None
