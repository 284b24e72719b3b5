"""What the synchronizer keeps for followers: the last image of each stream, and the changes between recent versions."""

from __future__ import annotations

from typing import NamedTuple

from plesio.training.followers.messages import NewWeights, WeightsLabel

CHANGES = 256  # how many changes a stream keeps at most

Change = tuple[NewWeights, bytes]  # a message and its payload


class CapturedImage(NamedTuple):
    """An image, and the file and the digest of its frozen parameters."""

    label: WeightsLabel
    image: bytes
    frozen: bytes
    frozen_digest: str


class StreamHistory:
    """The recent past of one stream. All followers share it, so its size does not depend on them. No I/O."""

    def __init__(self) -> None:
        self.captured: CapturedImage | None = None
        self.changes: dict[str, Change] = {}  # key: the id of the image that the change makes; oldest first
        self._size_bytes = 0

    def add(self, message: NewWeights, payload: bytes, image_bytes: int) -> list[bytes]:
        """Keep a change. Drop old changes as far as a whole image is smaller, and return their payloads."""
        self.changes[message.label.id] = message, payload
        self._size_bytes += len(payload) + len(message.buffers)
        dropped = []
        while len(self.changes) > CHANGES or (len(self.changes) > 2 and self._size_bytes > image_bytes):
            message, payload = self.changes.pop(next(iter(self.changes)))
            self._size_bytes -= len(payload) + len(message.buffers)
            dropped.append(payload)
        return dropped

    def first_change(self, have: WeightsLabel | None, goal: WeightsLabel) -> Change | None:
        """Return the first of the changes that lead from `have` to `goal`; None if one of them is missing."""
        id = goal.id
        for _ in self.changes:
            if have is None or id not in self.changes:
                break
            change = self.changes[id]
            id = change[0].base
            if id == have.id:
                return change
        return None
