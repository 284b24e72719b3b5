"""Checks a model's configuration, and the index of its files, if they have come from the network. Needs no torch."""

from __future__ import annotations

import json
import re

from plesio.errors import CodecError

WEIGHTS = "transformers_weights"  # a setting that names the file with the weights
RISKY = "_implementation|configuration_files|attribute_map|trust_remote_code|backbone_kwargs|semantic_model_config"
PART = re.compile(r"[\w.-]+\.safetensors")


def check_config(name: str, data: bytes) -> None:
    """Raise CodecError if the file is no JSON, or uses a known way to make transformers run code or read another folder."""
    try:
        json.loads(data, object_pairs_hook=_refuse_settings)
    except (ValueError, RecursionError):
        raise CodecError(f"the received {name} is no valid JSON") from None


def check_index(name: str, data: bytes) -> None:
    """Raise CodecError unless the index of a model in parts names only safetensors files in its own folder."""
    try:
        is_plain = all(map(PART.fullmatch, json.loads(data)["weight_map"].values()))
    except (ValueError, RecursionError, LookupError, TypeError, AttributeError):
        is_plain = False
    if not is_plain:
        raise CodecError(f"the received {name} must name only safetensors files in its own folder; do not trust this run")


def _refuse_settings(pairs: list[tuple[str, object]]) -> object:
    for key, value in pairs:
        if _may_name_code(key, value):
            raise CodecError(
                f"the setting {key[:80]!r} of the model's configuration may name code on Hugging Face, which transformers "
                "would run; remove this setting, or rename it if it is your own"
            )
        if WEIGHTS in key or WEIGHTS in repr(value):  # `attribute_map` can give the setting another name
            raise CodecError(f"the model's configuration has {WEIGHTS}, which can load another folder's weights; remove it")
    return tuple(pairs)


def _may_name_code(key: str, value: object) -> bool:
    """Return True for a setting such as "attn_implementation": "owner/name". transformers may strip a key's prefix."""
    if ("_implementation" in key or re.fullmatch("((de|en)coder.)*backbone", key, re.DOTALL)) and "/" in repr(value):
        return True  # a backbone has a configuration, too
    if ("trust_remote_code" in key or "configuration_files" in key) and value:  # such a file would replace this one
        return True
    if "backbone_kwargs" in key and value is not None:  # transformers passes these to `from_pretrained`
        return not isinstance(value, tuple) or any(name != "out_features" and _has_text(x) for name, x in value)
    if "semantic_model_config" in key and re.search(r"_name_or_path', (?!'')", repr(value)):
        return True  # transformers loads the configuration at that path
    if "attribute_map" in key and re.search(f"{RISKY}|backbone|__", repr(value)):
        return True  # this map would give such a setting another name
    return isinstance(value, list) and bool(re.search(RISKY, repr(value)))  # a list of pairs


def _has_text(value: object) -> bool:
    return isinstance(value, str) or (isinstance(value, list | tuple) and any(map(_has_text, value)))
