"""Scripts that accumulate gradients: each batch reaches the model once, however the learners divide an epoch."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice, pairwise
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from plesio.records import Dataset, Span
from plesio.training.core.ledger import next_units
from plesio.training.core.state import DurableRun
from plesio.training.prepared.objects import prepare_loaders
from plesio.training.prepared.script import PreparedScript
from tests.unit.training.test_prepared_loader import Dealer, Engine, numbers

BATCHES = 12
WARNING = "without an optimizer step"


class Script:
    """A learner with one weight for each batch. A weight tells how often the gradient of its batch was in a step."""

    def __init__(self, dealer: Dealer, index: int, base: int = 0) -> None:
        self.model = torch.nn.Embedding.from_pretrained(torch.zeros(BATCHES, 1), freeze=False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.engine: Any = Engine(dealer, base)
        replica = self.engine.replica
        replica.layout.names, replica.parameters = zip(*self.model.named_parameters(), strict=True)
        self.script = PreparedScript(self.engine, [self.model], [self.optimizer], index, True)
        (self.loader,) = prepare_loaders([DataLoader(numbers(BATCHES), 1, shuffle=True)], self.script)

    def backward(self, batch: Any) -> None:
        (-self.model(batch[0]).sum()).backward()

    def step(self) -> None:
        self.optimizer.step()
        self.script._after_step(self.optimizer, None)
        self.optimizer.zero_grad()

    def epoch(self, steps: Callable[[int, Any], bool]) -> Iterator[int]:
        for n, batch in enumerate(self.loader, 1):
            self.backward(batch)
            if steps(n, self.loader):
                self.step()
            yield n

    def cached_epoch(self, steps: Callable[[int, Any], bool]) -> None:
        """Collect a group's batches, and only then compute their gradients, as open_clip does."""
        cache = []
        for n, batch in enumerate(self.loader, 1):
            cache.append(batch)
            if steps(n, self.loader):
                while cache:
                    self.backward(cache.pop())
                self.step()

    def trained(self) -> torch.Tensor:
        return self.model.weight.detach().flatten()


RULES = {
    "2": lambda n, loader: n % 2 == 0,
    "3": lambda n, loader: n % 3 == 0,
    "4": lambda n, loader: n % 4 == 0,
    "4 or len": lambda n, loader: n % 4 == 0 or n == len(loader),
    "4 or last": lambda n, loader: n % 4 == 0 or loader.last,
}


@pytest.mark.parametrize("zeroes_first", [False, True])
@pytest.mark.parametrize("few", [1, 5])
@pytest.mark.parametrize("rule", RULES)
def test_each_batch_is_in_one_step(rule: str, few: int, zeroes_first: bool, capsys: pytest.CaptureFixture[str]) -> None:
    dealer = Dealer()
    slow, fast = Script(dealer, 0), Script(dealer, 1)
    for epoch in range(2):
        for script in (slow, fast) if zeroes_first else ():
            script.optimizer.zero_grad()
        slow.engine.participant.units.waiting.extend(dealer.take(epoch, BATCHES) for _ in range(few))
        list(fast.epoch(RULES[rule]))
        *_, got = slow.epoch(RULES[rule])
        assert (slow.trained() + fast.trained()).tolist() == [epoch + 1] * BATCHES
        assert len(slow.loader) == got, "the script divides the sum of its losses by this number"
    assert (slow.engine.tokens, fast.engine.tokens) == (2 * few, 2 * (BATCHES - few))
    assert WARNING not in capsys.readouterr().err


def test_a_learner_asks_for_whole_groups_after_its_first_step() -> None:
    script = Script(Dealer(), 0)
    list(islice(script.epoch(RULES["3"]), 4))
    assert script.engine.participant.units.group == 3


def test_a_script_that_caches_its_batches_gets_whole_groups(capsys: pytest.CaptureFixture[str]) -> None:
    script = Script(Dealer(), 0)
    for _ in range(2):
        script.cached_epoch(RULES["3"])
    assert script.engine.participant.units.group == 3 and WARNING not in capsys.readouterr().err


@pytest.mark.parametrize("steps_on_last", [False, True])
def test_a_script_that_drops_cached_batches_is_warned_once(steps_on_last: bool, capsys: pytest.CaptureFixture[str]) -> None:
    script = Script(Dealer(), 0)
    for _ in range(3):
        script.cached_epoch(lambda n, loader: n % 5 == 0 or (steps_on_last and loader.last))
    assert (script.trained().sum(), capsys.readouterr().err.count(WARNING)) == ((36, 0) if steps_on_last else (30, 1))


