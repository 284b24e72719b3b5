"""Codecs turn tensors into small packets, and packets into tensors again. See docs/guides/write-a-codec.md.

- base, stage_format: the interface of codecs. packets: their format. reading: decodes packets. merging: sums packets.
- text: turns a text such as "int8(128)" into a codec. states: converts a codec's state to tensors, to save it.
- compose (chains, error feedback), lossless (zstd), roles, per_parameter, adaptive: codecs that use other codecs.
- blocks, scales: the base of quantisers. picks: the base of codecs that send only some values.
- stochastic, chance, noise: stochastic rounding. kernels: compiled loops, and kernels for GPUs.
- Each other file contains one or more codecs. plesio/registry.py lists them by name.
"""

from plesio.codecs.adaptive import Adaptive, LinkEstimate, with_link_estimate
from plesio.codecs.base import Codec, Stage
from plesio.codecs.compose import Chain, ErrorFeedback, encoding_error, with_feedback, without_feedback
from plesio.codecs.lossless import Zstd
from plesio.codecs.merging import merged
from plesio.codecs.packets import Packet, dtype_of
from plesio.codecs.per_parameter import for_flat_parameters, for_parameter
from plesio.codecs.reading import accumulate, decode, is_finite
from plesio.codecs.roles import ByRole
from plesio.codecs.states import load_state, save_state
from plesio.codecs.stochastic import Stochastic
from plesio.codecs.text import parse

__all__ = [
    "Adaptive",
    "ByRole",
    "Chain",
    "Codec",
    "ErrorFeedback",
    "LinkEstimate",
    "Packet",
    "Stage",
    "Stochastic",
    "Zstd",
    "accumulate",
    "decode",
    "dtype_of",
    "encoding_error",
    "for_flat_parameters",
    "for_parameter",
    "is_finite",
    "load_state",
    "merged",
    "parse",
    "save_state",
    "with_feedback",
    "with_link_estimate",
    "without_feedback",
]
