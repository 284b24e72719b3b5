"""The interface for training scripts: `join`, `Run`, `Learner` and `Unit`. Without `plesio run`, a script trains alone."""

from __future__ import annotations

import atexit
import functools
import itertools
import os
import re
import signal
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, ClassVar
from zlib import crc32

import numpy as np

from plesio.errors import UserError
from plesio.processes.launcher import check_supervised
from plesio.records import Dataset
from plesio.training.prepared.interface import StateKeeper

if TYPE_CHECKING:
    import torch

    from plesio.training.learner.loop import LearnerEngine
    from plesio.training.prepared.script import PreparedScript


class Unit:
    """A range of samples for one learner: positions [start, stop) in the shuffled order of a data epoch.

    `samples`: the indices of these samples in the data set, as an array of int64 with shape (stop - start,).
    """

    def __init__(self, epoch: int, index: int, dataset: Dataset, order: np.ndarray[Any, Any]) -> None:
        self.epoch, self.index = epoch, index
        self.start, self.stop = index * dataset.unit_size, min((index + 1) * dataset.unit_size, dataset.n_samples)
        self.samples = order[self.start : self.stop]

    def __len__(self) -> int:
        return self.stop - self.start

    def __repr__(self) -> str:
        return f"Unit(epoch={self.epoch}, start={self.start}, stop={self.stop})"


class Learner:
    """A model that takes part in a run. If plesio did not start the script, the methods do nothing."""

    def __init__(self, run: Run, engine: LearnerEngine | None) -> None:
        self._run = run
        self._engine = engine

    def step(self, tokens: int = 1, loss: float | None = None) -> None:
        """Count one optimizer step. Call this after each `optimizer.step()`. The call may wait for other learners.

        tokens: how much data the step used. More tokens give the step more weight. loss: the step's loss, for display only.
        Raises UserError if a unit has more steps than `run.units(..., steps=)` says.
        """
        self._run._count_step(int(tokens), loss)

    @property
    def version(self) -> int:
        """How many merged rounds the model contains. With `sync`, a resumed loop can start its step count at this number."""
        return self._run.version


