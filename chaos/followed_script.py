"""A training script for tests of followers. Its model has buffers, tied weights and frozen parameters.

Run it with one learner and `localsgd(every=1)`, `async` or `sync`: then the learner holds each version, and appends its
fingerprint to the file `versions`. The script ends when the file `end` exists. Argument: seconds between two steps.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path

import torch
from torch import Tensor, nn

import plesio

WIDTH = 48


def build() -> nn.Module:
    first, tied, frozen = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
    tied.weight = first.weight
    return nn.Sequential(first, nn.BatchNorm1d(WIDTH), nn.Tanh(), tied, frozen.requires_grad_(False))


def fingerprint(state: Mapping[str, Tensor]) -> str:
    """Return a digest of all bits of a state_dict."""
    parts = (state[name].reshape(-1).view(torch.uint8).numpy().tobytes() for name in sorted(state))
    return sha256(b"".join(parts)).hexdigest()[:16]


def read_versions(path: Path) -> dict[tuple[int, int], str]:
    """Return (lineage, number) -> fingerprint from the complete lines of a file such as `versions`."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return {(int(lineage), int(number)): mark for lineage, number, mark in map(str.split, reversed(lines))}


def main() -> None:
    model = build()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.05)
    run = plesio.join()
    learner = run.learner(model, optimizer)
    engine = run._joined("version")
    Path("access").write_text(f"{run.address} {run.follow_token}")
    with Path("versions").open("a", buffering=1) as versions:
        while True:
            engine.replica.show_base()  # without the encoding errors that the learner has not pushed yet
            assert engine.push_log.base is not None
            versions.write(f"{engine.push_log.base.lineage} {run.version} {fingerprint(model.state_dict())}\n")
            engine.replica.hide_base()
            if Path("end").exists():
                return
            time.sleep(float(sys.argv[1]))
            x = torch.randn(8, WIDTH)
            optimizer.zero_grad()
            (model(x) - x).square().mean().backward()
            optimizer.step()
            learner.step(tokens=8)


if __name__ == "__main__":
    main()
