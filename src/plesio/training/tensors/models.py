"""Finds what a user's models consist of: trained parameters, buffers and frozen parameters, by their names in state_dict."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from plesio.errors import UserError
from plesio.training.tensors.buffers import FROZEN
from plesio.training.tensors.tensor_files import Parts, to_parts

FILE = "file."  # in a state file, a tensor with this prefix holds the bytes of another file, such as config.json
CONFIG_FILE = re.compile(r"(generation_|inner_)?config(-[0-9]{1,4})?\.json")  # the only names that such a file may have
# The settings of transformers and PEFT that change a model's results, but not the shapes of its weights.
COMPUTING = re.compile(
    r"(?!summary_|adam_)"
    r"(.*_)?(heads?|act|activation|activation_function|eps|epsilon|sliding_window|softcapping|experts_per_tok)"
    r"|rope_theta|rope_type|factor|partial_rotary_factor|use_parallel_residual|is_decoder|scale_attn_.*"
    r"|lora_alpha|use_rslora"
)
COMPILED = "_orig_mod."  # torch.compile puts this into the names of a model's tensors
_STATISTIC = re.compile(r"(running|moving)_(mean|var|variance)$")
_OF_MODEL = re.compile(r"@([0-9]{1,4}):(.*)", re.DOTALL)


class ModelTensors(NamedTuple):
    """The tensors of all models, by name. The names of the second model begin with '@1:', those of the third with '@2:'.

    `trained`: parameters that learners synchronize.
    `kept`: buffers and frozen parameters; see tensors/buffers.py.
    `aliases`: maps each further name of a tensor to its first name. Tied weights, for example, have several names.
    `untrained`: the names in `trained` that belong to a model without an optimizer, such as a target network.
    `sparse`: the names in `trained` whose gradients are sparse.
    `inert`: the ids of the parameters in `kept` that never get a gradient. They can still belong to an optimizer.
    """

    trained: dict[str, Tensor]
    kept: dict[str, Tensor]
    aliases: dict[str, str]
    untrained: list[str]
    sparse: list[str]
    inert: set[int]


def tensors_of(models: Iterable[torch.nn.Module], optimized: Iterable[Tensor]) -> ModelTensors:
    """Return the models' tensors. `optimized`: the parameters of all optimizers.

    Frozen parameters of an optimizer count as trained, because the script can unfreeze them later.
    """
    trained_ids, found = {id(p) for p in optimized}, ModelTensors({}, {}, {}, [], [], set())
    first_names: dict[int, str] = {}
    for number, model in enumerate(models):
        parameters = {id(p) for p in model.parameters()}
        has_optimizer = not parameters.isdisjoint(trained_ids)
        statistics = _statistics_of(model)
        found.inert.update(statistics, (id(p) for p in model.parameters() if not can_have_gradient(p)))
        trainable = parameters - found.inert
        parameters -= statistics
        tables = (x for x in model.modules() if isinstance(x, torch.nn.Embedding | torch.nn.EmbeddingBag))
        sparse = {id(table.weight) for table in tables if table.sparse}
        for raw, tensor in model.state_dict(keep_vars=True).items():
            name = full_name(number, raw)
            if "_packed_params" in raw:
                raise UserError(
                    f"{raw.partition('._packed_params')[0]!r} is a quantized layer, which cannot take a run's weights; "
                    "use the model without quantization. `plesio serve --int8` quantizes each version of a followed run"
                )
            if not isinstance(tensor, Tensor):
                raise UserError(
                    f"the model's state {raw!r} has the type {type(tensor).__name__}, but learners exchange only tensors; "
                    "keep it in a buffer. If it never changes, let `get_extra_state` return a tensor, or leave it out of "
                    "the model's `state_dict()`"
                )
            if is_lazy(tensor):
                raise UserError(f"{raw!r} has no shape yet; call the model on a batch before it joins the run")
            if tensor.layout != torch.strided:
                raise UserError(
                    f"{raw!r} is a sparse tensor, but learners exchange only dense ones. If it never changes, like the "
                    "adjacency matrix of a graph, register it with `register_buffer(..., persistent=False)`"
                )
            first = first_names.setdefault(id(tensor), name)
            if first != name:
                found.aliases[name] = first
            elif id(tensor) in trainable and (tensor.requires_grad or id(tensor) in trained_ids):
                found.trained[name] = tensor
                found.untrained.extend([] if has_optimizer else [name])
                found.sparse.extend([name] if id(tensor) in sparse else [])
            else:
                found.kept[(FROZEN if id(tensor) in parameters else "") + name] = tensor
    return found


def full_name(number: int, key: str) -> str:
    """Return the run's name for a key in the `state_dict` of the model with this number."""
    return (f"@{number}:" if number else "") + key.replace(COMPILED, "")


