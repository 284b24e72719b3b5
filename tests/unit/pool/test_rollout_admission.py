"""The admission of rollouts for TRL keeps its bound, even if workers take no time at all."""

from __future__ import annotations

import random
from collections import deque

import pytest

from plesio.integrations.trl.admission import RolloutAdmission


@pytest.mark.parametrize("batches_per_version", [1, 3])
@pytest.mark.parametrize("max_staleness", [1, 2, 4])
def test_the_oldest_sample_is_exactly_as_old_as_allowed(batches_per_version: int, max_staleness: int) -> None:
    admission, rng = RolloutAdmission(20, batches_per_version, max_staleness), random.Random(0)
    admitted: deque[tuple[int, int]] = deque()  # (the most tokens, version)
    version = closed = filled = oldest = 0

    def admit(trainer_waits: bool) -> None:
        while admission.admits([*(n for n, _ in admitted), length := rng.randint(1, 20)], trainer_waits):
            admitted.append((length, version))

    for _ in range(2000):
        admit(trainer_waits=True)
        most, born = admitted.popleft()
        oldest, length = max(oldest, version - born), rng.choice([most, rng.randint(1, most)])
        closed, filled = (closed + 1, length) if filled + length > 20 else (closed, filled + length)
        admit(trainer_waits=False)
        version = closed // batches_per_version
    assert oldest == max_staleness