class Run(StateKeeper):
    """The run that this process takes part in. If plesio did not start the script, no other process takes part."""

    _steps_alone: ClassVar[Callable[[], int]] = int  # without `plesio run`: counts the steps of the newest training
    _own_steps: Callable[[], int] | None = None  # the same for this object's own training, if it has prepared one

    def __init__(self, settings: Any | None, first: bool) -> None:
        self._settings = settings
        self._engine: LearnerEngine | None = None
        self._steps_per_unit, self._steps_in_unit = 1, 0
        self._in_unit = False
        self._dataset: Dataset | None = None
        self._seed = 0
        self._alone_next = 0  # number of the next unit, counted over all epochs, if plesio did not start the script
        self.script: PreparedScript | None = None  # what `prepare` has prepared
        self._prepared = False
        self._evaluations = Counter[tuple[str, str]]()  # see `evaluation.next_name`
        self._shared: Any = None  # the SharedClient of a script that plesio did not start
        self._first = first
        self._seen_first: bool | None = None  # the last value of `first` that the script has read

    @property
    def alone(self) -> bool:
        """True if the script was started without plesio."""
        return self._settings is None

    @property
    def first(self) -> bool:
        """True in one learner only, for everything that must happen once, such as printing or saving.

        If it dies, the oldest learner on the run's machine or pool takes its place at once. So read it before each use.
        Before `prepare`, it is true in learner 0, even after a restart; see `restarted`.
        """
        self._seen_first = self._engine.participant.first.held if self._engine is not None else self._first
        if self.script is not None:
            self._seen_first = self.script.kept.follow_role() and not self.script.engine.participant.first.adds_nothing
        return not self.rank and self._seen_first

    @property
    def finished(self) -> bool:
        """True when the run is over. A loop without a prepared loader or `units` can check this."""
        if self.script is not None:
            self.script.handles_end = True
        return self._engine is not None and self._engine.arrivals.run_over

    @property
    def replaying(self) -> bool:
        """True while a late learner goes through the epochs that the run has finished, until its first step that counts.

        Meanwhile, the script's steps do not train, so skip your check for early stopping. Keep calling `scheduler.step()`.
        """
        from plesio.training.prepared.overruns import read_replaying

        return self.script is not None and read_replaying(self.script)

    def prepare(self, *objects: Any, evaluate: Callable[..., float] | None = None) -> Any:
        """Join the run with a script's models, optimizers and loaders. Use the returned objects, in the same order.

        Give all models and their optimizers to the first call. Later calls can add loaders. Each returned loader yields
        only this learner's part of the batches. Optimizer steps count for the run, and learning-rate schedules follow it.
        `evaluate`: gets the models, and returns a held-out loss. One learner sometimes calls it with the newest version.
        Lower must be better: a run with local steps saves the version with the lowest loss.
        Raises UserError if an object does not fit, or if the run trains another model.
        """
        from plesio.training.prepared.accelerated import number_process
        from plesio.training.prepared.checkpoints import find_loaded, save_whole_files
        from plesio.training.prepared.objects import is_loader, prepare_loaders, sort
        from plesio.training.prepared.script import PreparedScript
        from plesio.training.prepared.step_numbers import PeriodicSaves, StepsAlone
        from plesio.training.tensors.seeds import separate

        models, optimizers, loaders = sort(objects, first=not self._prepared, alone=self.alone)
        if any(hasattr(loader, "base_dataloader") for loader in loaders):
            self._refuse_group("a loader of accelerate")
        if self.alone:
            if optimizers:  # a script that trains alone may train one model after the other
                Run._steps_alone = self._own_steps = StepsAlone(optimizers).read
        elif self.script is None:
            loaded = find_loaded(optimizers)
            engine = self._join(models, optimizers, evaluate)
            self.script = PreparedScript(engine, models, optimizers, self.index, bool(loaders), *loaded)
            self.script.plateaus.install(self.script.resumption.run)
            atexit.register(self.script.at_exit)
            save_whole_files(engine.participant.first.keep_copy, PeriodicSaves(self.script).on_save)
            separate(self.index, engine.push_log.base.number if engine.push_log.base is not None else 0)
            engine.participant.first.on_change = lambda saves: number_process(self.index, saves and not self.rank)
            number_process(self.index, not self.rank and engine.participant.first.saves)
        self._prepared = True
        script = self.script
        if script is not None:
            prepared = iter(prepare_loaders(loaders, script))
            objects = tuple(next(prepared) if is_loader(o) else o for o in objects)
        return objects[0] if len(objects) == 1 else objects

    @property
    def step(self) -> int:
        """The number of all learners' optimizer steps, divided by `learners`. It is an estimate, and learners can differ.

        Unlike your own counter, it survives a restart. Learners can skip or repeat numbers, but a learner that reads it in
        every step skips no multiple of 5, or warns. So save at such steps, and after the loop. Optimizers that step in turn
        count as one step. Under `plesio run`, all optimizer steps on one batch of a prepared loader also count as one.
        """
        return self.script.step if self.script is not None else (self._own_steps or Run._steps_alone)() if self.alone else 0

    @property
    def version(self) -> int:
        """The number of the newest version that this learner's model contains; compare it with `Follower.version`."""
        base = self._engine.push_log.base if self._engine is not None else None
        return base.number if base is not None else 0

    @property
    def address(self) -> str:
        """For `plesio.follow`: HOST:PORT of each coordinator, separated by commas. Other machines need --listen."""
        connection = self._joined("address").participant.connection
        here = dict.fromkeys(("127.0.0.1", "::1") if connection.listens_everywhere else (), socket.gethostname())
        return ",".join(f"{here.get(host, host)}:{port}" for host, port in connection.coordinators.all())

    @property
    def follow_token(self) -> str:
        """The secret for `plesio.follow(run.address, model, token=...)`. It allows reading the weights, but no training."""
        from plesio.training.followers.access import follow_token

        self._refuse_group("following")
        engine = self._joined("follow_token")
        assert engine.arrivals.spec is not None
        return follow_token(engine.settings.token, engine.arrivals.spec)

    def _joined(self, name: str) -> LearnerEngine:
        if self._engine is None:
            advice = "start the script with `plesio run`" if self.alone else "call run.prepare(...) first"
            raise UserError(f"run.{name} needs a connection to a run, but this process has none; {advice}")
        return self._engine

    def shared(self, name: str, initial: Any = None, *, consistency: str = "strong", merge: str | None = None) -> Any:
        """Return a small tensor that all learners share under this name. `initial`: its value until the first write.

        'strong' gives a StrongTensor: every read sees the newest write, and compare-and-set works. 'eventual' gives an
        EventualTensor, which never waits. Its value is the 'mean', the 'max' or the 'last' of the learners' values.
        """
        from plesio.training.learner.sharing import SharedClient

        self._refuse_group("run.shared(...)")
        if self.alone and self._shared is None:
            self._shared = SharedClient.alone()
        client = self._shared or self._joined("shared").participant.connection.shared
        return client.open(name, initial, consistency, merge)

    def log(self, numbers: Mapping[str, Any] | None = None, /, **values: Any) -> None:
        """Show numbers, given by keyword or in a dict, in the table, report and TensorBoard. `loss` is the training loss."""
        from plesio.training.learner.meter import named_values

        values = named_values(numbers, values)
        if self.script is not None:
            self.script.log(values)
        elif self._engine is not None:
            self._engine.log(values)
        elif not self.alone:
            raise UserError("run.log(...) was called before run.prepare(...); swap the two calls")

    def _log_loss(self, loss: float) -> None:
        if self._engine is not None:
            self.log(loss=loss)

    @property
    def index(self) -> int:
        """A different number for each learner: 0, 1, 2 and so on for those that `learners` counts, once they have joined."""
        if self._engine is not None and (part := self._engine.arrivals.expected_part) is not None:
            return part
        found = re.fullmatch(r"(?:learner|pool)-(\d+)", self._settings.name) if self._settings is not None else None
        return int(found[1]) if found else 0 if self._settings is None else 1000 + crc32(self._settings.name.encode())

    @property
    def learners(self) -> int:
        """How many learners the run was started with; 1 without `plesio run`. In a run, it raises before `prepare`."""
        if self.alone:
            return 1
        if self.script is None:
            raise UserError("run.learners is only known after run.prepare(...); call that first")
        return self.script.learners

    def evaluate_on(self, loader: Any, measure: Callable[[Any], Any]) -> Any:
        """Measure held-out data together with the other learners: each one measures a part, and all get the whole result.

        `measure(batch)` returns the batch's mean: a number, or a dict of numbers. The result is the mean over all samples.
        If samples have several rows and `collate_fn` concatenates them (`torch.cat`), the mean is over all rows instead.
        If the dict has the key `loss`, the run shows this value as the held-out loss, unless it has an `evaluate` function.
        Learners share the work if they call this method from the same line, at the same point of the training. Otherwise
        each measures all data. Best call it after a training loop: the models are equal then, but EMAs differ.
        """
        from plesio.training.prepared.evaluation import evaluate, next_name

        name = "" if self._engine is None else next_name(self._engine, self.script, self._evaluations)
        alone = self.script and self.script.loaded_weights.in_model  # of this learner only
        found = evaluate(None if alone else self._engine, loader, measure, name, self.script.learners if self.script else 1)
        if self._engine is not None and self.first and isinstance(found, dict) and "loss" in found:
            self._engine.participant.report_loss(found["loss"])
        return found

    def learner(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        evaluate: Callable[[torch.nn.Module], float] | None = None,
    ) -> Learner:
        """Join the run with this model, and load the run's newest version into it.

        Call `optimizer.step()`, then `Learner.step`. If learners exchange gradients, only `Learner.step` changes the model.
        `evaluate`: returns a model's held-out loss. From time to time, one learner calls `evaluate` with the newest version.
        Raises UserError if the run trains another model.
        """
        from plesio.training.tensors.seeds import separate, separate_unused

        if self._settings is None:
            return Learner(self, None)
        separate_unused() if self.ranks == 1 else separate(self.index, 0)
        return Learner(self, self._join([model], [optimizer], evaluate))

    def _join(self, models: list[Any], optimizers: list[Any], evaluate: Callable[..., float] | None) -> LearnerEngine:
        """Join the run with these models, and leave it when the process exits."""
        check_supervised()  # comes first, because Python 3.15's workers import the script again after such an error
        if self._engine is not None:
            raise UserError("run.learner(...) or run.prepare(...) was called twice, but a process can be one learner only")
        engine = self._engine = self._make_engine(self._settings, models, optimizers, evaluate)
        engine.join()
        engine.replica.optimizers.watch_others()
        atexit.register(lambda: engine.participant.first.check_end(self._seen_first))  # runs after `leave`
        atexit.register(engine.leave)
        return engine

    def units(
        self, n_samples: int, unit_size: int, *, steps: int = 1, epochs: int | None = None, seed: int = 0
    ) -> Iterator[Unit]:
        """Shuffle `n_samples` samples with `seed`, cut them into units of `unit_size`, and yield this learner's units.

        In each epoch, each unit goes to exactly one learner. steps: optimizer steps in one unit. epochs: 1 by default;
        `plesio run --epochs` overrides it, and with `--until-tokens` the epochs go on until the run is over.
        """
        if n_samples < 1 or unit_size < 1 or steps < 1:
            raise UserError(
                f"run.units(n_samples={n_samples}, unit_size={unit_size}, steps={steps}): each number must be at least 1"
            )
        self._steps_per_unit = steps
        self._dataset, self._seed = Dataset(n_samples, unit_size, self._epochs(epochs or 1)), seed
        for epoch, index in self._deal(self._dataset):
            self._in_unit, self._steps_in_unit = True, 0
            yield Unit(epoch, index, self._dataset, _order(n_samples, seed, epoch))
            self._in_unit = False
            if self._engine is not None:
                self._engine.end_unit()

    def upcoming(self, count: int) -> list[Unit]:
        """Return up to `count` units that `units` will probably yield next, so that their data can be prepared.

        The coordinator can still give them to another learner.
        """
        dataset = self._dataset
        if dataset is None:
            return []
        if self._engine is not None:
            known = list(itertools.islice(self._engine.participant.units.waiting, count))
        else:
            last = dataset.units * dataset.epochs
            known = [divmod(n, dataset.units) for n in range(self._alone_next, min(last, self._alone_next + count))]
        return [Unit(e, i, dataset, _order(dataset.n_samples, self._seed, e)) for e, i in known]

    def _epochs(self, of_script: int) -> int:
        """Return the number of epochs; 0 means no limit. The options of `plesio run` override the script's number."""
        spec = self._engine.arrivals.spec if self._engine is not None else None
        if spec is None:
            return of_script
        return spec.epochs if spec.epochs is not None else 0 if spec.until_tokens is not None else of_script

    def _deal(self, dataset: Dataset) -> Iterator[tuple[int, int]]:
        if self._settings is None:
            for n in range(dataset.epochs * dataset.units):
                self._alone_next = n + 1
                yield divmod(n, dataset.units)
            return
        if self._engine is None:
            raise UserError("run.units(...) was called before run.learner(model, optimizer); swap the two calls")
        while (unit := self._engine.next_unit(dataset, self._steps_per_unit)) is not None:
            self._engine.participant.units.begin(unit)
            yield unit

    def _on_sigterm(self) -> None:
        """End the script at its next step, without losing work. Preemptible machines send SIGTERM before they stop."""
        if self._engine is None:
            raise SystemExit(0) if self.ranks == 1 else os._exit(os.EX_TEMPFAIL)  # the group starts again
        self._engine.request_exit()

    def _count_step(self, tokens: int, loss: float | None) -> None:
        self._steps_in_unit += 1
        if self._in_unit and self._steps_in_unit > self._steps_per_unit:
            raise UserError(
                f"a unit had {self._steps_in_unit} optimizer steps, but run.units(..., steps={self._steps_per_unit}) "
                f"allows {self._steps_per_unit}; set `steps` to the number of steps that your loop takes in one unit"
            )
        if self._engine is not None:
            self._engine.step(tokens, loss, self._in_unit and self._steps_in_unit == self._steps_per_unit)


