"""Warns if the run's config.json lacks a setting that transformers chooses only in the first forward pass."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from plesio.processes import logs
from plesio.training.protocol import WRONG_SCORES
from plesio.training.tensors.models import config_files, config_of, problem_type

TOO_LATE = (
    "transformers has set the model's problem_type to {0!r} during the training, and the run cannot save it. Without it, "
    f"`plesio serve` and `pipeline` {WRONG_SCORES}. Pass problem_type={{0!r}} when you create the model"
)


class UploadedConfigs:
    """The configurations of a learner's models. It sends them only with its whole state. Owned by the main thread."""

    def __init__(self, models: Sequence[Any]) -> None:
        self._models = models
        self._undecided: list[Any] = []  # the models that had no problem_type in this learner's last upload

    def files(self) -> dict[str, Tensor]:
        """Return the files for an upload; see `config_files`."""
        self._undecided = [model for model in self._models if problem_type(model) is None]
        return config_files(self._models)

    def check(self, uploads_again: bool) -> None:
        """Call this after a step. `uploads_again`: whether the run will get another upload, as in synchronous rounds."""
        models, self._undecided = self._undecided, []
        for model in models:
            matters = problem_type(model) in ("regression", "multi_label_classification")
            if matters and not (uploads_again and config_of(config_files([model]), 0)):  # PEFT's model has no config.json
                logs.warn(TOO_LATE.format(problem_type(model)))
