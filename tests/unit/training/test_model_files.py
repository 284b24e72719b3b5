"""The files model.safetensors are complete: each model loads its own one strictly, whatever it consists of."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
import torch
from safetensors.torch import load
from torch import Tensor, nn

from plesio import codecs
from plesio.errors import UserError
from plesio.records import Version
from plesio.training.core.effects import CloseRound
from plesio.training.learner.replica import Replica
from plesio.training.prepared.early_edits import ReplayedEdits
from plesio.training.strategies.presets import LocalSGD, Sync
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import unpack_state
from plesio.training.tensors.optimizers import merge_steps
from plesio.training.tensors.updates import Values


class Everything(nn.Module):
    """A model with tied and frozen parameters, batch norm, a mask with infinities, a counter and a local buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(6, 4)
        self.backbone = nn.Linear(4, 4)
        self.backbone.requires_grad_(False)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 6, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
        self.register_buffer("calls", torch.tensor(0))
        self.register_buffer("scratch", torch.zeros(2), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        self.scratch += torch.rand(2)
        return self.head(self.norm(self.backbone(self.embedding(x)))) + self.mask[0]  # type: ignore[no-any-return]


class Learner:
    """A learner without a network."""

    def __init__(self, seed: int, *models: nn.Module) -> None:
        self.models = list(models)
        self.seed = seed
        parameters = {id(p): p for model in models for p in model.parameters() if p.requires_grad}
        self.replica = Replica(self.models, [torch.optim.Adam(parameters.values(), lr=0.01)], None)

    def work(self, steps: int) -> None:
        (optimizer,) = self.replica.optimizers.optimizers
        for _ in range(steps):
            optimizer.zero_grad()
            x = torch.randint(6, (8,), generator=torch.Generator().manual_seed(self.seed))
            sum(nn.functional.cross_entropy(model(x), x) for model in self.models).backward()  # type: ignore[union-attr]
            optimizer.step()


def files_of(outer: OuterState) -> dict[str, bytes]:
    return {name: b"".join(parts) for name, parts in outer.model_files().items()}


def train(learners: list[Learner], strategy: Any, rounds: int = 2) -> OuterState:
    """Train from the first learner's state. Returns the synchronizer's state at the end."""
    outer = OuterState("none")
    outer.load(learners[0].replica.copy_state()())
    _, flat, tensors = unpack_state(outer.dense())
    for learner in learners:
        learner.replica.load(flat, tensors)
        learner.replica.set_kind(strategy.kind)
    for number in range(1, rounds + 1):
        packets, steps, kept = [], [], []
        for learner in learners:
            learner.work(strategy.every)
            replica = learner.replica
            value, step = (replica.take_delta(), b"") if strategy.kind == "local" else replica.take_gradient()
            kept.append(replica.changed_buffers())
            steps.append(step)
            packet = outer.codec.encode(value.flat, outer.codec.init(value.flat))[0].to_bytes()
            packets.append(outer.check(packet, kept[-1], step, strategy.kind))
        factors = (0.75, 0.25)
        order = CloseRound(Version(1, number), (), factors, 2, False, "", "")
        what, data = outer.merge(order, packets, (), strategy)

        value, merged = codecs.decode(codecs.Packet.from_bytes(data)), outer.merge_buffers(factors, kept)
        step = merge_steps(steps, factors) if strategy.kind == "replicated" else b""
        for learner in learners:
            learner.replica.advance(what, Values.whole(value.clone()), merged, step)
    if strategy.kind == "replicated":  # at the end of such rounds, a learner uploads its state
        outer.load(learners[0].replica.copy_state()())
    for learner in learners:
        learner.replica.finish()
    return outer


@pytest.mark.parametrize("strategy", [Sync(), LocalSGD(every=3)], ids=lambda s: s.name)
def test_a_model_with_everything_loads_its_file_strictly(strategy: Any) -> None:
    torch.manual_seed(0)
    learners = [Learner(seed, Everything()) for seed in range(2)]  # their frozen parts differ at first
    outer = train(learners, strategy)
    (name, data), *_ = files_of(outer).items()
    fresh = Everything()
    fresh.load_state_dict(load(data), strict=True)
    assert name == "model.safetensors" and fresh.head.weight is fresh.embedding.weight
    for learner in learners:
        for key, value in fresh.state_dict().items():
            assert torch.equal(value, learner.models[0].state_dict()[key]), key
    assert int(fresh.calls) == int(fresh.norm.num_batches_tracked) == 2 * strategy.every  # type: ignore[arg-type]
    assert float(fresh.norm.running_mean.abs().sum()) > 0  # type: ignore[union-attr]


def test_each_model_gets_a_file_of_its_own_also_if_they_share_a_part() -> None:
    def build() -> list[nn.Module]:
        shared = nn.Embedding(6, 4)
        return [nn.Sequential(shared, nn.Linear(4, 6)), nn.Sequential(shared, nn.BatchNorm1d(4), nn.Linear(4, 6))]

    learners = [Learner(seed, *build()) for seed in range(2)]
    files = files_of(train(learners, Sync()))
    assert sorted(files) == ["model-1.safetensors", "model.safetensors"]
    for fresh, name in zip(build(), sorted(files, reverse=True), strict=True):
        fresh.load_state_dict(load(files[name]), strict=True)
    assert torch.equal(load(files["model.safetensors"])["0.weight"], load(files["model-1.safetensors"])["0.weight"])


@pytest.mark.parametrize("part", [False, True])
def test_the_file_of_a_compiled_model_fits_the_model_itself(part: bool) -> None:
    def compiled(model: Any) -> Any:
        if part:
            model.backbone = torch.compile(model.backbone, backend="eager")
            return model
        return torch.compile(model, backend="eager")

    learner = Learner(0, compiled(Everything()))
    outer = OuterState("none")
    outer.load(learner.replica.copy_state()())
    Everything().load_state_dict(load(files_of(outer)["model.safetensors"]), strict=True)


def test_batch_statistics_of_a_float64_model_are_sent_in_full() -> None:
    exact = {"mean": torch.rand(3, dtype=torch.float64), "count": torch.tensor(3)}
    assert all(torch.equal(exact[name], value) for name, value in buffers.unpack(buffers.pack(exact), exact).items())


def test_buffers_that_are_too_large_for_a_message_are_refused() -> None:
    with pytest.raises(UserError, match="buffers queue change during training, and have 16 MiB, .* persistent=False"):
        buffers.pack({"queue": torch.zeros(1 << 22)})


def test_a_buffer_that_cannot_be_written_to_is_left_alone() -> None:
    """Its elements share memory. Torch itself cannot load a state into it."""
    rows = torch.zeros(1, 3).expand(2, 3)
    buffers.write({"rows": torch.zeros(2, 3)}, {"rows": rows})


@pytest.mark.parametrize("optimized", [False, True])
def test_a_frozen_copy_that_follows_the_model_needs_an_optimizer_in_local_rounds(optimized: bool) -> None:
    """As in BYOL, MoCo and DINO. The optimizer does not step on it, but learners average its changes."""
    model = nn.ModuleDict({"online": nn.Linear(2, 2), "target": nn.Linear(2, 2).requires_grad_(False)})
    optimizer = torch.optim.AdamW((model if optimized else model["online"]).parameters(), lr=0.1)
    replica = Replica([model], [optimizer], None)
    _, flat, tensors = unpack_state(replica.copy_state()())
    replica.load(flat, tensors)
    replica.set_kind("local")
    replica.check_frozen()
    before = model["target"].weight.clone()
    model["online"](torch.ones(1, 2)).sum().backward()
    optimizer.step()
    assert torch.equal(model["target"].weight, before)
    for target, online in zip(model["target"].parameters(), model["online"].parameters(), strict=True):
        target.data.mul_(0.9).add_(online.data, alpha=0.1)
    if optimized:
        replica.check_frozen()
        deltas = dict(zip(replica.layout.names, replica.layout.views(replica.take_delta().flat), strict=True))
        torch.testing.assert_close(deltas["target.weight"], before - model["target"].weight)
        return
    with pytest.raises(UserError, match="'target.weight', .* give it to the optimizer, too"):
        replica.check_frozen()


def test_frozen_parameters_are_sent_and_written_once() -> None:
    learner = Learner(0, Everything())
    outer = train([learner], LocalSGD(every=1), rounds=0)
    assert outer.frozen_file().count(b"backbone.weight") == 1
    for state in (learner.replica.copy_state()(), outer.dump()):
        assert "buffer.=backbone.weight" not in unpack_state(state)[2]
        restarted = OuterState("none", outer.frozen_file())
        restarted.check_state(learner.replica.copy_state()())
        restarted.load(state)
        assert files_of(restarted) == files_of(outer)
        assert "buffer.=backbone.weight" in unpack_state(restarted.dense())[2]
    learner.models[0].backbone.weight.data.zero_()  # type: ignore[union-attr, operator]
    assert "buffer.=backbone.weight" in unpack_state(learner.replica.copy_state()())[2]


def test_a_model_without_shapes_must_be_called_first() -> None:
    model = nn.Sequential(nn.LazyLinear(2))
    with pytest.raises(UserError, match="'0.weight' has no shape yet; call the model on a batch before"):
        Replica([model], [torch.optim.SGD(model.parameters(), lr=0.1)], None)


@pytest.mark.parametrize("restored", [False, True])
def test_snapshots_keep_changed_frozen_parameters_through_several_resumes(restored: bool) -> None:
    """In synchronous rounds, a script may merge its adapters into the frozen weights, as ReLoRA does."""
    learner = Learner(0, Everything())
    outer = train([learner], LocalSGD(every=1), rounds=0)
    first, weight = outer.frozen_file(), learner.replica.buffers["=backbone.weight"]
    before = weight.detach().clone()
    for value in (before + 1, before)[: 1 + restored]:
        weight.data.copy_(value)
        outer.load(snapshot := learner.replica.copy_state()())
    for _ in range(3):
        late = Learner(0, Everything()).replica
        late.load(*unpack_state(outer.dense())[1:])
        assert torch.equal(late.buffers["=backbone.weight"], weight)
        outer = OuterState("none", first)
        outer.load(snapshot)
        snapshot = late.copy_state()()


def test_reordered_frozen_parameters_count_as_changed() -> None:
    train([learner := Learner(0, Everything())], LocalSGD(every=1), rounds=0)
    weight = learner.replica.buffers["=backbone.weight"]
    weight.data.copy_(weight.roll(1, 0))
    assert "buffer.=backbone.weight" in unpack_state(learner.replica.copy_state()())[2]
    with pytest.raises(UserError, match="changes the frozen parameter 'backbone.weight'"):
        learner.replica.check_frozen()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8])
