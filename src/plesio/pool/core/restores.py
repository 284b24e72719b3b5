"""Keeps a pool safe whose journal has lost its newest facts, for example through a restored backup. Pure.

The journal cannot show that it is old. So each new leader takes numbers that do not come from the journal: lock tokens
continue from the date, and the task numbers of new clients begin in a random block. A client that reconnects says
which facts it has seen, and the pool tells the client if it lacks them.
"""

from __future__ import annotations

from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.state import DurablePool
from plesio.pool.core.transaction import PoolTransaction

TOKENS_PER_S = 1_000_000  # more than a pool can grant; tokens stay below 2**53, which JavaScript needs, until the year 2255
TOKEN_GAP = 10_000_000  # how many tokens a leader skips if its clock is behind the newest token
BLOCK, BLOCKS = 1_000_000, 999_999  # the size and count of the blocks of task numbers; a client may pass its block's end


def start_numbers(tx: PoolTransaction, stimulus: s.StartNumbers) -> None:
    """Choose where the lock tokens and the task numbers of this leadership begin."""
    newest, by_date = tx.durable.locks.token, int(stimulus.date_s * TOKENS_PER_S)
    tx.emit(f.NumbersStarted(stimulus.term, by_date if by_date > newest else newest + TOKEN_GAP))
    tx.volatile.task_offset = (stimulus.term % BLOCKS + 1) * BLOCK if stimulus.skips_tasks else 0


def current_term(state: DurablePool) -> int:
    """Return the id of the current leadership; 0 if it has none."""
    return state.terms[-1][0] if state.terms else 0


def lacks(state: DurablePool, term: int, seen: int) -> bool:
    """Does the journal lack facts that a client has seen? For the arguments, see `ClientUp`."""
    end = state.facts
    for known, began in reversed(state.terms):
        if known == term:
            return seen > end
        end = began
    return term != 0
