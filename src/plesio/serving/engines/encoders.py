"""Models of transformers that embed or classify texts, as classes for `RecordEngine`."""

from __future__ import annotations

import json
import math
from typing import Any, NamedTuple

import torch
from torch import Tensor
from transformers.utils import cached_file

from plesio.errors import UserError
from plesio.serving.engines.base import InvalidRequest
from plesio.serving.engines.prompts import is_far_too_long

KEPT_SIZE = 1 << 21  # how many characters and tokens an encoder keeps between `tokens` and `batch`
ROW_SIZE = 32  # the overhead of one kept text, in the unit of KEPT_SIZE
POOLINGS = {"pooling_mode_mean_tokens": "mean", "pooling_mode_cls_token": "cls", "pooling_mode_lasttoken": "lasttoken"}
Row = dict[str, list[int]]  # the tokenizer's result for one text or pair


def read_json(source: str, name: str) -> Any:
    """Return a JSON file of a model's folder or repository; None if there is no such file."""
    path = cached_file(source, name, _raise_exceptions_for_missing_entries=False)
    if path is None:
        return None
    with open(path, encoding="utf-8") as file:
        return json.load(file)


class TextRecipe(NamedTuple):
    """How to prepare a text for the model, and how to process the model's output, as sentence-transformers would.

    `pooling`: how the tokens' vectors become one vector: 'mean', 'cls' or 'lasttoken'. A classifier has 'labels' instead.
    `prompt`: a prefix for each text, or for the first text of a pair. `lowers`: whether texts are turned into lower case.
    `width`: how many of a vector's first values are kept; None: all.
    """

    pooling: str
    normalizes: bool
    prompt: str
    lowers: bool
    width: int | None


def read_recipe(source: str, classifies: bool) -> TextRecipe:
    """Return how sentence-transformers would use this model. Raises UserError if plesio cannot do the same."""
    settings = read_json(source, "config_sentence_transformers.json") or {}
    prompt = (settings.get("prompts") or {}).get(settings.get("default_prompt_name")) or ""
    pooling, normalizes = "mean", False
    for module in read_json(source, "modules.json") or ():
        kind = module["type"].rpartition(".")[2]
        normalizes |= kind == "Normalize"
        if kind == "Pooling":
            if (config := read_json(source, name := f"{module['path']}/config.json")) is None:
                raise UserError(f"{source} lacks the file {name}; copy the model's folder with all its subfolders")
            modes = [POOLINGS.get(key, key) for key, on in config.items() if key.startswith("pooling_mode_") and on]
            pooling = config.get("pooling_mode") or "+".join(modes)
            if prompt and not config.get("include_prompt", True):
                pooling += " without the prompt"
        if kind not in ("Transformer", "Pooling", "Normalize") or pooling not in POOLINGS.values():
            raise UserError(
                f"plesio cannot run the {kind} module of {source}; serve your own class that calls sentence-transformers"
            )
    lowers = bool((read_json(source, "sentence_bert_config.json") or {}).get("do_lower_case"))
    return TextRecipe("labels" if classifies else pooling, normalizes, prompt, lowers, settings.get("truncate_dim"))


