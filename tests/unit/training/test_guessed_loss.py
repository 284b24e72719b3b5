"""plesio takes a scalar in the model's output for the training loss only if the script trains on just that scalar."""

from __future__ import annotations

from types import MappingProxyType
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from plesio.training.prepared.script import PreparedScript
from tests.unit.training.test_prepared_loader import Dealer, Engine


class Model(nn.Linear):
    """Returns a prediction and two scalars, 2 and 3; or only the first of them."""

    def forward(self, x: Tensor, both: bool = False) -> Any:
        y = checkpoint(super().forward, x, use_reentrant=True)  # calls `backward` within the script's `backward`
        return y, *(y.sum() * 0 + value for value in (2.0, 3.0)[: 1 + both])


def separately(script: PreparedScript, y: Tensor, term: Tensor) -> None:
    term.backward(retain_graph=True)
    y.sum().backward()


def logged(script: PreparedScript, y: Tensor, term: Tensor) -> None:
    script.log({"loss": 7.0})
    term.backward()


LOOPS: dict[str, tuple[Any, float | None]] = {
    "itself": (lambda script, y, term: term.backward(), 2.0),
    "scaled": (lambda script, y, term: (torch.tensor(512.0) * (term.mean() / 4)).backward(), 2.0),
    "maximized": (lambda script, y, term: torch.autograd.backward([-term]), -2.0),
    "logged": (logged, 7.0),
    "a term of a sum": (lambda script, y, term: (y.square().mean() + term).backward(), None),
    "a divisor": (lambda script, y, term: (torch.ones(()) / term).backward(), None),
    "unused": (lambda script, y, term: y.sum().backward(), None),
    "one of two passes": (separately, None),
    "the second": (lambda script, y, first, second: second.backward(), 3.0),
}


@pytest.mark.parametrize("name", LOOPS)
def test_a_scalar_is_the_loss_only_if_backward_gets_a_multiple_of_it(name: str) -> None:
    (loop, expected), model, losses = LOOPS[name], Model(1, 1), list[Any]()
    engine: Any = Engine(Dealer(), 0)
    engine.step = lambda tokens, loss, **_: losses.append(loss)
    optimizer = torch.optim.SGD(model.parameters())
    script = PreparedScript(engine, [model], [optimizer], 0, False)
    for _ in range(2):
        loop(script, *model(torch.ones(1, 1, requires_grad=True), name == "the second"))
        script._after_step(optimizer, None)
    assert losses == [expected] * 2


def test_without_a_loader_the_tokens_of_keyword_arguments_count() -> None:
    model, engine = torch.nn.Embedding(3, 2), Engine(Dealer(), 0)
    script = PreparedScript(engine, [model], [torch.optim.SGD(model.parameters())], 0, False)  # type: ignore[arg-type]
    model(input=torch.zeros(4, 5, dtype=torch.long))
    assert script.samples == 20


def test_any_mapping_can_hold_the_loss() -> None:
    model, engine, losses = nn.Linear(1, 1), Engine(Dealer(), 0), list[Any]()
    model.register_forward_hook(lambda _, __, y: MappingProxyType({"loss": y.sum() * 0 + 2, "term": y.sum()}))
    engine.step = lambda tokens, loss, **_: losses.append(loss)
    script = PreparedScript(engine, [model], [optimizer := torch.optim.SGD(model.parameters())], 0, False)
    sum(model(torch.ones(1, 1)).values()).backward()
    script._after_step(optimizer, None)
    assert losses == [2.0]
