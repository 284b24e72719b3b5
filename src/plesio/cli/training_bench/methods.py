"""Reads what `plesio bench training --strategies` compares: strategies of plesio, and other methods (`peers`).

`default, decoupled(every=8) --codec int4, ddp:fp16, ddp@0` are four methods. The last one has an unlimited link.
"""

from __future__ import annotations

import re
import shlex

import msgspec

from plesio.cli.options import read_every
from plesio.codecs import parse as parse_codec
from plesio.errors import UserError
from plesio.training.strategies.text import parse as parse_schedule

DEFAULT, ALONE = "default", "script:alone"
COMMA = re.compile(r",(?![^(]*\))")  # a comma outside parentheses
METHOD = re.compile(r"(?P<strategy>.+?)(?P<options>(\s+--\S+\s+\S+)*)\s*(@\s*(?P<mbps>[\d.]+))?")
PEER = re.compile(r"ddp(:fp16|:powersgd[1-9]\d*(-fp16)?)?|script:(alone|(averaging|diloco)[1-9]\d*)")  # see peers.py
PEERS = "ddp, ddp:fp16, ddp:powersgd4, ddp:powersgd4-fp16, script:alone, script:averaging30 and script:diloco30"
OPTIONS = ("--codec", "--every", "--start-rounds")


class TrainingMethod(msgspec.Struct, frozen=True, kw_only=True):
    """One way to train. `name`: what the user wrote, without the rate.

    `options`: the options of `plesio run`. `peer`: what trains instead of plesio, see peers.py; '' if plesio trains.
    `mbps`: the rate of this method's links; None: use the comparison's rates.
    """

    name: str
    options: tuple[str, ...] = ()
    peer: str = ""
    mbps: float | None = None


def parse_methods(text: str) -> list[TrainingMethod]:
    """Read the methods, which are separated by commas. Raises UserError if one of them cannot be run."""
    return [parse_method(part.strip()) for part in COMMA.split(text)]


def parse_method(text: str) -> TrainingMethod:
    """Read one method, e.g. `decoupled(every=8) --codec int4 @5`."""
    found = METHOD.fullmatch(text)
    if found is None:
        raise UserError(f"--strategies: {text!r} is not a strategy; write e.g. 'default,sync,ddp:fp16'")
    strategy, words = found["strategy"], shlex.split(found["options"])
    try:
        mbps = None if found["mbps"] is None else float(found["mbps"])
    except ValueError:
        raise UserError(f"--strategies: {found['mbps']!r} in {text!r} is not a rate in Mbit/s, e.g. ddp@20") from None
    if strategy == "ddp" or ":" in strategy:
        if not PEER.fullmatch(strategy):
            raise UserError(f"--strategies: {text!r} is unknown; give a strategy, or a baseline such as {PEERS}")
        if words:
            raise UserError(f"--strategies: {strategy} takes no options; remove {shlex.join(words)}")
        return TrainingMethod(name=strategy, peer=strategy, mbps=mbps)
    _check(strategy, dict(zip(words[::2], words[1::2], strict=True)))
    chosen = () if strategy == DEFAULT else ("--strategy", strategy)
    return TrainingMethod(name=strategy + found["options"], options=(*chosen, *words), mbps=mbps)


def _check(strategy: str, options: dict[str, str]) -> None:
    """Raise UserError now if `plesio run` would refuse these options."""
    if unknown := [name for name in options if name not in OPTIONS]:
        raise UserError(f"--strategies: {unknown[0]} cannot be compared; possible are {', '.join(OPTIONS)}")
    rounds = options.get("--start-rounds")
    if rounds is not None and not rounds.isdigit():
        raise UserError(f"--strategies: '--start-rounds {rounds}' needs a whole number")
    every, start_rounds = read_every(options.get("--every")), None if rounds is None else int(rounds)
    parse_schedule("decoupled" if strategy == DEFAULT else strategy, every, start_rounds)
    parse_codec(options.get("--codec", "none"))