class TextEncoder:
    """Turns each text into a vector or, with the pooling 'labels', into the probabilities of the model's labels."""

    def __init__(self, model: Any, tokenizer: Any, longest: int, recipe: TextRecipe) -> None:
        self.model = model
        self.longest = longest
        self.recipe = recipe
        self.embeds = recipe.pooling != "labels"
        self._device = model.device
        self._padding = getattr(model.config, "pad_token_id", None)
        self._tokenizer = tokenizer
        self._is_sparse = getattr(model.config, "attention_type", "") == "block_sparse"  # as in BigBird
        self._may_pad = True
        self._kept: dict[tuple[str, ...], Row] = {}  # lets `batch` use the tokens that `tokens` has found
        self._kept_size = 0  # of all rows since `_kept` was last cleared

    def check_padding(self, texts: list[str]) -> None:
        """Check whether padding changes the model's results, as with FNet. If it does, `batch` will not pad any text."""
        config = self.model.config
        rope = str(getattr(config, "rope_parameters", ""))  # longrope scales all positions by the batch's longest text
        if "longrope" in rope or self._is_sparse or not 0 <= (self._padding or 0) < getattr(config, "vocab_size", math.inf):
            self._may_pad = False
            return
        tolerance = max(1e-4, 4 * torch.finfo(self.model.dtype).eps)
        for row in map(self._tokenize, texts):
            if self._may_pad and 0 < (length := len(row["input_ids"])) < self.longest:
                plain, padded = self._outputs([row], length), self._outputs([row], min(2 * length + 1, self.longest))
                self._may_pad &= bool((padded - plain).norm() <= tolerance * plain.norm())

    def _tokenize(self, first: str, *others: str) -> Row:
        texts = self.recipe.prompt + first, *others
        return dict(self._tokenizer(*(text.lower() if self.recipe.lowers else text for text in texts), verbose=False))

    def tokens(self, record: Any) -> int:
        texts = _texts(record)
        if not all(isinstance(text, str) for text in texts) or len(texts) not in (1, 1 if self.embeds else 2):
            pair = "" if self.embeds else ', or a pair such as ["a query", "a document"]'
            raise InvalidRequest(f'this model needs a text; send a JSON string, such as "a sentence"{pair}')
        fits = not is_far_too_long("".join(texts), self._tokenizer, self.longest)
        if not fits or not 0 < (count := len((row := self._tokenize(*texts))["input_ids"])) <= self.longest:
            raise InvalidRequest(
                f"a text must have 1 to {self.longest} tokens for this model, unlike {texts[0][:40]!r}; split longer texts"
            )
        if self._kept_size > KEPT_SIZE:  # cancelled requests leave their rows behind
            self._kept, self._kept_size = {}, 0
        self._kept[tuple(texts)] = row
        self._kept_size += ROW_SIZE + count + sum(map(len, texts))
        return count

    @torch.inference_mode()
    def batch(self, records: list[Any]) -> Any:
        rows = [self._kept.pop(tuple(texts), {}) or self._tokenize(*texts) for texts in map(_texts, records)]
        lengths = [len(row["input_ids"]) for row in rows]
        if self._may_pad:
            outputs = self._outputs(rows, max(lengths))
        else:
            groups = {n: iter(self._outputs([row for row in rows if len(row["input_ids"]) == n], n)) for n in set(lengths)}
            outputs = torch.stack([next(groups[length]) for length in lengths])
        return outputs if self.embeds else self._labels(outputs)

    @torch.inference_mode()
    def _outputs(self, rows: list[Row], longest: int) -> Any:
        """Pad the rows to `longest` tokens. Return their vectors (texts, width), or their logits (texts, labels)."""
        lengths = torch.tensor([[len(row["input_ids"])] for row in rows], device=self._device)
        pads = {"input_ids": self._padding or 0}
        if any(any(row.get("token_type_ids", ())) for row in rows):
            pads["token_type_ids"] = 0
        inputs = {
            key: torch.tensor([row[key] + [pad] * (longest - len(row[key])) for row in rows], device=self._device)
            for key, pad in pads.items()
        }
        mask = torch.arange(longest, device=self._device) < lengths  # (texts, longest)
        if self._is_sparse:
            _choose_attention(self.model, longest)
        output = self.model(**inputs, attention_mask=mask.long())
        if self.recipe.pooling == "labels":
            return output.logits.float()
        states = output.last_hidden_state.float()  # (texts, longest, width)
        if self.recipe.pooling == "mean":
            vectors = (states * mask[..., None]).sum(1) / lengths
        else:
            vectors = states[:, 0] if self.recipe.pooling == "cls" else states[range(len(rows)), lengths[:, 0] - 1]
        return (torch.nn.functional.normalize(vectors) if self.recipe.normalizes else vectors)[:, : self.recipe.width]

    def _labels(self, logits: Tensor) -> list[dict[str, Any]]:
        config = self.model.config
        independent = config.num_labels == 1 or config.problem_type == "multi_label_classification"
        scores = (
            logits if config.problem_type == "regression" else logits.sigmoid() if independent else logits.softmax(1)
        )
        named = [{config.id2label[number]: score for number, score in enumerate(row)} for row in scores.tolist()]
        return [{"label": max(row, key=row.__getitem__), "scores": row} for row in named]


def _choose_attention(model: Any, length: int) -> None:
    """Give BigBird the attention that a freshly loaded model would use. One short text would otherwise switch it forever."""
    is_long = length > (5 + 2 * model.config.num_random_blocks) * model.config.block_size
    outermost = next(module for module in model.modules() if hasattr(module, "set_attention_type"))
    outermost.set_attention_type("block_sparse" if is_long else "original_full")


def _texts(record: Any) -> list[Any]:
    return record if isinstance(record, list) else [record]
