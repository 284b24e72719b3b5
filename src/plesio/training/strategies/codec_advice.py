"""Chooses other codecs for model versions and gradients if the user's codec is coarse, as sign, topk and randomk are.

A coarse codec sends a part of the data now, and the rest with later messages. This delay does little harm to a push that
contains the changes of many steps. It does more harm to versions and gradients. So the run sends versions, and the
gradients of its first rounds, as int8, and tells the user. docs/concepts/codecs-in-training.md has the numbers.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from plesio.training.strategies.schedule import Schedule

# These codecs are known to lose little. `lost` does not measure them, because importing torch takes a second.
FINE = frozenset({"none", "bf16", "fp16", "int8", "int4", "nf4", "codebook"})
COARSE = 0.05  # a codec with a larger relative squared error is coarse
MOVABLE = ("int8", "int4")  # see `link_settings.next_codec`
FALLBACK = "int8"
SAMPLE = (256, 256)  # shape of the test tensor; a matrix, because the error of some codecs depends on the shape


def lost(text: str) -> float:
    """Return a codec's relative squared error for normally distributed values. Raises UserError if `text` is no codec."""
    if text in FINE:
        return 0.0
    import torch

    from plesio.codecs import parse
    from plesio.codecs.adaptive import relative_error

    return relative_error(parse(text), torch.randn(*SAMPLE, generator=torch.Generator().manual_seed(0)))


class Advice(NamedTuple):
    """The codecs that a run uses in addition to the user's codec.

    `gradient_uplink`: the codec for the learners' gradients; '' means the user's codec. `downlink`: the codec for versions.
    `message`: what to tell the user; may be empty. `last_uplink`: see RunSpec.
    """

    gradient_uplink: str
    downlink: str
    message: str
    last_uplink: str = ""


def default_codec(schedule: Schedule, over_network: bool) -> str:
    """Return the codec of a run whose user names none. `over_network`: whether learners on other machines can join."""
    strategy = schedule.phases[-1].strategy
    if strategy.codec or strategy.sends == "gradient":
        return strategy.codec or "none"
    return "int4" if over_network else "int8"


def advise(text: str, schedule: Schedule) -> Advice:
    """Choose the codecs of a run. `text`: the codec that the user named. `schedule`: the run's strategies."""
    strategies = [phase.strategy for phase in schedule.phases]
    if lost(text) <= COARSE or all(strategy.kind == "replicated" for strategy in strategies):
        return Advice("", text, "")
    message = f"pushes use {text!r}, but it is too coarse for model versions, so plesio sends versions as {FALLBACK}"
    gradients_first = {strategy.kind == "local" for strategy in strategies} == {False, True}
    if gradients_first:
        message += f", and sends the gradients of the first rounds as {FALLBACK}"
    last = FALLBACK if strategies[-1].kind == "local" else ""
    if last:
        message += f"; each learner's last push is {last}, too"
    return Advice(FALLBACK if gradients_first else "", FALLBACK, message, last)


def codec_fields(codec: str | None, schedule: Schedule, over_network: bool, auto: bool) -> tuple[dict[str, Any], str]:
    """Return the codecs of a RunSpec, and a message for the user. `auto`: whether the user has written `--every auto`."""
    text = codec or default_codec(schedule, over_network)
    fields = advise(text, schedule)._asdict()
    fields.update(uplink=text, moves_codec=auto and not codec and text in MOVABLE)
    return fields, fields.pop("message")
