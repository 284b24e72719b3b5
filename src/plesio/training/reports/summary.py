"""Compute summary.json: the results of a run in numbers. Its keys must not change, because other programs read them."""

from __future__ import annotations

from typing import Any

from plesio.training.reports.charts import smoothed
from plesio.training.reports.counters import final, learner_curve, wire_curve
from plesio.training.reports.events import Event
from plesio.training.reports.history import RunHistory
from plesio.training.reports.log import incident, setback


def summarise(history: RunHistory, metrics: list[Event]) -> dict[str, Any]:
    """Return the content of summary.json. `metrics`: the lines of metrics.jsonl."""
    rounds, staleness = history.committed_rounds, history.staleness
    chosen = next((event for event in history.setbacks if event["type"] == "BestChosen"), None)
    losses = [e.loss for e in history.evaluations] + ([chosen["best_loss"]] if chosen else [])
    training = smoothed(history.training_losses())
    return {
        "run": history.spec.get("run", ""),
        "strategy": history.spec.get("strategy", ""),
        "codec": history.spec.get("uplink", ""),
        "learners": [_learner(history, metrics, name) for name in sorted(history.joins)],
        "tokens": rounds.tokens,
        "wall_s": round(history.wall_s, 3),
        "tokens_per_s": round(rounds.tokens / history.wall_s, 3) if history.wall_s else 0.0,
        "wire_bytes": {key: int(final(wire_curve(metrics, key))) for key in ("up", "down", "control")},
        "rounds": rounds.rounds,
        "effective_participants": {"min": rounds.effective.minimum, "mean": round(rounds.effective.mean, 4)},
        "val_loss": losses[-1] if losses else None,
        "val_loss_start": losses[0] if losses else None,
        "train_loss": training[-1][1] if training else None,
        "train_loss_start": training[0][1] if training else None,
        "units": history.units.counts(history.finished),
        "faults": history.fault_count,
        "recovery_s": [round(f.recovered_s, 3) for f in history.faults if f.recovered_s is not None],
        "staleness": {"max": staleness.maximum, "mean": round(staleness.mean, 4)},
        "coordinator_restarts": max(0, history.coordinator_starts - 1),
        "finished": history.finished,
        "identical_learners": history.identical,
        "learners_with_other_samples": history.other_samples,
        "first_learner_died": history.first_died,
        "committed_version": history.committed_version,
        "best_version": chosen["best"] if chosen else None,
        "setbacks": [setback(event) for event in history.setbacks],
        "incidents": [*nan_warnings(history), *map(incident, history.incidents)],
        "events_left_out": history.left_out,
        "steady_tokens_per_s": _steady_tokens_per_s(history),
        "predicted_tokens_per_s": history.spec.get("predicted_tokens_per_s"),
    }


def nan_warnings(history: RunHistory) -> list[str]:
    """Return a warning if a newest loss is not finite, because the charts and the summary have only finite losses."""
    names = [f"training loss of {', '.join(sorted(history.nan_learners)[:8])}"] if history.nan_learners else []
    names += ["held-out loss"] if history.nan_held_out else []
    what = f"the newest {' and the newest '.join(names)} {'are' if len(names) > 1 else 'is'} NaN or infinite"
    return [f"{what}; the curves and results have only the finite losses; check the loss function"] if names else []


def _steady_tokens_per_s(history: RunHistory) -> float | None:
    """Return the speed without the first quarter and the last tenth of the tokens; None for a short or a resumed run."""
    middle = [x for x in history.columns if 0.25 * history.merged_tokens <= x.tokens <= 0.9 * history.merged_tokens]
    if len(middle) < 3 or history.paused_s or history.jumped_s or middle[-1].unix_s <= middle[0].unix_s:
        return None
    return round((middle[-1].tokens - middle[0].tokens) / (middle[-1].unix_s - middle[0].unix_s), 3)


def prediction_text(summary: dict[str, Any]) -> str:
    """Compare the planner's prediction with the run; '' if there was none."""
    predicted, steady = summary.get("predicted_tokens_per_s"), summary.get("steady_tokens_per_s")
    if not predicted:
        return ""
    text = f"the planner had predicted {predicted:,.0f} tokens/s"
    if not steady:
        return f"{text}; the run was too short or was interrupted, so this cannot be compared"
    off = f"{abs(predicted / steady - 1):.0%} too {'high' if predicted > steady else 'low'}"
    return f"{text}; the middle of the run had {steady:,.0f}, so the prediction was {off}"


def _learner(history: RunHistory, metrics: list[Event], name: str) -> dict[str, Any]:
    spent = {key: final(learner_curve(metrics, history.first_generation, name, key)) for key in ("busy_s", "wait_s")}
    return {
        "id": name,
        "tokens": history.tokens.get(name, 0),
        "steps": history.steps.get(name, 0),
        "busy_s": round(spent["busy_s"], 3),
        "wait_s": round(spent["wait_s"], 3),
        "restarts": history.joins[name] - 1,
    }
