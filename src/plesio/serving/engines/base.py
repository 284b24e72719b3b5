"""The interface of engines. A replica calls all methods from one thread."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from plesio.serving.messages import RequestOutput, ServeRequest


class InvalidRequest(Exception):
    """The client has made a mistake. The message tells it what to change."""


class Engine(Protocol):
    """Runs many requests on one model, a short step at a time. One version of the model makes a request's whole output."""

    @property
    def versions(self) -> tuple[str, ...]:
        """The versions with which the engine can continue a request. The last one gets new requests."""

    @property
    def busy(self) -> bool:
        """Whether `step` has work to do."""

    def submit(self, request: ServeRequest) -> None:
        """Accept a request; its `version` is '' or one of `versions`. Raises InvalidRequest."""

    def cancel(self, id: int) -> None:
        """Drop a request. Does nothing if the request has ended."""

    def allow(self, id: int, count: int) -> None:
        """Record that a stream's client has read `count` items, so that the stream can make further ones."""

    def update(self, version: str, modules: Sequence[Any]) -> None:
        """Take over the torch modules of a version. A later `step` switches to it, unless a newer version replaces it."""

    def step(self) -> list[RequestOutput]:
        """Run one batch, and return its outputs."""

    def close(self) -> None:
        """Drop all requests, and release what the engine holds outside of this process."""
