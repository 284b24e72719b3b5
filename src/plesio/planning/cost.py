"""Formulas for the cost of communication, stragglers, queues, faults and energy. Each names its simplifications.

Sizes are in bytes, speeds of links in bits per second, and times in seconds. `plesio.planning.sweep` makes a table and a
plot of any of them. All raise UserError for an argument that is out of range.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Callable, Sequence

from plesio.errors import UserError

_POSITIVE = ("per_s", "nodes", "shards", "servers", "group", "workers", "mtbf_s", "interval_s", "factor", "load")


def _checked[**P](formula: Callable[P, float]) -> Callable[P, float]:
    """Refuse negative numbers, and 0 for an argument whose name ends with an entry of _POSITIVE."""
    signature = inspect.signature(formula)

    @functools.wraps(formula)
    def checked(*args: P.args, **kwargs: P.kwargs) -> float:
        for name, value in signature.bind(*args, **kwargs).arguments.items():
            positive = name.endswith(_POSITIVE)
            if isinstance(value, int | float) and not (value > 0 if positive else value >= 0):
                raise UserError(f"{formula.__name__}: {name}={value} must be {'above' if positive else 'at least'} 0")
        return formula(*args, **kwargs)

    return checked


# -- communication


@_checked
def ring_all_reduce_s(size_bytes: float, nodes: int, bits_per_s: float, latency_s: float = 0.0) -> float:
    """Return the time of an all-reduce in a ring: 2(p-1)a + 2n(p-1)/(pB). Leaves out the additions and unequal links.

    In these formulas, n is the size, p the number of nodes, a the latency, and B a link's speed.
    """
    return 2 * (nodes - 1) * (latency_s + 8 * size_bytes / (nodes * bits_per_s))


@_checked
def tree_all_reduce_s(size_bytes: float, nodes: int, bits_per_s: float, latency_s: float = 0.0) -> float:
    """Return the time of an all-reduce in a binomial tree: 2 ceil(log2 nodes) (latency + size / speed).

    Assumes that a node receives all the data before it sends any of it on.
    """
    return 2 * math.ceil(math.log2(nodes)) * (latency_s + 8 * size_bytes / bits_per_s)


@_checked
def server_transfer_s(size_bytes: float, nodes: int, bits_per_s: float, shards: int = 1) -> float:
    """Return the time of one direction between all nodes and a parameter server: pn/(SB).

    Each of the server's shards has a link of `bits_per_s`. The estimate ignores latency and the nodes' own links.
    """
    return 8 * nodes * size_bytes / (shards * bits_per_s)


@_checked
def hierarchical_all_reduce_s(
    size_bytes: float, nodes: int, group: int, inside_bits_per_s: float, bits_per_s: float, inside_latency_s: float = 0.0,
    latency_s: float = 0.0,
) -> float:  # fmt: skip
    """Return the time of a reduce-scatter in each group, a ring between the groups on n/g, and an all-gather.

    `group`: nodes in each group. `bits_per_s`: one node's speed to the other groups.
    If a group shares one link, divide that link's speed by `group`.
    """
    inside_s = ring_all_reduce_s(size_bytes, group, inside_bits_per_s, inside_latency_s)
    return inside_s + ring_all_reduce_s(size_bytes / group, math.ceil(nodes / group), bits_per_s, latency_s)


@_checked
def exposed_s(communication_s: float, slack_s: float) -> float:
    """Return how long a learner waits for a transfer if it computes for `slack_s` meanwhile. Omits the CPU's work on it."""
    return max(0.0, communication_s - slack_s)


@_checked
def tcp_bits_per_s(round_trip_s: float, drop: float, segment_bytes: float = 1448) -> float:
    """Return the most that one TCP connection moves if this share of its packets is lost (Mathis 1997). BBR moves more."""
    return 8 * segment_bytes * math.sqrt(1.5 / drop) / round_trip_s if drop and round_trip_s else math.inf


# -- stragglers: how long does the slowest of several workers take?


@_checked
def slowest_normal_s(mean_s: float, deviation_s: float, workers: int) -> float:
    """Return an upper bound for the expected time of the slowest worker, if times are normally distributed.

    The bound is the mean plus sqrt(2 ln(workers)) deviations.
    For 8 workers, the bound is 2.04 deviations above the mean, while the expected time is only 1.42 above it.
    """
    return mean_s + deviation_s * math.sqrt(2 * math.log(workers))


@_checked
def slowest_exponential_s(mean_s: float, workers: int) -> float:
    """Return the expected maximum of independent exponential times: mean_s * (1 + 1/2 + ... + 1/workers).

    Unlike real steps, such times can be close to 0.
    """
    return mean_s * sum(1 / n for n in range(1, workers + 1))


@_checked
def slowest_pareto_s(least_s: float, shape: float, workers: int) -> float:
    """Return the slowest worker's expected time. Times have a Pareto distribution from `least_s`; infinite if shape <= 1."""
    if shape <= 1:
        return math.inf
    return least_s * math.exp(math.lgamma(workers + 1) + math.lgamma(1 - 1 / shape) - math.lgamma(workers + 1 - 1 / shape))


@_checked
def slowest_markov_s(fast_s: float, slow_s: float, to_slow: float, to_fast: float, workers: int) -> float:
    """Return the expected step time of the slowest worker, if each worker switches between fast and slow.

    `to_slow`, `to_fast`: the probabilities of a switch in each step.
    In reality, slow steps come in a row. The formula ignores this, which matters for strategies with local steps.
    """
    all_fast = (to_fast / (to_slow + to_fast) if to_slow else 1.0) ** workers
    return all_fast * fast_s + (1 - all_fast) * slow_s


