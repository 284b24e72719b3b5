"""Functions of test_trl.py that other processes import."""

import itertools
import os
import signal

from plesio.integrations.trl.generation import generate
from plesio.pool.worker import context

CALLS = itertools.count(1)


def generate_or_die(*arguments):
    """The worker 'doomed' is killed during its twelfth task."""
    turns = generate(*arguments)
    if context.slot().node == "doomed" and next(CALLS) == 12:
        os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)
    return turns


def by_position(completions, **_):
    """Rewards that are equal only in every fifth group, so that the test knows how many samples it must get."""
    return [0.0] * len(completions) if next(CALLS) % 5 == 0 else list(range(len(completions)))


def raising(completions, **_):
    if next(CALLS) == 9:
        raise StopIteration("no grader is left")  # the hardest exception for asyncio
    return list(range(len(completions)))


def crashing(**_):
    os.kill(os.getpid(), signal.SIGKILL)