def can_have_gradient(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _statistics_of(model: torch.nn.Module) -> set[int]:
    """Return the ids of the frozen parameters that count as buffers, because the forward pass changes them.

    Keras has no buffers. A layer lists such variables, but not the weights that `trainable = False` has frozen.
    """
    found = [p for name, p in model.named_parameters() if _STATISTIC.search(name)]
    for layer in model.modules():
        seeds = [x.state for x in getattr(layer, "_seed_generators", ())]
        found += [x.value for x in (*getattr(layer, "_non_trainable_variables", ()), *seeds)]
    return {id(p) for p in found if not p.requires_grad and p.element_size() > 1}  # single bytes are quantized weights


@contextmanager
def in_eval_mode(models: Sequence[torch.nn.Module]) -> Iterator[None]:
    """Call `eval()` before this block. Afterwards, restore each module's mode with `train`, which a module may override."""
    modes = [(module, module.training) for model in models for module in model.modules()]
    merging = [x for x, _ in modes if vars(x).get("merge_weights") is True and vars(x).get("merged") is False]
    for layer in merging:  # loralib's layers would add their adapters to their weights, which leaves rounding errors
        vars(layer)["merge_weights"] = False
    for model in models:
        model.eval()
    yield
    for module, training in modes:
        if module.training != training:
            module.train() if training else module.eval()
    for module, training in modes:  # a module can have several parents
        module.training = training
    for layer in merging:
        vars(layer)["merge_weights"] = True


def merged_adapters(model: torch.nn.Module) -> list[str]:
    """Return the names of the layers of PEFT or loralib that have added an adapter to their own weights."""
    return [
        name for name, x in model.named_modules()
        if vars(x).get("merged_adapters") or (vars(x).get("merged") is True and hasattr(x, "lora_A"))
    ]  # fmt: skip


def inner_config(model: torch.nn.Module) -> dict[str, Any]:
    """Return the labels and COMPUTING settings of the models of transformers and the adapters inside this one, by name."""
    found = {}
    for path, module in model.named_modules():
        name = f"{path}.".replace(COMPILED, "").removesuffix(".")
        if hasattr(type(module), "base_model_prefix"):
            found[name] = _computing(getattr(module, "config", None))
        if isinstance(adapters := vars(module).get("peft_config"), dict):
            found |= {f"{name}:{key}": _computing(x) for key, x in adapters.items()}
    is_plain = "" in found and not any(":" in name for name in found)  # then config.json has all of this
    return {} if is_plain else found


def _computing(config: Any) -> dict[str, Any]:
    """Return only plain values, because a script can put any object into a configuration that it never saves."""
    found: dict[str, Any] = {}
    for key, value in (config if isinstance(config, dict) else getattr(config, "__dict__", {})).items():
        if key == "id2label" and isinstance(value, dict):
            found[key] = {str(number): str(label) for number, label in value.items()}
        elif isinstance(value, str | int | float) and COMPUTING.fullmatch(str(key)):
            found[str(key)] = value
        elif (isinstance(value, dict) or hasattr(type(value), "model_type")) and (inner := _computing(value)):
            found[str(key)] = inner
    return found


def config_files(models: Iterable[Any]) -> dict[str, Tensor]:
    """Return the configurations of models from the library transformers, as the bytes of files, named 'file.<file name>'.

    A model that only contains such a model gets no config.json, because `from_pretrained` would load none of its tensors.
    Followers compare its `inner_config` instead.
    """
    found = {}
    for number, model in enumerate(models):
        if inner := inner_config(model):
            found[_file_key("inner_config", number)] = _as_file(inner)
        if not hasattr(own_class := type(getattr(model, "_orig_mod", model)), "base_model_prefix"):
            continue
        for kind in ("config", "generation_config"):
            to_json = getattr(getattr(model, kind, None), "to_json_string", None)
            if to_json is None:
                continue
            content = json.loads(to_json())
            if kind == "config":  # as `save_pretrained` does; a model with a new head still names its checkpoint's class
                content["architectures"] = [_architecture(own_class)]
                content.pop("transformers_weights", None)  # it names a file of that checkpoint
            found[_file_key(kind, number)] = _as_file(content)
    return found


def _as_file(content: Mapping[str, Any]) -> Tensor:
    text = json.dumps(content, indent=2, sort_keys=True) + "\n"
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)


