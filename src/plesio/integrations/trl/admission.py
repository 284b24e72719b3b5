"""Admits new rollouts only if the trainer will use them within `max_staleness` versions. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from plesio.errors import UserError


@dataclass(frozen=True)
class RolloutAdmission:
    """The trainer takes samples in order, and closes a micro-batch when the next sample exceeds `token_budget`."""

    token_budget: int
    batches_per_version: int
    max_staleness: int

    def admits(self, lengths: Iterable[int], trainer_waits: bool) -> bool:
        """Will the trainer take all these samples within `max_staleness` versions? `lengths`: the most tokens of each."""
        batches, room = 0, 0
        for length in lengths:
            if length > room:
                batches, room = batches + 1, self.token_budget
            room -= length
        # A trainer that does not wait for a sample may have closed the last micro-batch of its version already.
        return batches + (not trainer_waits) <= self.max_staleness * self.batches_per_version

    def check(self, lengths: Sequence[int]) -> None:
        """Raise UserError if a group of samples could never be admitted."""
        if max(lengths) > self.token_budget:
            raise UserError(
                f"a prompt and its completion can have {max(lengths)} tokens, but token_budget is {self.token_budget}; "
                "raise token_budget, lower max_completion_length, or remove long prompts"
            )
        if not self.admits(lengths, trainer_waits=True):
            raise UserError(
                f"the {len(lengths)} rollouts of one prompt can have {sum(lengths)} tokens. The trainer cannot use them all "
                f"in max_staleness={self.max_staleness} versions of the model; increase max_staleness, token_budget or "
                "gradient_accumulation_steps, or decrease num_generations"
            )
