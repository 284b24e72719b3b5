"""Loads what `plesio serve` names: a function or a class, a model of transformers, or the model of a run."""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import itertools
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch

from plesio import extras, permissions, torch_modules
from plesio.batch import work
from plesio.errors import CodecError, TlsRefused, UserError
from plesio.pool.worker.functions import NotImportable
from plesio.serving.engines.base import Engine
from plesio.serving.engines.prompts import Vocabulary
from plesio.serving.engines.records import RecordEngine
from plesio.serving.messages import ReplicaSettings
from plesio.serving.shrinking import plain_values
from plesio.serving.sources import is_code, is_run
from plesio.training.config_checks import check_config
from plesio.training.followers.follower import Follower, follow

HEADS = ("classifier.", "score.")  # the weights with which models of transformers classify
WRAPPERS = ("_orig_mod.", "module.")  # torch.compile and DistributedDataParallel put these before the names of weights
NO_MODULES = (
    "warning: {} has no modules.json, so the server uses mean pooling without normalization. If the model was trained "
    "from one of sentence-transformers, copy that model's folder, and replace its model.safetensors"
)
NO_POOLING = (
    "warning: a run does not save its pooling method, so the server uses mean pooling without normalization. "
    "To use the pooling of a model from sentence-transformers, write `plesio serve MODEL --follow {}`"
)
TWIN = (
    "warning: {0} has the same layers as {1}, but only {1} gets the run's weights. If answers come from {0}, "
    "they name a wrong version; let both be the same module"
)
SAMPLES = (
    "The committee met on Tuesday to discuss the budget, and it agreed to postpone the new bridge until spring.",
    "Water boils at a lower temperature in the mountains, because the pressure of the air is lower there.",
    "I loved the first half of this film, but the ending made no sense to me at all.",
)


class LoadedModel(NamedTuple):
    """`modules`: the torch modules that a run updates. `make_engine`: gets the first version's name.

    `run_samples`: returns the model's results for some samples. `inner`: modules inside of other attributes, such as a
    pipeline's model; they count for the version, too. `names`: what the user's class calls each of `modules`.
    `add_end_tokens`: lets further tokens end a generated text; call it before `make_engine`.
    """

    modules: Sequence[torch.nn.Module]
    run_samples: Callable[[], Any]
    make_engine: Callable[[str], Engine]
    code: bytes = b""
    inner: Sequence[torch.nn.Module] = ()
    names: Sequence[str] = ()
    warning: str = ""
    add_end_tokens: Callable[[set[int]], None] = lambda tokens: None


def load(settings: ReplicaSettings) -> LoadedModel:
    """Load the model. Raises UserError, or what the user's code raises."""
    if is_code(settings.model):
        return _load_code(settings)
    extras.require("a model's folder", "transformers", "transformers")
    with _folder(settings) as folder:
        return _load_pretrained(folder, settings)