def _file_key(kind: str, number: int) -> str:
    return f"{FILE}{kind}-{number}.json" if number else f"{FILE}{kind}.json"


def problem_type(model: Any) -> str | None:
    """Return how a model of transformers turns logits into scores; None until its first labels, and '' for other models."""
    own_class = type(getattr(model, "_orig_mod", model))
    is_known = hasattr(own_class, "base_model_prefix") or hasattr(own_class, "get_base_model")  # the second: PEFT
    return getattr(getattr(model, "config", None), "problem_type", "") if is_known else ""


def config_of(tensors: Mapping[str, Tensor], number: int, kind: str = "config") -> dict[str, Any]:
    """Return the content of one of a model's `config_files`; {} if it is missing or invalid."""
    try:
        return dict(json.loads(tensors[_file_key(kind, number)].numpy().tobytes()))
    except (KeyError, TypeError, ValueError, RecursionError):
        return {}


def _architecture(own_class: type) -> str:
    """Return the name of the model in transformers from which this class inherits; its own name if there is none."""
    known = (x.__name__ for x in own_class.__mro__ if x.__module__.startswith("transformers.models."))
    return next((name for name in known if not name.endswith("PreTrainedModel")), own_class.__name__)


def model_files(tensors: Mapping[str, Tensor]) -> dict[str, Parts]:
    """Return the files that users load; see `to_parts`. `tensors`: the states of all models, and their `config_files`."""
    states = by_file(without_files(tensors))
    files = {name: to_parts(found, {"format": "pt"}) for name, found in states.items()}
    return files | {name: [tensors[FILE + name].numpy().tobytes()] for name in config_names(tensors)}


def without_files(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return all tensors but the configuration files. A model may have a part with the name `file`, too."""
    return {name: x for name, x in tensors.items() if not config_names([name])}


def config_names(tensors: Iterable[str]) -> list[str]:
    """Return the names of the configuration files among these tensors. A learner chooses the names, so skip all others."""
    return [name[len(FILE) :] for name in tensors if name.startswith(FILE) and CONFIG_FILE.fullmatch(name, len(FILE))]


def in_words(name: str) -> str:
    """Return a tensor's name for a message: '@1:bias' becomes 'bias of model 2'."""
    found = _OF_MODEL.fullmatch(name)
    return f"{found[2]} of model {int(found[1]) + 1}" if found else name


def file_of(number: int) -> str:
    """Return the name of a model's file. The first model has the number 0."""
    return f"model-{number}.safetensors" if number else "model.safetensors"


def by_file(tensors: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Divide the tensors into one file for each model. Returns {file's name: {tensor's name in its model: tensor}}."""
    files: dict[str, dict[str, Any]] = {}
    for name, tensor in tensors.items():
        found = _OF_MODEL.fullmatch(name)
        file = file_of(int(found[1]) if found else 0)
        files.setdefault(file, {})[found[2] if found else name] = tensor
    return files
