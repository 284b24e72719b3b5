"""Chooses how regional synchronizers pass sums up to the run's synchronizer, and versions down from it. Pure.

In a star, each one talks to the run's synchronizer. In a tree, each has two below it. In a ring, they form one chain:
sums travel along it in one direction, and versions in the other. All pass on a chunk as soon as they have it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

ROOT = ""  # the name of the run's synchronizer
CHILDREN = {"star": 1 << 30, "tree": 2, "ring": 1}  # topology -> how many synchronizers are directly below one
CHUNK_BYTES = 64 << 10  # in a chunk of a version
CHUNK_VALUES = 1 << 16  # in a chunk of a sum
GAIN = 0.8  # another topology than the star must take at most this share of its time, because it has more ways to fail


class SiteLink(NamedTuple):
    """The measured link of a regional synchronizer. `listens`: whether other machines can connect to it."""

    name: str
    bytes_per_s: float = 1.0
    round_trip_s: float = 0.0
    listens: bool = True


def parents(topology: str, sites: Sequence[SiteLink]) -> dict[str, str]:
    """Return the parent of each site. Faster sites are nearer to the root, because they serve others."""
    order = [ROOT, *(site.name for site in sorted(sites, key=lambda x: (-x.bytes_per_s, x.name)) if site.listens)]
    found = {name: order[number // CHILDREN[topology]] for number, name in enumerate(order[1:])}
    return {site.name: found.get(site.name, ROOT) for site in sites}


def path(parent_of: dict[str, str], name: str) -> list[str]:
    """Return a site and the sites above it, without the root."""
    return [] if name == ROOT else [name, *path(parent_of, parent_of[name])]


def transfer_s(topology: str, sites: Sequence[SiteLink], root_bytes_per_s: float, size_bytes: float) -> float:
    """Estimate how long a sum of this size takes to reach the root: the busiest link's time, plus the longest path's."""
    parent_of, by_name = parents(topology, sites), {site.name: site for site in sites}
    rates, children = {ROOT: root_bytes_per_s} | {x.name: x.bytes_per_s for x in sites}, Counter(parent_of.values())
    busiest_s = max(max(1, children[name]) * size_bytes / rate for name, rate in rates.items())
    hop_s = {x.name: x.round_trip_s + min(size_bytes, CHUNK_BYTES) / x.bytes_per_s for x in sites}
    return busiest_s + max((sum(hop_s[above] for above in path(parent_of, name)) for name in by_name), default=0.0)


def choose(sites: Sequence[SiteLink], root_bytes_per_s: float, size_bytes: float) -> str:
    """Return the fastest topology for sums of this size."""
    times = {topology: transfer_s(topology, sites, root_bytes_per_s, size_bytes) for topology in CHILDREN}
    best = min(times, key=times.__getitem__)
    return best if times[best] <= GAIN * times["star"] else "star"
