"""The methods of `Run` for a learner that consists of several processes. They import torch only when they are called."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from plesio.errors import UserError

if TYPE_CHECKING:
    from plesio.training.groups.pipeline import Pipeline
    from plesio.training.groups.ranks import Ranks
    from plesio.training.learner.loop import LearnerEngine


class GroupMember:
    """A base class of Run. It has the methods for a learner that consists of several processes (ranks)."""

    @property
    def _group(self) -> Ranks | None:
        if "PLESIO_RANKS" not in os.environ:
            return None
        from plesio.training.groups import ranks

        return ranks.current

    def _log_loss(self, loss: float) -> None:
        """Keep the training loss, if the script has joined a run."""

    def _make_engine(self, *args: Any) -> LearnerEngine:
        from plesio.training.learner.loop import LearnerEngine

        if self._group is None:
            return LearnerEngine(*args)
        from plesio.training.groups.member import GroupEngine

        return GroupEngine(self._group, *args)

    def _refuse_group(self, what: str) -> None:
        if self._group is not None:
            raise UserError(f"{what} does not work in a run with --ranks; remove one of the two")

    @property
    def rank(self) -> int:
        """The number of this process among the ranks of its learner; 0 without `plesio run --ranks`."""
        return self._group.rank if self._group is not None else 0

    @property
    def ranks(self) -> int:
        """How many processes this learner has."""
        return self._group.size if self._group is not None else 1

    @property
    def group(self) -> Any:
        """Torch's process group of this learner's ranks. The first use makes it the default group; all ranks must use it."""
        import torch.distributed as dist

        if not dist.is_initialized():
            alone: dict[str, Any] = {"store": dist.HashStore(), "rank": 0, "world_size": 1}  # type: ignore[attr-defined]
            dist.init_process_group(**(alone if self.ranks == 1 else {}))
        return dist.group.WORLD

    def stage(
        self, layers: Any, *, example: Any = None, cuts: Sequence[int] | None = None, replicas: Sequence[int] | None = None
    ) -> Any:
        """Return this rank's part of a model, for `run.prepare` and `run.pipeline`. With one rank, return all layers.

        `layers`: a language model of transformers, an nn.Sequential, or a list. Each item is a layer, or a function that
        makes one. With functions and several stages, no rank ever holds the whole model.
        A language model takes tokens, and returns logits.
        `cuts`: the indices of the layers at which a new stage begins. By default, plesio chooses them so that
        the slowest stage is fastest. For that, it times the layers on `example`, the inputs of one micro-batch; without one,
        it counts parameters.
        `replicas`: a list with each stage's number of ranks, such as [1, 2]; by default, one each.
        Raises UserError if a cut separates tied weights.
        """
        from plesio.training.groups.stages import build

        return build(self._group, layers, example, cuts, replicas)

    def pipeline(
        self, stage: Any, loss_fn: Callable[[Any, Any], Any], link: str = "int8", micro_batches: int = 8
    ) -> Pipeline:
        """Return a pipeline over the ranks of this learner. `pipeline.step(inputs, targets)` replaces `loss.backward()`.

        `loss_fn(output, targets)`: must return a mean; targets of -100 do not count. `link`: the codec of activations and
        their gradients; 'none' is exact. `pipeline.predict(inputs)` returns the model's output.
        """
        from plesio.training.groups.pipeline import Pipeline

        return Pipeline(self._group, stage, loss_fn, link, micro_batches, self._log_loss)
