"""All metrics, and how to compute them from the answers of a pool and the status of a run. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from plesio.training.protocol import Status

Reading = tuple[str, dict[str, str], float]  # (name in METRICS, labels, value)
PREFIX = "plesio_"
METRICS = {  # a name that ends with _total is a counter; the others are gauges
    "pool_up": "1 if the pool answers. With 0, its other metrics are absent.",
    "pool_epoch": "Rises whenever a coordinator starts to lead the pool.",
    "pool_standbys": "Standbys that are ready to take over. A lost one counts for about 10 more seconds.",
    "workers": "Workers that have a connected slot.",
    "slots": "Connected slots.",
    "slots_busy": "Connected slots that have a task.",
    "queue_waiting": "Tasks and messages that wait, for any reason.",
    "queue_ready": "Tasks that could start now. Excludes messages, delayed tasks and paused queues.",
    "queue_running": "Tasks and messages that slots or clients have leased.",
    "queue_capacity": "How many tasks and messages can wait.",
    "tasks_ended_total": "Tasks and messages that have ended, by state.",
    "run_up": "1 if the run is alive and not finished, also while it waits and makes no progress.",
    "run_finished": "1 if the run has reached its end.",
    "run_version": "Number of the newest committed version.",
    "run_tokens": "Tokens in committed versions.",
    "run_validation_loss": "The newest held-out loss.",
    "run_learners": "Live learners.",
    "run_effective_learners": "Learners that contributed to the newest round.",
    "run_faults_total": "Lost learners, restarts of the coordinator, and rollbacks.",
    "learner_tokens_per_second": "The learner's speed.",
    "learner_loss": "The learner's newest training loss.",
    "learner_staleness": "How many versions the learner is behind.",
    "learner_sent_bytes_total": "Bytes that the learner has sent.",
    "learner_received_bytes_total": "Bytes that the learner has received.",
}


def of_pool(load: dict[str, Any] | None) -> Iterator[Reading]:
    """Yield the metrics of a pool. `load`: its answer to the query 'load'; None if it does not answer."""
    yield "pool_up", {}, load is not None
    if load is None:
        return
    yield "pool_epoch", {}, load["epoch"]
    yield "pool_standbys", {}, load["standbys"]
    for name in ("workers", "slots", "slots_busy"):
        yield name, {}, load[name]
    for queue in load["queues"]:
        for name in ("waiting", "ready", "running", "capacity"):
            yield f"queue_{name}", {"queue": queue["name"]}, queue[name]
    for state in ("done", "dead", "cancelled"):
        yield "tasks_ended_total", {"state": state}, load["counts"].get(state, 0)


def of_run(name: str, status: Status | None, alive: bool) -> Iterator[Reading]:
    """Yield the metrics of a run. A run that is not training keeps its totals, but has no learners."""
    run = {"run": name}
    training = alive and status is not None and not status.finished
    yield "run_up", run, training
    yield "run_finished", run, status is not None and bool(status.finished)
    if status is None:
        return
    yield "run_tokens", run, status.tokens
    yield "run_faults_total", run, status.faults
    if status.committed is not None:
        yield "run_version", run, status.committed.number
    if status.losses:
        yield "run_validation_loss", run, status.losses[-1][1]
    if not training:
        return
    yield "run_learners", run, status.live
    yield "run_effective_learners", run, status.effective
    for learner in status.learners:
        if learner.state != "gone":
            labels = run | {"learner": learner.name}
            yield "learner_tokens_per_second", labels, learner.tokens_per_s
            yield "learner_loss", labels, learner.loss
            yield "learner_staleness", labels, learner.staleness
            yield "learner_sent_bytes_total", labels, learner.up_bytes
            yield "learner_received_bytes_total", labels, learner.down_bytes
