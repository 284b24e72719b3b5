"""The rules that keep a former leader from writing. Every store applies them in the transaction that writes."""

from __future__ import annotations

from dataclasses import dataclass, replace

from plesio.errors import Fenced, InternalError, JournalRewound

LEASE_S = 2.0  # a standby takes over when the leader of a shared journal has not renewed its lease for this long
UNTOUCHED_S = 60.0  # a lease ends if its leader writes nothing for this long, even if the database's clock was set back


@dataclass(frozen=True)
class Head:
    """A journal's leader (`holder`), and the numbers of its last blobs. `epoch` is 0 until the first leader is elected."""

    epoch: int = 0
    holder: str = ""
    expires_s: float = 0.0
    last_seq: int = 0  # the number of the last blob
    snapshot_seq: int = 0  # the number of the last blob that the snapshot contains

    def elected(self, holder: str, ttl_s: float, now_s: float) -> Head:
        """Return the head with `holder` as leader. If `ttl_s` > 0, raises Fenced while the lease of another leader runs."""
        if ttl_s > 0 and holder != self.holder and now_s < self.expires_s:
            left_s = self.expires_s - now_s
            raise Fenced(f"{self.holder!r} is still the leader for {left_s:.1f} s; start {holder!r} again after that")
        return replace(self, epoch=self.epoch + 1, holder=holder, expires_s=now_s + ttl_s)

    def renewed(self, epoch: int, ttl_s: float, now_s: float) -> Head:
        """Return the head with a lease of at least `ttl_s`; 0 ends the lease. Raises Fenced unless `epoch` leads."""
        self.check_leads(epoch)
        return replace(self, expires_s=max(self.expires_s, now_s + ttl_s) if ttl_s > 0 else 0.0)

    def check_append(self, epoch: int, expected_seq: int) -> None:
        """Raise Fenced unless `epoch` is the leader's and `expected_seq` is the number of the last blob."""
        self.check_leads(epoch)
        if expected_seq != self.last_seq:
            raise Fenced(
                f"the last blob of the journal is number {self.last_seq}, but the writer expected {expected_seq}: "
                "another process wrote to it, or an earlier write succeeded after all; restart this coordinator"
            )

    def check_snapshot(self, epoch: int, seq: int) -> None:
        """Raise Fenced unless `epoch` is the leader's. Raise InternalError unless snapshot_seq <= seq <= last_seq."""
        self.check_leads(epoch)
        if not self.snapshot_seq <= seq <= self.last_seq:
            raise InternalError(
                f"a snapshot cannot replace the blobs up to number {seq}: the last snapshot ends at {self.snapshot_seq}, "
                f"and the last blob is {self.last_seq}; please report it"
            )

    def check_continues(self, own: Head) -> None:
        """Raise JournalRewound if this head lacks the election or a batch of `own`, which the store has acknowledged."""
        if (count := own.last_seq - self.last_seq) > 0:
            lost = f"{count} acknowledged batch{'es' * (count > 1)} of the journal"
        elif self.epoch < own.epoch or (self.epoch == own.epoch and self.holder != own.holder):
            lost = "the election of this coordinator"
        else:
            return
        raise JournalRewound(
            f"the database lost {lost}; probably a backup was restored, or a replica that lagged was promoted; "
            "synchronous replication prevents the latter. If a former primary has started again, stop it"
        )

    def check_leads(self, epoch: int) -> None:
        """Raise Fenced unless `epoch` is the leader's."""
        if epoch != self.epoch or epoch == 0:
            other = f"{self.holder!r} leads with epoch {self.epoch}, so this coordinator ends"
            reason = other if self.epoch else "there is no leader yet; please report it"
            raise Fenced(f"the journal refused a write with epoch {epoch}: {reason}")


def last_deleted(seq: int, history_from: int | None) -> int:
    """Return the number of the last blob that `put_snapshot` deletes when it is called with these arguments."""
    return seq if history_from is None else min(seq, history_from - 1)
