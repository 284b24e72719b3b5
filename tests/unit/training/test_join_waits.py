"""`plesio join` starts before the run that it joins."""

from __future__ import annotations

import asyncio
import math
import socket
from pathlib import Path

import pytest

from plesio.errors import UserError
from plesio.training.launch import joiner


@pytest.mark.parametrize(("lost_s", "limit_s"), [(2.0, 2), (math.inf, 1)], ids=["command", "task of a pool"])
def test_join_says_that_it_waits_for_the_run_and_ends_at_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost_s: float, limit_s: int
) -> None:
    monkeypatch.setattr(joiner, "SILENT_S", 0.1)
    monkeypatch.setattr(joiner, "REACH_S", 1.0)
    said = list[str]()

    async def join(address: tuple[str, int]) -> None:
        joining = joiner.Joining(coordinator=address, token="t", folder=tmp_path, names=("a",), script="", lost_s=lost_s)
        await joiner.Joiner(joining, lambda status: None, said.append).run()

    with socket.socket() as closed, pytest.raises(UserError, match=f"no run answered at .* within {limit_s} s"):
        closed.bind(("127.0.0.1", 0))
        asyncio.run(join(closed.getsockname()))
    assert len(said) == 1 and said[0].startswith(f"waiting up to {limit_s} s for a run") and "plesio doctor" in said[0]
