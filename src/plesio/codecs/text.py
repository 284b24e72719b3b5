"""Reads codecs from text, as on the command line: "none", "int8(128)", "topk(1/64)+sr(int4)", "ef(int8, 0.9)".

`repr` of a codec returns its text. `byrole` and `adaptive` are loaded through the registry, because their modules import
`codecs.text`.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable
from fractions import Fraction

from plesio import registry
from plesio.codecs.base import Codec, Stage
from plesio.codecs.compose import Chain, ErrorFeedback
from plesio.codecs.lossless import Zstd
from plesio.codecs.stochastic import Stochastic
from plesio.errors import UserError

_TERM = re.compile(r"(\w+)\s*(?:\((.*)\))?", re.ASCII | re.DOTALL)


def parse(text: str) -> Codec:
    """Return the codec that a text describes. Raises UnknownName for an unknown name, UserError for other mistakes."""
    terms = _split(text, "+")
    name, inner = _name_and_arguments(terms[-1])
    if name == "zstd":
        return Zstd(parse("+".join(terms[:-1]) or "none"), _number(inner, text, int) if inner else 1)
    if len(terms) == 1 and name in _WRAPPERS:
        return _WRAPPERS[name](text, [part for part in _split(inner, ",") if part])
    links = [_stage(term) for term in terms]
    return links[0] if len(links) == 1 else Chain(*links)


def _feedback(text: str, arguments: list[str]) -> Codec:
    if not 1 <= len(arguments) <= 2:
        raise UserError(f"codec {text!r} has {len(arguments)} arguments; write ef(codec) or ef(codec, decay)")
    return ErrorFeedback(parse(arguments[0]), *(_number(decay, text, float) for decay in arguments[1:]))


def _by_role(text: str, arguments: list[str]) -> Codec:
    by_role = registry.COMPOSED.load("byrole")
    roles, codecs = [field.name for field in dataclasses.fields(by_role)], {}
    for argument in arguments:
        role, _, codec = argument.partition("=")
        if role.strip() not in roles or role.strip() in codecs:
            raise UserError(
                f"codec {text!r}: {role.strip()!r} is not a role, or is given twice; the roles are {', '.join(roles)}, "
                "as in byrole(norms=bf16, rest=int4)"
            )
        codecs[role.strip()] = parse(codec)
    found: Codec = by_role(**codecs)
    return found


def _adaptive(text: str, arguments: list[str]) -> Codec:
    if len(arguments) > 1:
        raise UserError(f"codec {text!r} has too many arguments; write adaptive or adaptive(budget)")
    found: Codec = registry.COMPOSED.load("adaptive")(*(_number(b, text, float) for b in arguments))
    return found


_WRAPPERS: dict[str, Callable[[str, list[str]], Codec]] = {
    "ef": _feedback,
    "byrole": _by_role,
    "adaptive": _adaptive,
}


def _stage(term: str) -> Stage:
    name, inner = _name_and_arguments(term)
    if name == "sr":
        quantiser, *seed = _split(inner, ",")
        if len(seed) > 1:
            raise UserError(f"codec {term!r} has too many arguments; write sr(quantiser) or sr(quantiser, seed)")
        return Stochastic(_stage(quantiser), _number(seed[0], term, int) if seed else 0)
    if name in _WRAPPERS:
        raise UserError(f"codec {term!r} cannot be a part of a chain or of 'sr'; {name!r} must be the outermost codec")
    if not name:
        raise UserError(
            f"{term!r} is not a valid codec; write a name, name(number), sr(name), a+b or ef(a+b). A name has only "
            "letters, digits and _"
        )
    kind = registry.CODECS.load(name)
    arguments = [_number(argument, term, _int_or_fraction) for argument in inner.split(",")] if inner else []
    try:
        stage: Stage = kind(*arguments)
    except TypeError:
        valid = _example(kind())
        raise UserError(f"codec {name!r} does not take the arguments ({inner}); a valid form is {valid}") from None
    _ = stage.stamp  # refuses arguments that a packet cannot contain
    return stage


def _example(stage: Stage) -> str:
    """Return a stage's text with its arguments. Unlike `repr`, show them even if they are the defaults."""
    text, arguments = repr(stage), ", ".join(map(str, stage.stamp[1]))
    return f"{text}({arguments})" if arguments and text == stage.name else text


def _name_and_arguments(term: str) -> tuple[str, str]:
    """Split "name(arguments)" into the name and the arguments. Returns two empty strings for a text of another form."""
    match = _TERM.fullmatch(term)
    return (match[1], match[2] or "") if match else ("", "")


def _int_or_fraction(word: str) -> int | Fraction:
    found = Fraction(word)
    return int(found) if found.denominator == 1 else found


def _number[N](word: str, text: str, kind: Callable[[str], N]) -> N:
    try:
        return kind(word)
    except (ValueError, ZeroDivisionError):
        wanted = "a whole number" if kind is int else "a number"
        advice = "; write arguments without their names" if "=" in word else ""
        raise UserError(f"codec {text!r}: {word.strip()!r} is not {wanted}{advice}") from None


def _split(text: str, separator: str) -> list[str]:
    """Split the text at separators outside parentheses."""
    parts, depth = [""], 0
    for letter in text:
        depth += (letter == "(") - (letter == ")")
        if letter == separator and not depth:
            parts.append("")
        else:
            parts[-1] += letter
    return [part.strip() for part in parts]
