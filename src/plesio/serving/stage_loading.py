"""Loads one stage of a language model. It never reads the weights of the other stages."""

from __future__ import annotations

import hashlib
import itertools
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from plesio import extras
from plesio.errors import UserError
from plesio.serving import loading
from plesio.serving.messages import ReplicaSettings
from plesio.serving.shrinking import version_suffix
from plesio.training.groups.decoders import DecoderStage, layer_sizes
from plesio.training.groups.stages import best_cuts

SAMPLES, SAMPLE_BYTES = 256, 64  # how much of each file its version depends on


def load(settings: ReplicaSettings, send: Callable[[Any], None], say: Callable[[str], None]) -> Any:
    """Return the engine of stage `settings.stage`. `send`: sends a message to the next stage. Raises UserError."""
    extras.require("a model's folder", "transformers", "transformers")
    import transformers

    from plesio.serving.engines.continuous import prepare_model
    from plesio.serving.engines.stages import FirstStage, LaterStage, StageRunner

    transformers.logging.disable_progress_bar()  # type: ignore[no-untyped-call,unused-ignore]
    loading.read_run_config(settings.model)  # for its check
    folder = _folder(settings.model)
    version = files_version(folder) + version_suffix(settings)
    config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    if loading.kind_of(config) != "ForCausalLM":
        raise UserError(f"--stages is for models that generate text, but {settings.model} does not; omit --stages")
    with torch.device("meta"):
        whole = transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call,unused-ignore]
    edges = _edges(layer_sizes(whole)[0], settings, say)
    stage = _read_stage(type(whole), config, folder, edges[settings.stage], edges[settings.stage + 1], settings)
    stage.check()
    context, runner = prepare_model(stage.model, stage), StageRunner(stage, settings.link, send)
    if not stage.first:
        return LaterStage(version, runner)
    tokenizer = loading.load_tokenizer(settings.tokenizer or settings.model, settings)
    return FirstStage(loading.vocabulary_of(stage.model, tokenizer, context), version, runner, settings)


def files_version(folder: str) -> str:
    """Return a name that changes with the model's configuration and with a sample of its weights."""
    digest = hashlib.sha256(Path(folder, "config.json").read_bytes())
    for path in sorted(Path(folder).glob("model*.safetensors")):
        with path.open("rb", buffering=0) as file:
            for number in range(SAMPLES):
                file.seek(path.stat().st_size * number // SAMPLES)
                digest.update(file.read(SAMPLE_BYTES))
    return digest.hexdigest()[:8]


def _folder(model: str) -> str:
    if Path(model).is_dir():
        return model
    from huggingface_hub import snapshot_download

    return str(snapshot_download(model, allow_patterns=["*config.json", "model*.safetensors*"]))


def _edges(sizes: list[int], settings: ReplicaSettings, say: Callable[[str], None]) -> list[int]:
    """Return the first layer of each stage, and the number of layers. The largest stage is as small as possible."""
    cuts = best_cuts([sizes] * settings.stages, sizes, [math.inf] * settings.stages)
    if cuts is None:
        raise UserError(f"{settings.model} has only {len(sizes)} layers; lower --stages")
    edges = [0, *cuts, len(sizes)]
    shares = (f"{stop - start} ({sum(sizes[start:stop]) / 1e6:,.1f}M)" for start, stop in itertools.pairwise(edges))
    say(f"layers (and parameters) of each stage: {', '.join(shares)}")
    return edges


def _read_stage(model_class: Any, config: Any, folder: str, start: int, stop: int, settings: ReplicaSettings) -> Any:
    """Load only the layers `start:stop`, and return their stage.

    `from_pretrained` reads weights only for the modules that exist, so a subclass drops the other layers in `__init__`.
    """
    from transformers import logging

    stages, tied = list[DecoderStage](), bool(getattr(config, "tie_word_embeddings", False))
    config.tie_word_embeddings = tied and stop == config.num_hidden_layers

    def build(model: Any, *args: Any, **kwargs: Any) -> None:
        model_class.__init__(model, *args, **kwargs)
        stages.append(DecoderStage(model, start, stop, keeps_embedding=tied))

    logging.set_verbosity_error()  # type: ignore[no-untyped-call,unused-ignore]  # it would list the other stages' weights
    cut_class = type(model_class.__name__, (model_class,), {"__init__": build, "__module__": model_class.__module__})
    loading.read_weights(cut_class, folder, settings, config=config)
    return stages[-1]
