"""Writes a datetime as text, such as `2027-03-26T12:00:00+01:00 Europe/Berlin`. An F after the time stands for fold=1."""

from __future__ import annotations

import re
from datetime import datetime, time

from plesio.errors import CannotSend, ValueRefused

_ZONE = r"[A-Za-z][A-Za-z0-9_+-]{0,31}(/[A-Za-z][A-Za-z0-9_+-]{0,31}){0,3}"  # zoneinfo opens a file with this name


def write(value: datetime) -> str:
    """Return the datetime as text. Raises CannotSend if its zone has daylight saving time, but no name."""
    text, zone = value.isoformat() + "F" * value.fold, value.tzinfo
    if zone is None:
        return text
    if isinstance(key := getattr(zone, "key", None), str) and re.fullmatch(_ZONE, key):
        return f"{text} {key}" if zone.utcoffset(None) is None else text  # a fixed offset needs no name
    if any(value.replace(month=month, day=15).utcoffset() != value.utcoffset() for month in (1, 7)):
        raise CannotSend(
            f"a datetime with a {type(zone).__name__} would lose its daylight saving time; send "
            "value.astimezone(zoneinfo.ZoneInfo(NAME)), or value.astimezone(datetime.UTC)"
        )
    return text


def write_time(value: time) -> str:
    """Return a time of day as text. Raises CannotSend if that would lose its zone."""
    if value.tzinfo is not None and value.utcoffset() is None:
        raise CannotSend("a time without a date would lose its zone; send a datetime")
    return value.isoformat()


def read(text: str) -> datetime:
    """Return the datetime. If this machine has other rules for its zone, keep the instant. Raises ValueRefused."""
    text, _, key = text.partition(" ")
    value = datetime.fromisoformat(text.removesuffix("F")).replace(fold=text.endswith("F"))
    if not key:
        return value
    if not re.fullmatch(_ZONE, key):
        raise ValueRefused(f"{key[:40]!r} is not the name of a time zone")
    from zoneinfo import ZoneInfo

    try:
        in_zone = value.replace(tzinfo=ZoneInfo(key))
    except (KeyError, OSError) as error:
        raise ValueRefused(f"this machine does not know the time zone {key}; run `pip install -U tzdata` on it") from error
    return in_zone if in_zone.utcoffset() == value.utcoffset() else value.astimezone(in_zone.tzinfo)