@pytest.mark.parametrize("dim", [0, 1])
def test_a_swap_of_two_lines_in_a_large_frozen_parameter_is_noticed(
    dim: int, dtype: torch.dtype, capsys: pytest.CaptureFixture[str]
) -> None:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    values = 20 * torch.randn(50_000, 96, generator=torch.Generator().manual_seed(0))
    model.table = nn.Parameter(values.to(dtype).transpose(0, dim), requires_grad=False)
    (replica := Replica([model], [optimizer], None)).keep_state()
    assert not replica.frozen.for_upload()
    lines = model.table.data.transpose(0, dim)
    lines[[7, 8]] = lines[[8, 7]]
    assert replica.frozen.for_upload()
    with contextlib.nullcontext() if dtype == torch.bfloat16 else pytest.raises(UserError, match="changes the frozen"):
        replica.check_frozen()
    assert ("has slightly changed the frozen parameter" in capsys.readouterr().err) == (dtype == torch.bfloat16)


@pytest.mark.parametrize("values", [torch.arange(1000), torch.full((256, 256), -torch.inf).triu(1)], ids=["int", "mask"])
def test_a_swap_of_neighbours_in_a_frozen_table_is_noticed(values: torch.Tensor) -> None:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model.table = nn.Parameter(values.clone(), requires_grad=False)
    (replica := Replica([model], [optimizer], None)).keep_state()
    replica.check_frozen()
    model.table.data[[7, 8]] = values[[8, 7]]
    with pytest.raises(UserError, match="changes the frozen"):
        replica.check_frozen()


