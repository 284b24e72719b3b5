"""Simulate machines on one switch with network namespaces. Each machine has an address, and a link that can be slow or cut.

This needs the programs `ip` and `tc`, and the right to create namespaces: see permission.py.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from plesio.processes import delay

BURST = "32kb"
QUEUE = "400ms"  # packets that would wait longer than this for the link are dropped


def shell(*words: str) -> str:
    """Run a command and return its output. Raises CalledProcessError if the command fails."""
    return subprocess.run(words, check=True, capture_output=True, text=True, timeout=20).stdout


def port(letter: str) -> str:
    """Return the name of the switch's port to which the machine `letter` is connected."""
    return f"port-{letter}"


class Machines:
    """Machines a, b, c ... with the addresses 10.77.0.1, .2, .3 ... Owns a namespace for each machine and for the switch."""

    def __init__(self, letters: str = "abc", round_trip_s: float = 0.0) -> None:
        self.round_trip_s = round_trip_s  # between two machines
        self._taps: list[int] = []
        self._delay: subprocess.Popen[bytes] | None = None
        self.names = {letter: f"plesio-{os.getpid()}-{letter}" for letter in letters}
        self.hub = f"plesio-{os.getpid()}-hub"

    def build(self) -> None:
        """Create the machines. Raises CalledProcessError when this user may not create namespaces."""
        shell("ip", "netns", "add", self.hub)
        shell("ip", "-n", self.hub, "link", "add", "switch", "type", "bridge")
        shell("ip", "-n", self.hub, "link", "set", "switch", "up")
        for letter, name in self.names.items():
            shell("ip", "netns", "add", name)
            self._wire(letter)
            shell("ip", "-n", self.hub, "link", "set", port(letter), "master", "switch", "up")
            shell("ip", "-n", name, "addr", "add", f"{self.address(letter)}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                shell("ip", "-n", name, "link", "set", device, "up")
        if self._taps:  # a round trip passes four links
            pairs = map("{},{}".format, self._taps[::2], self._taps[1::2])
            words = [sys.executable, "-P", "-m", delay.__name__, str(self.round_trip_s / 4), *pairs]
            self._delay = subprocess.Popen(words, stdin=subprocess.PIPE, pass_fds=self._taps)

    def _wire(self, letter: str) -> None:
        """Create the two ends of a machine's link."""
        if not self.round_trip_s:
            peer = ["peer", "name", port(letter), "netns", self.hub]
            shell("ip", "-n", self.names[letter], "link", "add", "eth0", "type", "veth", *peer)
            return
        for space, device in self._ends(letter):
            self._taps.append(delay.open_tap(tap := f"plesio{os.getpid()}"))
            shell("ip", "link", "set", tap, "netns", space)
            shell("ip", "-n", space, "link", "set", tap, "name", device)

    def address(self, letter: str) -> str:
        """Return the machine's IP address."""
        return f"10.77.0.{1 + list(self.names).index(letter)}"

    def slow_down(self, letter: str, up: str, down: str = "") -> None:
        """Limit the machine's uploads to `up`, e.g. '5mbit', and its downloads to `down`, which is `up` by default."""
        for (space, device), rate in zip(self._ends(letter), (up, down or up), strict=True):
            limit = ["rate", rate, "burst", BURST, "latency", QUEUE]
            shell("ip", "netns", "exec", space, "tc", "qdisc", "replace", "dev", device, "root", "tbf", *limit)

    def sent_bytes(self, letter: str) -> tuple[int, int]:
        """Return how many bytes the machine has sent, and how many it has received."""
        counts = []
        for space, device in self._ends(letter):
            row = shell("ip", "netns", "exec", space, "cat", f"/sys/class/net/{device}/statistics/tx_bytes")
            counts.append(int(row))
        return counts[0], counts[1]

    def cut(self, letter: str, away: bool) -> None:
        """Cut the machine's link if `away` is true. Otherwise restore the link."""
        shell("ip", "-n", self.hub, "link", "set", port(letter), "down" if away else "up")

    def command(self, letter: str, words: list[str]) -> list[str]:
        """Return a command that runs these words on the machine."""
        return ["ip", "netns", "exec", self.names[letter], *words]

    def start(self, letter: str, command: list[str], folder: Path) -> subprocess.Popen[str]:
        """Start a command on the machine. `folder`: its working directory."""
        pipe = subprocess.PIPE
        return subprocess.Popen(self.command(letter, command), cwd=folder, stdout=pipe, stderr=pipe, text=True)

    def close(self) -> None:
        """Delete the namespaces that `build` has created."""
        if self._delay is not None:
            self._delay.communicate()
        while self._taps:
            os.close(self._taps.pop())
        for name in (*self.names.values(), self.hub):
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True, timeout=20)

    def _ends(self, letter: str) -> tuple[tuple[str, str], tuple[str, str]]:
        return (self.names[letter], "eth0"), (self.hub, port(letter))
