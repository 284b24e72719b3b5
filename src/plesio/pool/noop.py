"""Tasks that compute nothing, for `Client.put`, benchmarks and tests of a pool."""

from __future__ import annotations


def noop(*args: object) -> None:
    """Accept any arguments and return None."""


def identity(value: object) -> object:
    """Return the argument."""
    return value