@functools.lru_cache(2)
def _order(n_samples: int, seed: int, epoch: int) -> np.ndarray[Any, Any]:
    """Return the shuffled order of all samples in an epoch."""
    return np.random.default_rng((seed, epoch)).permutation(n_samples)


def join() -> Run:
    """Return this script's run. Any module may call this. If plesio did not start the script, the run uses no network."""
    address = os.environ.get("PLESIO_COORDINATOR")
    return _run_at(address, os.environ["PLESIO_NAME"]) if address else Run(None, first=True)


@functools.cache  # a second Run would not know what the first one has prepared
def _run_at(address: str, name: str) -> Run:
    from plesio.processes.script_signals import share_sigterm
    from plesio.training.core.names import PROOF_VARIABLE, TICKET_VARIABLE
    from plesio.training.learner.participant import Settings
    from plesio.wire.tls import from_environment

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher handles Ctrl-C, and stops all processes in order
    host, _, port = address.rpartition(":")
    # The script's child processes must not inherit the secrets.
    token, proof, ticket = (os.environ.pop(key, "") for key in ("PLESIO_TOKEN", PROOF_VARIABLE, TICKET_VARIABLE))
    settings = Settings(
        (host, int(port)), token, name, os.environ["PLESIO_INCARNATION"], float(os.environ.get("PLESIO_SLOWDOWN", "1")),
        from_environment(), os.environ.get("PLESIO_REGION", ""), proof, ticket,
    )  # fmt: skip
    run = Run(settings, first=name in ("learner-0", "pool-0"))
    share_sigterm(run._on_sigterm, lambda: run._engine.note_sigterm() if run._engine else None)
    return run
