"""The addresses at which a learner, a joined machine or a viewer looks for the run's leader."""

from __future__ import annotations

from plesio.training import protocol as m
from plesio.wire import channel as wire
from plesio.wire.addresses import HostPort, split
from plesio.wire.handshake import Ticket
from plesio.wire.tls import Tls

LEARNED = 16  # how many addresses of standbys a peer remembers


def as_list(addresses: list[HostPort]) -> HostPort:
    """Return several addresses in the form that `connect` takes; see wire/addresses.py."""
    *others, (host, port) = addresses
    return "".join(f"{name}:{number}," for name, number in others) + host, port


class CoordinatorList:
    """The addresses that the user has named, and those of all standbys that a leader has announced.

    Any of these addresses can get a new owner who has the token. So a peer uses its ticket as soon as it has one.
    """

    def __init__(self, given: HostPort, token: str, tls: Tls | None, ticket: Ticket | None = None) -> None:
        self._ticket = ticket
        self._given = split(*given)
        self._learned: list[HostPort] = []
        self._token = token
        self._tls = tls

    def all(self) -> list[HostPort]:
        return self._given + self._learned

    def address(self) -> HostPort:
        """Return the whole list, for the next connection."""
        return as_list(self.all())

    def ticket(self) -> Ticket | None:
        return self._ticket

    def forget_ticket(self) -> None:
        """Let the next connection use the token. A new run at the same address does not know the former run's ticket."""
        self._ticket = None

    def learn(self, channel: wire.Channel | None, message: m.Standbys) -> None:
        """Add new standbys, and close the leader's `channel` when one of them leads.

        A standby that the leader does not name any more stays in the list, because it may just be taking over.
        """
        self._ticket = self._ticket or message.ticket
        if new := [address for address in message.addresses if address not in self.all()]:
            self._learned = [*self._learned, *new][-LEARNED:]
            if channel is not None:
                wire.leave_for_successor(channel, *as_list(new), self._ticket or self._token, self._tls)