def weights_checksum(loaded: LoadedModel) -> str:
    """Return a checksum of a sample of each tensor in the model's torch modules."""
    digest, modules = hashlib.sha256(), (*loaded.modules, *loaded.inner)
    for tensor in (x for module in modules for x in module.state_dict().values() if isinstance(x, torch.Tensor)):
        with contextlib.suppress(RuntimeError, ValueError):  # a tensor may be sparse, offloaded or not initialized
            digest.update(str(tensor.flatten()[:: max(1, tensor.numel() // 256)].tolist()).encode())
    return digest.hexdigest()[:16]


def _load_code(settings: ReplicaSettings) -> LoadedModel:
    try:
        model = work.instantiate(settings.model)
    except NotImportable as error:  # its own advice is for a pool's workers
        cause = error.__cause__
        hint = "; name a file of a package as PACKAGE.MODULE:NAME" * ("no known parent package" in str(cause))
        raise UserError(f"its import failed: {work.describe(cause)}{hint}" if cause else str(error)) from error
    methods = [getattr(model, name) for name in ("batch", "stream") if hasattr(model, name)]
    methods += [model if inspect.isroutine(model) else model.__call__] if callable(model) else []
    if not methods:
        raise UserError(f"{settings.model} has none of the methods batch(records), __call__(record) and stream(record)")
    if hasattr(model, "add_route"):
        raise UserError(f"{settings.model} is a web app, but `plesio serve` has its own; give it a function or a class")
    if any(inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method) for method in methods):
        raise UserError(f"{settings.model} uses `async def`; write ordinary functions, which may call asyncio.run")
    named = torch_modules.attributes(model)
    modules = list(named.values())
    if settings.follow and not any(module.state_dict() for module in modules):
        raise UserError(
            f"--follow found no model in {settings.model}; let `setup` keep the torch module in an attribute"
        )

    def run_samples() -> Any:
        records = [msgspec.json.decode(sample) for sample in settings.samples]
        if hasattr(model, "batch"):
            return model.batch(records)
        return [plain_values(model(x)) if callable(model) else list(map(plain_values, model.stream(x))) for x in records]

    file = getattr(inspect.getmodule(model if inspect.isroutine(model) else type(model)), "__file__", None)
    code, inner = Path(file).read_bytes() if file else b"", torch_modules.inner(model)
    warnings = work.warning_for(settings.model, model), _twin_warning(named, inner) if settings.follow else ""
    return LoadedModel(
        modules, run_samples, lambda name: RecordEngine(model, modules, name, settings), code,
        list(inner.values()), list(named), "\n".join(filter(None, warnings)),
    )  # fmt: skip


def _twin_warning(followed: torch_modules.Named, inner: torch_modules.Named) -> str:
    """Return a warning if an inner module has the same parameter names as a followed one, but shares no parameter."""
    updated = {id(x) for module in followed.values() for x in module.parameters()}
    for (name, module), (twin, other) in itertools.product(followed.items(), inner.items()):
        own = dict(other.named_parameters())
        if own and own.keys() == dict(module.named_parameters()).keys() and updated.isdisjoint(map(id, own.values())):
            return TWIN.format(twin, name)
    return ""


def follow_run(settings: ReplicaSettings, *modules: torch.nn.Module) -> Follower:
    """Follow the committed versions of the run that the settings name, and wait for the first one."""
    token, tls = settings.follow_token, settings.follow_tls or None
    try:
        return follow(settings.follow, *modules, token=token, tls=tls, committed=True, timeout_s=None)
    except TlsRefused as error:
        raise TlsRefused(f"{error}; give `plesio serve` the followed run's TLS files with --follow-tls") from None


def read_run_config(model: str) -> bytes:
    """Return the config.json in a run's folder, or b''. Raises UserError if it may name code; it can be a stranger's."""
    if not (is_run(model) and (own := Path(model, "config.json")).is_file()):
        return b""
    try:
        check_config(own.name, config := permissions.read(own))
    except CodecError as error:
        raise UserError(f"cannot use {own}: {error}") from None
    return config


@contextlib.contextmanager
def _folder(settings: ReplicaSettings) -> Iterator[str]:
    """Yield what `from_pretrained` can read. For a run, this is a temporary folder with its newest committed version."""
    if settings.model != settings.follow:
        read_run_config(settings.model)  # for its check
        yield settings.model
        return
    with follow_run(settings) as weights:
        files = weights.files()
    if "config.json" not in files:
        raise UserError(
            f"{settings.model} has no config.json from the transformers library, so plesio cannot build its model; write a "
            f"class that builds it, and run `plesio serve FILE.py:CLASS --follow {settings.model}`"
        )
    if own := read_run_config(settings.model):  # the user may have replaced the one that a learner sent
        files = files | {"config.json": own}
    with tempfile.TemporaryDirectory() as folder:
        for name in ("config.json", "model.safetensors"):
            Path(folder, name).write_bytes(files[name])
        yield folder


def _load_pretrained(folder: str, settings: ReplicaSettings) -> LoadedModel:
    import transformers

    from plesio.serving.engines.encoders import TextEncoder, read_json, read_recipe

    transformers.logging.disable_progress_bar()  # type: ignore[no-untyped-call,unused-ignore]
    config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    kind = "" if len(read_json(folder, "modules.json") or ()) > 1 else kind_of(config)  # a CrossEncoder has one module
    if settings.engine == "vllm" and kind != "ForCausalLM":
        raise UserError(f"--engine vllm is for models that generate text, and {settings.model} is none; omit --engine")
    tokenizer = load_tokenizer(settings.tokenizer or folder, settings)
    unused: list[str] = []
    model = read_weights(getattr(transformers, f"AutoModel{kind}"), folder, settings, bool(kind), unused)
    warning = _tokenizer_warning(tokenizer, config, settings) or _layers_warning(config, unused, settings)
    if kind == "ForCausalLM":
        return _language_model(model, tokenizer, folder, settings)._replace(warning=warning)
    if not kind and settings.model == settings.follow:
        warning = warning or NO_POOLING.format(settings.model)
    elif not kind and read_json(folder, "modules.json") is None:
        warning = warning or NO_MODULES.format(settings.model)
    limits = (read_json(folder, "sentence_bert_config.json") or {}).get("max_seq_length"), tokenizer.model_max_length
    longest = min(x for x in (*limits, getattr(config, "max_position_embeddings", None), 1 << 17) if x and x > 0)
    encoder = TextEncoder(model, tokenizer, longest, read_recipe(folder, classifies=bool(kind)))
    texts = [text[: longest // 2] for text in SAMPLES]
    try:
        encoder.check_padding(texts)
    except IndexError as error:  # from an embedding that lacks a token
        if misfit := _tokenizer_warning(tokenizer, config, settings):
            raise UserError(misfit.removeprefix("warning: ")) from error
        raise

    def engine(version: str) -> RecordEngine:  # it checks each version, because untrained weights can hide the padding
        if settings.follow:  # the first version has replaced the weights by now
            encoder.check_padding(texts)
        return RecordEngine(encoder, [model], version, settings, lambda: encoder.check_padding(texts))

    return LoadedModel([model], lambda: encoder.batch(texts), engine, warning=warning)


def _tokenizer_warning(tokenizer: Any, config: Any, settings: ReplicaSettings) -> str:
    """Many models pad their vocabulary, a little or to a round size. Their end token is never in the padding."""
    if not (settings.tokenizer and (size := getattr(config, "vocab_size", 0))):
        return ""
    count, ends = len(tokenizer), getattr(config, "eos_token_id", None)
    lacks_end = any(count <= x < size for x in (ends if isinstance(ends, list) else [ends or 0]))
    if 0 <= size - count <= min(size / (10 if size % 32 else 2), max(1024, size / 10)) and not lacks_end:
        return ""
    return f"warning: the tokenizer has {count} tokens, but the model has {size}; check --tokenizer"


def _layers_warning(config: Any, unused: list[str], settings: ReplicaSettings) -> str:
    count = getattr(config, "num_hidden_layers", None)
    if not any(re.search(rf"(^|\.)(layers?|h)\.{count}\.", name) for name in unused):
        return ""
    return f"warning: {settings.model} has weights for more layers than the {count} in its config.json; they are not used"


def read_weights(
    model_class: Any, folder: str, settings: ReplicaSettings, needs_pooler: bool = True, unused: list[str] | None = None,
    **options: Any,
) -> Any:  # fmt: skip
    """Return the result of `from_pretrained`, on its device. Raises UserError if weights are missing.

    `unused`: gets the names of the stored weights that the model does not have.
    """
    model, report = model_class.from_pretrained(
        folder, use_safetensors=True, trust_remote_code=False, output_loading_info=True,
        dtype="auto" if torch.cuda.is_available() else torch.float32, **options,
    )  # fmt: skip
    if missing := sorted(name for name in report["missing_keys"] if needs_pooler or "pooler" not in name):
        mend = "serve your own class"
        if prefix := next((name.partition(".")[0] for name in report["unexpected_keys"] if name.startswith(WRAPPERS)), ""):
            mend = f"the stored names begin with '{prefix}.', so save the model inside of that wrapper: `model.{prefix}`"
        raise UserError(f"{settings.model} lacks weights that {type(model).__name__} needs, such as {missing[0]!r}; {mend}")
    if head := sorted(name for name in report["unexpected_keys"] if name.startswith(HEADS) and not needs_pooler):
        mend = 'correct "architectures" in its config.json, or serve your own class'
        raise UserError(f"{settings.model} has the weights {head[0]}, which {type(model).__name__} would ignore; {mend}")
    if unused is not None:
        unused += report["unexpected_keys"]
    if settings.engine == "vllm":  # it reads the weights itself
        return model
    if torch.cuda.is_available():
        return model.cuda()
    for tensor in (*model.parameters(), *model.buffers()):  # a tensor that maps the file would change with the file
        tensor.data = tensor.data.clone()
    return model


def kind_of(config: Any) -> str:
    """Return the end of the name of the AutoModel class for this model; '' if the model only embeds texts."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, MODEL_FOR_MASKED_LM_MAPPING

    name = (config.architectures or [""])[0]
    decoder = type(config) in MODEL_FOR_CAUSAL_LM_MAPPING and type(config) not in MODEL_FOR_MASKED_LM_MAPPING
    if name.endswith("ForSequenceClassification"):
        return "ForSequenceClassification"
    if not config.is_encoder_decoder and (name.endswith(("ForCausalLM", "LMHeadModel")) or (decoder and not name)):
        return "ForCausalLM"
    if not config.is_encoder_decoder and hasattr(config, "vocab_size") and name.endswith(("Model", "ForMaskedLM")):
        return ""
    raise UserError(
        f"plesio generates, embeds and classifies texts, but this model is a {name or config.model_type}; write a class "
        "with setup() and batch(records), and run `plesio serve FILE.py:CLASS`"
    )


def load_tokenizer(source: str, settings: ReplicaSettings) -> Any:
    from transformers import AutoTokenizer

    files = ("tokenizer.json", "tokenizer_config.json", "tokenizer.model", "vocab.json", "vocab.txt")
    if Path(source).is_dir() and not any(Path(source, name).exists() for name in files):
        raise UserError(f"{settings.tokenizer or settings.model} has no tokenizer; name its folder with --tokenizer")
    try:
        return AutoTokenizer.from_pretrained(source, trust_remote_code=False)
    except OSError as error:
        if Path(source).is_dir():
            raise
        raise UserError(f"{source!r} is no folder, and its download failed; check --tokenizer: {error}") from None


def vocabulary_of(model: Any, tokenizer: Any, context: int, further_ends: Iterable[int] = ()) -> Vocabulary:
    ends = model.generation_config.eos_token_id
    ends = frozenset({tokenizer.eos_token_id, *further_ends, *(ends if isinstance(ends, list) else [ends])} - {None})
    return Vocabulary(tokenizer, model.get_input_embeddings().num_embeddings, context, ends)


def _language_model(model: Any, tokenizer: Any, folder: str, settings: ReplicaSettings) -> LoadedModel:
    from plesio.serving.engines.continuous import ContinuousBatch, prepare_model, score
    from plesio.serving.engines.text import TextEngine
    from plesio.serving.engines.vllm import VllmBatch

    vllm = VllmBatch(folder, settings) if settings.engine == "vllm" else None
    context = prepare_model(model) if vllm is None else vllm.context
    ends: set[int] = set()

    def batch_of(model: Any) -> ContinuousBatch:
        return ContinuousBatch(model, settings.batch_tokens, settings.max_batch)

    def make_engine(version: str) -> Engine:
        vocabulary = vocabulary_of(model, tokenizer, context, ends)
        if vllm is None:
            return TextEngine(vocabulary, version, batch_of(model), batch_of, settings.restart)
        first = vllm.load(model) if settings.follow else vllm
        return TextEngine(vocabulary, version, first, vllm.load, settings.restart, most_versions=1)

    return LoadedModel(
        [model], lambda: score(model, tokenizer.encode(" ".join(SAMPLES))[:context]), make_engine, add_end_tokens=ends.update
    )
