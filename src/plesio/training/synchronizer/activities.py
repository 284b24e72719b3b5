"""What the synchronizer is doing, so that the run's commands can name the work that takes long or hangs."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator

WORDS = {  # class name of an order -> what the synchronizer does to carry it out
    "LoadState": "loading a snapshot", "CloseRound": "merging a round", "TakeSnapshot": "writing a snapshot",
    "SendState": "packing the model for a learner", "TakeUpload": "storing an uploaded model",
    "WriteModel": "writing the final model",
}  # fmt: skip


class Activities:
    """The pieces of work that have begun and not ended. Owned by the synchronizer's event loop."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._open: dict[int, str] = {}

    @contextlib.contextmanager
    def doing(self, words: str) -> Iterator[None]:
        number = next(self._numbers)
        self._open[number] = words
        try:
            yield
        finally:
            del self._open[number]

    def carrying_out(self, order: object) -> contextlib.AbstractContextManager[None]:
        return self.doing(WORDS.get(type(order).__name__, "carrying out an order"))

    def oldest(self) -> tuple[int, str]:
        """Return the number and the description of the oldest piece; (0, '') if there is none."""
        return next(iter(self._open.items()), (0, ""))
