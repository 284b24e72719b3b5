"""Random numbers: which ones all learners share, and which ones must differ between them."""

from __future__ import annotations

import copy
import os
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from plesio.processes import forked_seeds
from plesio.processes.launcher import SEED_VARIABLE

GENERATORS = torch.Generator, random.Random, np.random.Generator, np.random.RandomState
_learner = [0, 0]  # the arguments of `separate`; like the global generators, they belong to the process


def mix(*numbers: int) -> int:
    """Return a seed below 2**32 that depends on all the numbers."""
    return int(np.random.SeedSequence([n % 2**64 for n in numbers]).generate_state(1)[0])


def separate(index: int, version: int) -> None:
    """Give this learner random numbers of its own, in torch, numpy and Python.

    The first learner of a new run keeps the numbers of the script. `version`: how many rounds the run had before the
    learner joined; so a learner that comes back does not repeat its numbers.
    """
    _learner[:] = index, version
    if index == 0 and version == 0:
        return
    torch.manual_seed(mix(torch.initial_seed(), index, version))
    np.random.seed(mix(int(np.random.get_state()[1][0]), index, version))
    random.seed(mix(random.getrandbits(64), index, version))


def separate_unused() -> None:
    """Give this learner random numbers of its own, unless its script has seeded them, or has used those of numpy or Python.

    plesio starts all learners with the same seed. But a script that does not call `run.prepare` expects that each
    learner gets different random numbers.
    """
    forked_seeds.reseed_torch()
    seed = int(os.environ.get(SEED_VARIABLE) or 0)
    if random.getstate() == random.Random(seed).getstate():
        random.seed()
    _, key, position, *_ = np.random.get_state()
    _, unused, start, *_ = np.random.RandomState(seed).get_state()
    if np.array_equal(key, unused) and position == start:
        np.random.seed()


def separated(generator: torch.Generator) -> torch.Generator:
    """Return a new generator that differs between learners, and between calls. Draws a number from `generator`."""
    drawn = int(torch.empty((), dtype=torch.int64, device=generator.device).random_(generator=generator))
    return torch.Generator(generator.device).manual_seed(mix(drawn, *_learner))


def has_generator(owner: Any) -> bool:
    """Return whether an attribute of this object, or of its class, is a random-number generator."""
    values = *getattr(owner, "__dict__", {}).values(), *vars(type(owner)).values()
    return any(isinstance(x, GENERATORS) for x in values)


def reseed(owners: Sequence[Any], seed: int, streams: dict[int, int]) -> None:
    """Seed all generators among these objects and their attributes.

    Two generators get the same seed only if the script gave them the same seed.
    `streams` remembers which generators share a seed. The first call fills it; pass the same dict in each call.
    """
    found = [(x, *item) for x in owners for item in getattr(x, "__dict__", {}).items() if isinstance(item[1], GENERATORS)]
    found += [(None, "", x) for x in owners if isinstance(x, GENERATORS)]  # a list or a dict may hold them
    starts, seeded = dict[object, int](), dict[int, Any]()
    for owner, name, value in found:
        if isinstance(value, random.SystemRandom):  # it has no state
            continue
        if id(value) not in seeded:
            stream = streams.setdefault(len(seeded), starts.setdefault(_start_of(value), len(starts)))
            seeded[id(value)] = _seeded(value, mix(seed, stream) if stream else seed)
        if (new := seeded[id(value)]) is value:
            continue
        if owner is not None:
            setattr(owner, name, new)
        else:  # a generator of numpy that cannot be replaced
            bits = value._bit_generator
            bits.state = type(bits)(copy.deepcopy(new._bit_generator).random_raw()).state


def _start_of(generator: Any) -> object:
    if isinstance(generator, torch.Generator):
        return generator.initial_seed()
    if isinstance(generator, random.Random):
        return generator.getstate()
    return str(generator.bit_generator.state if isinstance(generator, np.random.Generator) else generator.get_state())


def _seeded(generator: Any, seed: int) -> Any:
    if isinstance(generator, torch.Generator):
        return generator.manual_seed(seed)
    if isinstance(generator, random.Random):
        generator.seed(seed)
        return generator
    return np.random.default_rng(seed) if isinstance(generator, np.random.Generator) else np.random.RandomState(seed)


@contextmanager
def shared(seed: int) -> Iterator[None]:
    """Within the block, random numbers depend only on `seed`. Afterwards, torch, numpy and Python continue as before."""
    with restored(), of_torch(seed):
        np.random.seed(seed)
        random.seed(seed)
        yield


@contextmanager
def restored() -> Iterator[None]:
    """After the block, torch, numpy and Python continue as if the block had drawn no random numbers."""
    before = np.random.get_state(), random.getstate()
    try:
        with of_torch(None):
            yield
    finally:
        np.random.set_state(before[0])
        random.setstate(before[1])


@contextmanager
def of_torch(seed: int | None) -> Iterator[None]:
    """Seed torch's global generators for the block, unless `seed` is None. Afterwards, they continue as before.

    This includes the generators of the GPUs, if CUDA has started.
    """
    before = [(x, x.get_state()) for x in (torch.default_generator, *torch.cuda.default_generators)]
    try:
        if seed is not None:
            for generator, _ in before:
                generator.manual_seed(seed)
        yield
    finally:
        for generator, state in before:
            generator.set_state(state)
