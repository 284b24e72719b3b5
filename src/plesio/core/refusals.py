"""Journals which peers were refused, and why. Repeated refusals are counted, and the count is journaled once a minute."""

from __future__ import annotations

import msgspec

from plesio.core import shared_facts as f

WINDOW_S = 60.0
MAX_KINDS = 64  # at most this many pairs (peer, reason) are counted separately; further pairs count as OTHERS
WHO_LENGTH, REASON_LENGTH = 80, 400
REPEATS, REPEATS_S = 5, 5.0  # a peer is stuck after this many equal refusals in a row, over at least this many seconds
MAX_PEERS = 4096  # Repeats remembers at most this many peers
OTHERS = ("some other peer", "there were too many different peers and reasons to list each one")


class Refusals(msgspec.Struct):
    """Counts refusals in a window of WINDOW_S seconds that begins at `began_s`. A restart loses counts not yet journaled."""

    began_s: float = 0.0
    counts: dict[tuple[str, str], int] = {}  # (peer, reason) -> how many repetitions are not journaled yet

    def add(self, now_s: float, who: str, reason: str) -> f.PeerRefused | None:
        """Count a refusal. If it is the first for this peer and reason in the window, return a fact to journal."""
        if not self.counts:
            self.began_s = now_s
        key = (printable(who, WHO_LENGTH), printable(reason, REASON_LENGTH))
        if key not in self.counts and len(self.counts) < MAX_KINDS:
            self.counts[key] = 0
            return f.PeerRefused(*key)
        if key not in self.counts:
            key = OTHERS
        self.counts[key] = self.counts.get(key, 0) + 1
        return None

    def due_s(self) -> float | None:
        """Return the time at which the counts must be journaled, or None if there are no repetitions."""
        return self.began_s + WINDOW_S if any(self.counts.values()) else None

    def take_due(self, now_s: float, at_once: bool = False) -> list[f.PeerRefused]:
        """Return the counts as facts to journal, and reset them. Return [] before WINDOW_S has passed, unless `at_once`."""
        if not self.counts or (not at_once and now_s < self.began_s + WINDOW_S):
            return []
        due = [f.PeerRefused(*key, count) for key, count in self.counts.items() if count]
        self.counts = {}
        return due


class Repeats(msgspec.Struct):
    """Finds peers that repeat a refused message without making progress."""

    last: dict[str, tuple[str, float, int]] = {}  # peer -> (reason of its last refusal, since when, how often in a row)

    def is_stuck(self, now_s: float, who: str, reason: str) -> bool:
        """Count a refusal. Return whether the peer must give up; then its count begins anew."""
        former, since_s, count = self.last.pop(who, (reason, now_s, 0))
        since_s, count = (since_s, count + 1) if former == reason else (now_s, 1)
        if count >= REPEATS and now_s - since_s >= REPEATS_S:
            return True
        self.last[who] = reason, since_s, count
        if len(self.last) > MAX_PEERS:
            del self.last[next(iter(self.last))]
        return False

    def forget(self, who: str) -> None:
        """Record that the peer has made progress."""
        self.last.pop(who, None)


def printable(text: str, length: int) -> str:
    """Shorten a text and replace its unprintable characters, because an untrusted peer may have written it."""
    return "".join(c if c.isprintable() else "?" for c in text[:length])


def as_note(text: str) -> str:
    """Return a message for the terminal. A text of a peer in it cannot pose as a further message."""
    return printable_lines(f"plesio: {text}").replace("\nplesio", "\n  plesio")


def printable_lines(text: str) -> str:
    """Replace the unprintable characters in each line. A process's error can quote what an untrusted peer has sent."""
    return "\n".join(printable(line, len(line)) for line in text.expandtabs().splitlines())