@pytest.mark.parametrize(("change", "warns"), [(0.0, False), (0.05, True)])
def test_a_roll_back_may_undo_the_rounding_errors_of_a_merge(
    change: float, warns: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    model, generator = nn.Linear(2, 1), torch.Generator().manual_seed(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    first, adapter = torch.randn(2, 64, 64, generator=generator).bfloat16()
    model.table = nn.Parameter(first.clone(), requires_grad=False)
    (replica := Replica([model], [optimizer], None)).keep_state()
    model.table.data.add_(adapter / 4).sub_(adapter / 4).add_(change * adapter)
    assert not torch.equal(model.table, first)
    replica.frozen.before_load(lineage=2, synchronous=True)
    model.table.data.copy_(first)
    replica.keep_state()
    replica.frozen.report_undone()
    assert ("a fault has set the run back" in capsys.readouterr().err) == warns


@pytest.mark.parametrize("due", [False, True])
def test_a_replay_does_not_repeat_a_change_of_frozen_parameters_between_epochs(due: bool) -> None:
    outer = train([first := Learner(0, Everything())], LocalSGD(every=1), rounds=0)
    halved = first.replica.buffers["=backbone.weight"].data.mul_(0.5)
    outer.load(first.replica.copy_state()())
    late: Any = Learner(0, Everything())
    late.replica.load(*unpack_state(outer.dense())[1:])
    (edits := ReplayedEdits(late)).after_pass()
    weight = late.replica.buffers["=backbone.weight"].data.mul_(0.5)
    edits.undo()
    edits.settle(due=due)
    assert torch.equal(weight, halved / 2 if due else halved)


@pytest.mark.parametrize("values", [torch.ones(1, 3)[:, 1], torch.ones(0, 3), torch.tensor(1.0)])
def test_a_tiny_frozen_parameter_counts_as_unchanged(values: torch.Tensor) -> None:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model.tiny = nn.Parameter(values, requires_grad=False)
    (replica := Replica([model], [optimizer], None)).keep_state()
    replica.check_frozen()
    assert not replica.frozen.for_upload()
