"""How a learner proves that a name is its own. Pure.

A command derives a proof for each of its learners from a secret that other commands lack. The run's own learners, whose
names begin with OWN, need a proof from the run's secret. Any other name belongs to the proof with which it first joined.
"""

from __future__ import annotations

import hmac
from hashlib import sha256

OWN = "learner-"
TAKEN = "is taken by a learner that is alive"
PROOF_VARIABLE = "PLESIO_NAME_PROOF"
TICKET_VARIABLE = "PLESIO_TICKET"  # the name and the key of a ticket; with it, only the run's coordinators get the proof


def proof(secret: str, token: str, name: str) -> str:
    """Return the proof for this name. It reveals nothing about `secret`, and is useless in a run with another token."""
    return hmac.new(secret.encode(), f"name {name} {token}".encode(), sha256).hexdigest()[:32]


def owner_of(proof: str) -> str:
    """Return the digest that the journal keeps instead of a proof; '' if there is no proof."""
    return proof and sha256(proof.encode()).hexdigest()[:32]


def foreign(name: str) -> str:
    """Return the reason to refuse a learner that lacks the proof for this name."""
    owner = "the run's own command" if name.startswith(OWN) else "another `plesio join`"
    return f"the name {name!r} belongs to {owner}; choose another name with --name"