# -- queues


@_checked
def erlang_c(arrivals_per_s: float, service_s: float, servers: int) -> float:
    """Return the probability that a request waits in an M/M/c queue. Assumes Poisson arrivals and exponential service."""
    offered, blocked = arrivals_per_s * service_s, 1.0
    if offered >= servers:
        return 1.0
    for count in range(1, servers + 1):  # Erlang B, without factorials
        blocked = offered * blocked / (count + offered * blocked)
    return blocked / (1 - offered / servers * (1 - blocked))


@_checked
def erlang_wait_s(arrivals_per_s: float, service_s: float, servers: int) -> float:
    """Return the mean wait before the service in an M/M/c queue; infinite if the servers cannot keep up."""
    spare = servers - arrivals_per_s * service_s
    return erlang_c(arrivals_per_s, service_s, servers) * service_s / spare if spare > 0 else math.inf


@_checked
def little_length(arrivals_per_s: float, time_s: float) -> float:
    """Return L = lambda W, the mean number of requests in any stable system. It says nothing about the peak."""
    return arrivals_per_s * time_s


@_checked
def kingman_wait_s(utilisation: float, service_s: float, arrival_cv: float = 1.0, service_cv: float = 1.0) -> float:
    """Return the approximate mean wait for one server. It is precise only at a high load.

    `arrival_cv`, `service_cv`: standard deviation / mean of the times between arrivals, and of the service times.
    """
    return utilisation / (1 - utilisation) * (arrival_cv**2 + service_cv**2) / 2 * service_s if utilisation < 1 else math.inf


# -- faults and energy


@_checked
def checkpoint_interval_s(checkpoint_s: float, mtbf_s: float) -> float:
    """Return the interval between checkpoints that wastes the least time: sqrt(2 * checkpoint_s * mtbf_s) (Young 1974).

    `mtbf_s`, the mean time between failures, must be far longer than `checkpoint_s`.
    """
    return math.sqrt(2 * checkpoint_s * mtbf_s)


@_checked
def checkpoint_waste(checkpoint_s: float, interval_s: float, mtbf_s: float, restart_s: float = 0.0) -> float:
    """Return the wasted share of time, C/tau + tau/(2M) + R/M, but at most 1. Leaves out faults during a restart."""
    return min(1.0, checkpoint_s / interval_s + (interval_s / 2 + restart_s) / mtbf_s)


@_checked
def energy_j(phases: Sequence[tuple[float, float]], size_bytes: float = 0.0, joules_per_byte: float = 0.0) -> float:
    """Return the integral of the power, plus the network's energy. `phases`: (watts, seconds). Leaves out the cooling."""
    return sum(watts * seconds for watts, seconds in phases) + size_bytes * joules_per_byte


# -- the textbook models


@_checked
def response_time_s(work_s: float, work_per_s: float) -> float:
    """Return the time until the work is done, `work_s / work_per_s`. Leaves out queues, stragglers and serial parts.

    Textbooks write T = L/W. For example, 10 workers do 100 s of work in 10 s.
    """
    return work_s / work_per_s


@_checked
def concurrency(tasks: float, workers: float) -> float:
    """Return the number of tasks per worker. Assumes that all tasks take equally long, and that a task can be split.

    Textbooks write P = N/W.
    """
    return tasks / workers


@_checked
def recovery_share(recovered: float, load: float) -> float:
    """Return the share of tasks to repeat, `recovered / load`. Leaves out the time that it takes to notice a fault."""
    return recovered / load


@_checked
def resources(work_s: float, nodes: int, recovered_s: float = 0.0, overhead_s: float = 0.0) -> float:
    """Return C = f(L, N, R) in machine seconds: the work, the repeated work, and each node's overhead.

    The sum is the simplest form of f. It leaves out the time in which nodes wait.
    """
    return work_s + recovered_s + nodes * overhead_s


@_checked
def transfer_s(count: float, size_bytes: float, bits_per_s: float) -> float:
    """Return the time to send `count` values of `size_bytes` each through a single server. Leaves out the latency.

    Textbooks write t1 = NM/B.
    The bandwidth is in bits, not bytes: a million values of 4096 bytes take 0.328 s at 100 Gbit/s, not 0.041 s.
    """
    return 8 * count * size_bytes / bits_per_s


@_checked
def synchronous_s(steps: int, count: float, size_bytes: float, bits_per_s: float) -> float:
    """Return the transfer time of `steps` synchronous steps, `steps * transfer_s(...)`, without computing or stragglers.

    Textbooks write t2 = S t1.
    """
    return steps * transfer_s(count, size_bytes, bits_per_s)


@_checked
def asynchronous_s(count: float, size_bytes: float, bits_per_s: float, factor: float) -> float:
    """Return `transfer_s(...) / factor`. Asynchrony moves the same bytes, and only hides their time; see `exposed_s`.

    Textbooks write t3 = NM/(BA).
    """
    return transfer_s(count, size_bytes, bits_per_s) / factor


@_checked
def efficiency(steps: int, factor: float) -> float:
    """Return `asynchronous_s / synchronous_s`, which is `1 / (steps * factor)`. *Lower* is better. Leaves out quality.

    Textbooks write E = t3/t2.
    """
    return asynchronous_s(1, 1, 1, factor) / synchronous_s(steps, 1, 1, 1) if steps else math.inf
