"""What a command tells its learners about the run's past, and what it hides of their warnings."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from plesio.training.core.spec import RunSpec
from plesio.training.launch.supervisor import Plan, Supervisor
from plesio.training.restarts import VARIABLE, Restarts
from plesio.training.strategies.text import parse


@pytest.mark.parametrize(("event", "told"), [("MemberJoined", ""), ("VersionMerged", "7.0")])
def test_a_resumed_run_counts_as_restarted_only_if_it_has_trained(tmp_path: Path, event: str, told: str) -> None:
    (tmp_path / "run.json").write_text('{"started_unix_s": 7.0}')
    (tmp_path / "events.jsonl").write_text(f'{{"type":"{event}"}}\n')
    assert Restarts(tmp_path).environment(None, "a") == {VARIABLE: told}


def test_a_second_process_counts_as_restarted_before_any_status_has_arrived(tmp_path: Path) -> None:
    restarts = Restarts(tmp_path)
    assert [bool(restarts.environment(None, name)[VARIABLE]) for name in "aba"] == [False, False, True]


def test_a_later_join_gets_the_time_of_the_start_from_the_run(tmp_path: Path) -> None:
    status: Any = mock.Mock(merged_tokens=8, started_unix_s=7.0)
    assert Restarts(tmp_path).environment(status, "a") == {VARIABLE: "7.0"}


def test_a_warning_for_the_report_has_no_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_0123456789")
    monkeypatch.setenv("SORT_KEY", "model")
    spec = RunSpec(run="r", learners=1, schedule=parse("sync", None, 0))
    supervisor = Supervisor(Plan(spec=spec, run_dir=tmp_path, token="chosen/by+the=user"), print, print)
    supervisor.launcher.secrets.add(supervisor.token)  # as it does when it starts a process
    supervisor.learners[0].warnings = ["run.first: chosen/by+the=user hf_0123456789 model"]
    assert supervisor.lasting_warnings() == ["run.first: [secret] [secret] model"]
