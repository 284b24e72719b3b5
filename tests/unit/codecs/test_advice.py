"""The other codecs of a run whose codec loses much of each change."""

from __future__ import annotations

import pytest

from plesio import registry
from plesio.cli.launch import make_spec
from plesio.errors import UserError
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.codec_advice import COARSE, FINE, advise, lost
from plesio.training.strategies.text import parse as parse_schedule


def spec(codec: str | None, strategy: str = "decoupled", start_rounds: int | None = None) -> RunSpec:
    return make_spec(
        script=__file__, argv=(), learners=2, strategy=strategy, codec=codec, every=None, start_rounds=start_rounds,
        until_tokens=None, epochs=None, name="r",
    )  # fmt: skip


def test_codecs_listed_as_fine_lose_little() -> None:
    assert registry.CODECS.keys() >= FINE
    assert all(lost(f"ef({name})") <= COARSE for name in FINE)


@pytest.mark.parametrize("codec", ["sign", "topk", "int2", "topk(1/64)+int2", "ef(randomk(1/8)+int8, 0.9)"])
def test_a_coarse_codec_encodes_changes_only_and_the_user_is_told(
    codec: str, capsys: pytest.CaptureFixture[str]
) -> None:
    made = spec(codec)
    assert (made.uplink, made.gradient_uplink, made.downlink) == (codec, "int8", "int8")
    assert [made.uplink_of(kind) for kind in ("replicated", "served", "local")] == ["int8", "int8", codec]
    message = capsys.readouterr().err
    assert "versions, so plesio sends versions as int8, and sends the gradients of the first rounds as int8" in message
    assert spec(codec, "localsgd", start_rounds=0).gradient_uplink == ""
    assert "gradients" not in capsys.readouterr().err


@pytest.mark.parametrize("codec", ["none", "bf16", "int8", "int4", "nf4", "codebook(16)", "ef(int8)", None])
def test_a_fine_codec_is_used_in_both_directions_without_a_message(
    codec: str | None, capsys: pytest.CaptureFixture[str]
) -> None:
    made = spec(codec)
    assert made.uplink == made.downlink == (codec or "int8") and made.gradient_uplink == ""
    assert capsys.readouterr().err == ""


def test_a_run_of_gradients_uses_the_codec_in_both_directions() -> None:
    assert advise("sign", parse_schedule("sync")) == ("", "sign", "", "")
    assert advise("sign", parse_schedule("async"))[:2] == ("", "int8")


def test_an_unknown_codec_is_refused() -> None:
    with pytest.raises(UserError, match="did you mean 'int8'"):
        spec("int9")
