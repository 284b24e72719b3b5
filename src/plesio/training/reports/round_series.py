"""Store the committed rounds of a run in little memory: exact totals, and the columns of charts."""

from __future__ import annotations

import msgspec

MAX_COLUMNS = 480
RECENT = 1024  # `RoundSeries.recent` has at least this many rounds, unless the run is shorter


class Spread(msgspec.Struct):
    """Statistics of a series of values: their count, sum, minimum and maximum."""

    count: int = 0
    total: int = 0
    minimum: int = 0
    maximum: int = 0

    def add(self, value: int) -> None:
        """Add one value to the statistics."""
        self.minimum = value if not self.count else min(self.minimum, value)
        self.maximum = max(self.maximum, value)
        self.count += 1
        self.total += value

    @property
    def mean(self) -> float:
        """The mean; 0 if there are no values."""
        return self.total / self.count if self.count else 0.0


class Round(msgspec.Struct):
    """A round that the coordinator has closed, with the pushes that it merges."""

    number: int
    lineage: int
    unix_s: float
    tokens: int
    pushes: list[tuple[str, int, int]]  # (learner, generation, seq) of each push
    staleness: list[tuple[str, int]]  # for each push: (learner, how many versions it was behind)
    effective: int  # number of learners that took part, from the fact RoundClosed
    losses: list[tuple[str, float]] = []  # for each push with a known training loss: (learner, loss)


class Column(msgspec.Struct):
    """A column of a chart: one round or several consecutive ones. `number` and `unix_s` are those of the last round."""

    number: int
    unix_s: float
    tokens: int  # tokens of the run from its start to the column's last round
    effective: int  # sum of `Round.effective` for all rounds of the column
    behind: dict[str, int]  # learner -> the largest number of versions that it was behind
    taken: dict[str, int]  # learner -> number of rounds in which it took part
    losses: dict[str, tuple[float, int]]  # learner -> (sum of its training losses, their number)
    rounds: int = 1

    @staticmethod
    def of(closed: Round, tokens_before: int) -> Column:
        """Return a column for a single round. `tokens_before`: the run's tokens before this round."""
        behind = dict(reversed(closed.staleness))
        tokens = tokens_before + closed.tokens
        column = Column(closed.number, closed.unix_s, tokens, closed.effective, behind, dict.fromkeys(behind, 1), {})
        for name, loss in closed.losses:
            column.add_loss(name, loss, 1)
        return column

    def add_loss(self, name: str, total: float, number: int) -> None:
        """Add training losses of a learner. `total`: their sum. `number`: the number of losses."""
        before, known = self.losses.get(name, (0.0, 0))
        self.losses[name] = before + total, known + number

    def extend(self, other: Column) -> None:
        """Add the rounds of `other`, the next column to the right, to this column."""
        self.number, self.unix_s, self.tokens = other.number, other.unix_s, other.tokens
        self.effective += other.effective
        self.rounds += other.rounds
        for name, behind in other.behind.items():
            self.behind[name] = max(self.behind.get(name, 0), behind)
            self.taken[name] = self.taken.get(name, 0) + other.taken[name]
        for name, losses in other.losses.items():
            self.add_loss(name, *losses)


class RoundSeries(msgspec.Struct):
    """The committed rounds. Owned by RunHistory. Each column has `width` rounds, but the last column may have fewer."""

    rounds: int = 0
    tokens: int = 0
    effective: Spread = msgspec.field(default_factory=Spread)
    width: int = 1
    columns: list[Column] = []
    recent: list[tuple[int, int, int]] = []  # the newest rounds: (number, lineage, tokens of the run so far)

    def add(self, closed: Round) -> None:
        """Add a committed round. If there are too many columns, merge each pair of neighbouring columns."""
        column = Column.of(closed, self.tokens)
        self.rounds += 1
        self.tokens += closed.tokens
        self.effective.add(closed.effective)
        self.recent.append((closed.number, closed.lineage, self.tokens))
        if len(self.recent) >= 2 * RECENT:
            del self.recent[:RECENT]
        if self.columns and self.columns[-1].rounds < self.width:
            self.columns[-1].extend(column)
            return
        if len(self.columns) == MAX_COLUMNS:
            for first, second in zip(self.columns[::2], self.columns[1::2], strict=True):
                first.extend(second)
            del self.columns[1::2]
            self.width *= 2
        self.columns.append(column)