def test_a_script_that_skips_its_last_batch_is_not_warned(capsys: pytest.CaptureFixture[str]) -> None:
    script = Script(Dealer(), 0)
    for _ in range(2):
        for n, batch in enumerate(script.loader, 1):
            if n not in (4, BATCHES):
                script.backward(batch)
                script.step()
    assert script.engine.participant.units.group == 1 and WARNING not in capsys.readouterr().err


def test_a_script_whose_groups_grow_during_a_warm_up_keeps_its_last_batch() -> None:
    script = Script(Dealer(), 0)
    list(script.epoch(lambda n, loader: n <= 7 or n % 2 == 1))
    assert script.trained().tolist() == [1] * BATCHES


def test_a_script_that_skips_one_step_gets_no_further_batch() -> None:
    assert len(list(Script(Dealer(), 0).epoch(lambda n, loader: n < BATCHES))) == BATCHES


def test_a_script_that_reads_ahead_keeps_the_gradient_of_its_last_batch() -> None:
    script = Script(Dealer(), 0)
    for n, (batch, _) in enumerate(pairwise(x for part in (script.loader, [None]) for x in part), 1):
        script.backward(batch)
        if n % 4 == 0:
            script.step()
    assert script.trained().tolist() == [1] * BATCHES


def read_ahead(batches: Any, count: int) -> Iterator[Any]:
    held: deque[Any] = deque()
    for batch in batches:
        held.append(batch)
        if len(held) > count:
            yield held.popleft()
    yield from held


@pytest.mark.parametrize("base", [0, 7], ids=["slow", "restarted"])
@pytest.mark.parametrize("ahead", [0, 1, 3], ids=["caches", "1 ahead", "3 ahead"])
def test_a_script_that_holds_batches_takes_no_step_in_finished_epochs(ahead: int, base: int) -> None:
    dealer = Dealer()
    script = Script(dealer, 1, base)
    dealer.free = {epoch: deque() for epoch in range(3)}
    for epoch in range(4):
        assert (script.engine.tokens, script.script.replaying) == (0, base > 0), epoch
        for batch in read_ahead(script.loader, ahead) if ahead else ():
            script.backward(batch)
            script.step()
        if not ahead:
            script.cached_epoch(RULES["3"])
    assert len(dealer.done) == BATCHES and not script.script.replaying and not script.script.ignores_steps


def test_a_script_that_steps_after_its_loop_trains_each_batch_once(capsys: pytest.CaptureFixture[str]) -> None:
    script = Script(Dealer(), 0)
    for _ in range(2):
        *_, got = script.epoch(lambda n, loader: False)
        script.step()
    assert (script.trained().tolist(), got, script.engine.tokens) == ([2] * BATCHES, BATCHES, 2 * BATCHES)
    assert WARNING not in capsys.readouterr().err


@pytest.mark.parametrize("zeroes_first", [False, True])
def test_with_equal_parts_left_over_batches_are_trained_in_the_next_pass(zeroes_first: bool) -> None:
    script = Script(Dealer(), 0)
    script.script.equal_parts = True  # a pass has 6 batches
    for _ in range(3):
        if zeroes_first:
            script.optimizer.zero_grad()
        list(script.epoch(RULES["4"]))
    assert script.engine.tokens == script.trained().sum() == (12 if zeroes_first else 16)
    assert len(script.engine.dealer.done) == script.engine.tokens
    assert script.trained().min() == 1


def test_a_script_that_cannot_get_fillers_is_warned_once(capsys: pytest.CaptureFixture[str]) -> None:
    script = Script(Dealer(), 0)
    script.engine.replica.layout.places = {"weight": "sharded"}
    for _ in range(3):
        script.optimizer.zero_grad()
        assert len(list(script.epoch(lambda n, loader: n % 5 == 0))) == BATCHES
        script.engine.participant.units.end()  # as the engine does while it waits for the end of the epoch
    assert capsys.readouterr().err.count(WARNING) == 1


@pytest.mark.parametrize(("held", "granted"), [(0, 9), (4, 8), (5, 10)])
def test_the_coordinator_completes_the_groups_of_a_learner(held: int, granted: int) -> None:
    state = DurableRun(dataset=Dataset(100, 1, 0))
    assert next_units(state, 8, None, group=3, held=held) == (Span(0, 0, granted),)
