"""What a journal must know about a core. Cores import this module, so it does no I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec


class Fold[Fact, State]:
    """Describes how the facts of one core change its state, and how facts and state are encoded.

    `freeze`: turns the state into an object of the type `saved`, which msgpack can encode. `thaw`: turns it back.
    """

    def __init__(
        self, facts: Any, empty: Callable[[], State], apply: Callable[[State, Fact], None], saved: Any,
        freeze: Callable[[State], Any], thaw: Callable[[Any], State],
    ) -> None:  # fmt: skip
        self.decode_facts = msgspec.msgpack.Decoder(tuple[float, list[facts]]).decode
        self.decode_state = msgspec.msgpack.Decoder(saved).decode
        self.empty = empty
        self.apply = apply
        self.freeze = freeze
        self.thaw = thaw
