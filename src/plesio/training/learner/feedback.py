"""Encodes what a learner sends, and decides where the encoding error (the residual) is kept.

For gradients, the codec keeps the residual (ErrorFeedback) and adds it to the next gradient. For deltas, the residual
goes back into the learner's model, and becomes a part of the next delta. So the learner's next steps start from all of
its own work, not only from the part that was sent (docs/decisions/0013).
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from plesio.codecs import ErrorFeedback, LinkEstimate, Packet, encoding_error, parse, with_feedback, with_link_estimate
from plesio.codecs.states import has_residual
from plesio.training.tensors.flat import Layout, Range
from plesio.training.tensors.updates import Update, Values

EXACT = (torch.float32, torch.float64)  # in parameters of other dtypes, a small residual would be rounded away


class Encoder:
    """A codec for the deltas or gradients of one model. Owns the codec's state.

    text: the codec as the user wrote it. deltas: true for deltas, false for gradients. Raises UserError for a wrong text.
    """

    def __init__(self, text: str, deltas: bool, layout: Layout) -> None:
        self.deltas, self.layout = deltas, layout
        codec = with_feedback(layout.bound(parse(text)))
        # decay: this share of the residual goes back into the model, the rest is dropped. 0: the codec keeps all of it
        self.codec, self.decay = codec, 0.0
        if deltas and layout.dtype in EXACT and isinstance(codec, ErrorFeedback):
            self.codec, self.decay = codec.codec, codec.decay
        self.state: Any = None

    def encode(self, value: Tensor, link: LinkEstimate | None = None, text: str = "") -> tuple[Packet, Tensor | None]:
        """Return (packet, residual). The caller must put the residual back into the model, unless it is None.

        `value`: (n,), a delta or gradient; it is overwritten. `link`: the measured speed, for codecs that adapt to it.
        `text`: another codec, for this value only. Raises CodecError if the codec cannot encode the value.
        """
        if text:
            return Encoder(text, self.deltas, self.layout).encode(value)
        if self.state is None:
            self.state = self.codec.init(value)
        if link is not None:
            self.state = with_link_estimate(self.codec, self.state, link)
        packet, self.state = self.codec.encode(value, self.state)
        return packet, encoding_error(self.codec, packet, value).mul_(self.decay) if self.decay else None

    def reset(self) -> bool:
        """Drop the codec's state. Returns whether the state had a residual."""
        found, self.state = has_residual(self.state), None
        return found


class UpdateEncoder:
    """Encodes pushes, with one Encoder for each range of the model. The arguments are those of Encoder."""

    def __init__(self, text: str, deltas: bool, layout: Layout) -> None:
        self.text, self.deltas, self.layout = text, deltas, layout
        self.varies = parse(text).varies
        self._encoders: dict[Range, Encoder] = {}

    def encode(self, values: Values, link: LinkEstimate | None = None, text: str = "") -> tuple[Update, Values | None]:
        """Return (update, residual); see `Encoder.encode`."""
        packets, lossy = {}, []
        size = sum(stop - start for start, stop in values.ranges)
        for span, (part,) in zip(values.ranges, values.beside(), strict=True):
            if span not in self._encoders:
                self._encoders[span] = Encoder(self.text, self.deltas, self.layout.part(span))
            share = link and link._replace(window_s=link.window_s * len(part) / size)
            packets[span], residual = self._encoders[span].encode(part, share, "" if text == self.text else text)
            if residual is not None:  # it has taken the place of `part`
                lossy.append(span)
        return Update(packets, values.rows), Values(values.flat, tuple(lossy)) if lossy else None

    def reset(self) -> bool:
        """Drop the codec's state. Returns whether the state had a residual."""
        return any([encoder.reset() for encoder in self._encoders.values()])
