"""What plesio does about CUDA graphs, with a stand-in for torch's class. test_gpu_scripts.py uses real graphs."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from plesio.errors import UserError
from plesio.training.learner.replica import Replica
from plesio.training.prepared.losses import call_after_backward
from plesio.training.tensors import graphs


@pytest.fixture
def graph(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(graphs, "_hooks", [])
    monkeypatch.setattr(graphs, "after_backward", [])
    monkeypatch.setattr(graphs, "_with_backward", set())
    kind = type("Graph", (), dict.fromkeys(("capture_begin", "capture_end", "replay"), lambda self, pool=None: None))
    monkeypatch.setattr(torch.cuda, "CUDAGraph", kind)
    monkeypatch.delattr(torch.accelerator, "Graph", raising=False)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    graphs.watch()
    return kind()


def test_a_step_is_refused_only_during_a_capture(graph: Any) -> None:
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    graph.capture_begin(pool=1)
    try:
        with pytest.raises(UserError, match="Capture only the forward and backward pass"):
            optimizer.step()
    finally:
        graph.capture_end()
    optimizer.step()


def test_after_a_capture_dense_gradients_are_dropped_in_place(graph: Any) -> None:
    model = torch.nn.Sequential(torch.nn.Embedding(3, 2, sparse=True), torch.nn.Linear(2, 1))
    replica = Replica([model], [torch.optim.SGD(model.parameters())], None)
    model(torch.tensor([1])).backward()
    replica.drop_gradients()
    assert [x.grad for x in model.parameters()] == [None] * 3
    graph.capture_begin()
    model(torch.tensor([1])).backward()
    graph.capture_end()
    captured = model[1].weight.grad
    replica.drop_gradients()
    assert model[1].weight.grad is captured and not captured.any() and model[0].weight.grad is None


def test_a_graph_of_torch_compile_keeps_no_gradient(graph: Any) -> None:
    exec("graph.capture_begin(); graph.capture_end()", {"__name__": "torch._inductor.cudagraph_trees", "graph": graph})
    parameter = torch.ones(1, requires_grad=True)
    parameter.backward()
    graphs.drop_gradient(parameter)
    assert parameter.grad is None


@pytest.mark.parametrize("trains", [False, True])
def test_a_replay_is_reported_if_the_graph_has_a_backward_pass(graph: Any, trains: bool) -> None:
    model, calls, backward = torch.nn.Linear(1, 1, bias=False), [], torch.autograd.backward
    graph.capture_begin()
    loss = model(torch.ones(1))
    if trains:
        loss.backward()
    graph.capture_end()
    call_after_backward(model, lambda: calls.append(1))
    graph.replay()
    assert len(calls) == trains and graphs.replays_backward() == trains and torch.autograd.backward is backward
