"""Schedules: reading them from text, and finding the strategy of each version."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from plesio import strategies
from plesio.errors import UserError
from plesio.registry import STRATEGIES
from plesio.training.strategies.schedule import Timeline
from plesio.training.strategies.text import Every, parse, unused_every


def names(text: str, **settings: int) -> list[tuple[str, int, int | None, int | None]]:
    phases = parse(text, **settings).phases
    return [(p.strategy.name, p.strategy.every, p.until_rounds, p.until_tokens) for p in phases]


def test_phases_settings_and_suffixes_are_read() -> None:
    assert names("sync until tokens=200k; decoupled") == [("sync", 1, None, 200_000), ("decoupled", 8, None, None)]
    assert names("sync until rounds=5;localsgd(every=4) until tokens=1.5M; async", every=9) == [
        ("sync", 1, 5, None), ("localsgd", 4, None, 1_500_000), ("async", 1, None, None)
    ]  # fmt: skip
    assert parse("diloco(every = 8, lr=0.5, momentum=0)").phases[0].strategy.outer.lr == 0.5


def test_a_single_strategy_starts_with_its_own_number_of_synchronous_rounds_by_default() -> None:
    assert names("decoupled") == [("sync", 1, 60, None), ("decoupled", 8, None, None)]
    assert names("decoupled", start_rounds=0, every=4) == [("decoupled", 4, None, None)]
    assert names("localsgd", start_rounds=7) == [("sync", 1, 7, None), ("localsgd", 32, None, None)]
    assert names("sync", start_rounds=7) == [("sync", 1, None, None)]
    assert names("async") == [("async", 1, None, None)]


def test_a_composed_strategy_is_the_same_in_code_in_toml_and_as_text(tmp_path: Path) -> None:
    (tmp_path / "plan.py").write_text(
        "from plesio.strategies import *\n"
        "own = Strategy(every=16, fragments=2, barrier=Quorum(k=2), merge='radial',"
        "outer=Outer(.7, .5, True), overlap=None)\n"
        "plan = Schedule((Phase(Stale(3), until_tokens=10**6), Phase(own)))\nwrong = Strategy(every=2.0)"
    )
    (tmp_path / "plan.toml").write_text(
        "[[phase]]\nstrategy = 'stale'\ns = 3\nuntil_tokens = 1e6\n"
        "[[phase]]\nevery = 16\nfragments = 2\n"
        "merge = 'radial'\nbarrier = 'quorum(k=2)'\nouter = {lr = 0.7, momentum = 0.5, adaptive = true}\noverlap = 'none'"
    )
    own = "every=16, fragments=2, barrier=Quorum(2), merge=radial, outer=outer(0.7, 0.5, adaptive=true), overlap=none"
    expected = parse(f"Stale(3) until tokens=1e6; Strategy({own})")
    assert parse(f"{tmp_path}/plan.py:plan") == parse(f"{tmp_path}/plan.toml") == expected
    assert parse(f"{tmp_path}/plan.py:own").phases == expected.phases[1:]
    with pytest.raises(UserError, match="Expected `int`"):
        parse(f"{tmp_path}/plan.py:wrong")


def test_a_subclass_in_a_strategy_file_is_refused_because_its_methods_would_be_ignored(tmp_path: Path) -> None:
    (tmp_path / "plan.py").write_text(
        "from plesio.strategies import *\nclass Slow(Outer):\n    pass\n"
        "plan = Schedule((Phase(Strategy(every=4, outer=Slow())),))"
    )
    with pytest.raises(UserError, match="your own class Slow"):
        parse(f"{tmp_path}/plan.py:plan")


@pytest.mark.parametrize(
    ("text", "every", "says"),
    [("diloco(every=4)", 20, "every=4"), ("sync", 20, "at every step"), ("diloco", 20, ""), ("decoupled", "auto", "")],
)
def test_the_option_every_says_when_it_has_no_effect(text: str, every: Every, says: str) -> None:
    message = unused_every(parse(text, every), every, text)
    assert says in message and bool(message) == bool(says)


def test_each_preset_has_its_name_of_the_papers_too_and_is_explained() -> None:
    done = subprocess.run([sys.executable, "-m", "plesio", "strategies", "--json"], capture_output=True, timeout=100)
    assert [row["name"] for row in json.loads(done.stdout)["strategies"] if row["source"]] == list(STRATEGIES)
    for name, place in STRATEGIES.items():
        make = getattr(strategies, place.partition(":")[2])
        assert parse(make.__name__, None, 0).phases[0].strategy == make() and make().name == name


def test_every_auto_is_refused_if_learners_wait_for_each_merge() -> None:
    assert parse("streaming(fragments=16)", "auto").phases[-1].strategy.self_paced
    with pytest.raises(UserError, match="learners of diloco wait for each merge"):
        parse("diloco", "auto")


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("asinc", "did you mean 'async'"),
        ("", "'' is not a valid phase"),
        ("sync until tokens=5", "cannot have an end"),
        ("sync; decoupled", "it has no end"),
        ("decoupled(H=3)", "no setting 'H'; it has every"),
        ("sync(every=3)", "no setting 'every'; it has none"),
        ("decoupled(every=0)", "at least 1"),
        ("decoupled(every=2.5)", "must be a whole number"),
        ("decoupled(k=-1)", "give the number of learners in a quorum"),
        ("decoupled(overlap=-1)", "at least 0"),
        ("diloco(momentum=1)", "momentum < 1"),
        ("diloco(lr=-1)", "lr >= 0"),
        ("async(overlap=2)", "at least 0 and at most 1"),
        ("async(overlap=-1)", "at least 0"),
        ("async(scaling=half)", "choose one of none, inverse, sqrt"),
        ("streaming(every=30)", "must divide every=30"),
        ("stale(-1)", "a learner may be ahead"),
        ("strategy(sends=gradient, every=4)", "every=4 needs sends=delta"),
        ("strategy(sends=gradient, barrier=free)", "set merge=each"),
        ("strategy(merge=each)", "does not fit sends=delta"),
        ("strategy(barrier=bounded(1), overlap=3)", "needs overlap=0"),
        ("strategy(barrier=most)", "must be all"),
        ("strategy(outer=outer(adaptive=true, delayed=true))", "cannot be delayed"),
        ("localsgd until rounds=3; elastic", "cannot come after localsgd"),
        ("sync until rounds=5; async until rounds=2; stale", "counts from the start"),
        ("missing.toml", "cannot be read"),
        ("missing.py:mine", "must name a file and a variable"),
        ("sync until tokens=1.5; async", "must be a whole number"),
        ("decoupled(every=nan)", "must be a number"),
        ("sync until rounds=0; async", "at least 1"),
        ("sync until tokens=lots; async", "not 'lots'"),
        ("sync until steps=4; async", "'sync until steps=4' is not a valid phase"),
    ],
)
def test_an_error_message_names_the_mistake(text: str, says: str) -> None:
    with pytest.raises(UserError, match=says.replace("(", r"\(")):
        parse(text)


def test_start_rounds_are_refused_for_several_phases() -> None:
    with pytest.raises(UserError, match="sync until rounds=4"):
        parse("sync until rounds=2; async", start_rounds=4)


def test_a_roll_back_restores_the_phases_of_the_older_version() -> None:
    timeline = Timeline(parse("sync until tokens=10; async until rounds=5; localsgd"))
    seen = []
    for number in range(1, 8):
        seen.append(timeline.at(number).name)
        timeline = timeline.after_round(number, tokens=4 * number)
    assert seen == ["sync", "sync", "sync", "async", "async", "localsgd", "localsgd"]
    assert timeline.ends == (3, 5) and timeline.as_of(4).ends == (3,) and timeline.as_of(3).ends == (3,)
    assert [n for n in range(8) if timeline.changes_at(n)] == [3, 5]
    assert [n for n in range(8) if timeline.reloads_at(n)] == [5], "after synchronous rounds, learners hold the state"


def test_a_phase_that_is_over_before_it_begins_is_skipped() -> None:
    timeline = Timeline(parse("sync until tokens=10; async until tokens=11; localsgd")).after_round(1, tokens=12)
    assert timeline.ends == (1, 1) and timeline.at(2).name == "localsgd"


def test_a_registered_name_may_contain_a_hyphen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(STRATEGIES, "half-step", STRATEGIES["diloco"])
    assert parse("half-step") == parse("diloco")
