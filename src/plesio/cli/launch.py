"""`plesio run`, `plesio resume` and `plesio join`: start processes for a run, show a live table, and print a summary."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import secrets
import shlex
import socket
import time
from pathlib import Path
from typing import Any

import msgspec

from plesio import extras, permissions
from plesio.cli import scripts
from plesio.cli.options import check_folder, read_address, writing_to
from plesio.cli.output import print_json, say
from plesio.cli.planning import plan as planned
from plesio.cli.script_output import FirstLearnerOutput
from plesio.cli.table import LiveTable
from plesio.cli.watching import page
from plesio.errors import UserError
from plesio.journal import urls as stores
from plesio.pool.worker.context import pool
from plesio.training.core.spec import RunSpec, decode_spec, encode_spec
from plesio.training.failover import checks
from plesio.training.failover.leader import LeaderNote
from plesio.training.groups import messages as groups
from plesio.training.launch import faults, run_lock
from plesio.training.launch.joiner import LOST_S, Joiner, Joining
from plesio.training.launch.local_ranks import LocalRanks
from plesio.training.launch.standby import FailoverSupervisor
from plesio.training.launch.supervisor import Plan, Supervisor, bind
from plesio.training.remote import commands as remote
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.working_copy import IN_STORE, WorkingCopy
from plesio.training.reports import tensorboard
from plesio.training.reports.events import is_finished
from plesio.training.reports.files import replace
from plesio.training.reports.log import UNSAVED, data_warnings, plural
from plesio.training.reports.summary import prediction_text
from plesio.training.strategies.codec_advice import codec_fields
from plesio.training.strategies.text import Every, unused_every
from plesio.training.strategies.text import parse as parse_schedule
from plesio.training.synchronizer import snapshots
from plesio.wire import token_file as tokens
from plesio.wire.addresses import is_loopback
from plesio.wire.tls import load as load_tls

REMOVE = "remove this folder, unless a pool uses it"
SPEC_FILE, MODEL, INDEX = "run.json", "model.safetensors", "model.safetensors.index.json"  # INDEX: of a model in parts
MODEL_FILES = (MODEL, INDEX, "model-?.safetensors", "model-??.safetensors")  # the last two: of a run with several models
UNUSUAL = {  # key of `units` in summary.json -> words to print after its count, if the count is not 0
    "reissued": "handed out again", "partial": "only partly merged", "lost": "lost", "duplicated": "merged twice",
}  # fmt: skip


def make_spec(
    *,
    script: str,
    argv: tuple[str, ...],
    learners: int,
    strategy: str,
    codec: str | None,
    every: Every,
    start_rounds: int | None,
    until_tokens: int | None,
    epochs: int | None,
    name: str,
    over_network: bool = False,
    topology: str = "auto",
    region: str = "",
    ranks: int = 1,
) -> RunSpec:
    """Make a run's specification from the options of `plesio run`. Raises UserError if an option is wrong.

    `script`: what `scripts.find` returned. `over_network`: whether learners on other machines can join.
    """
    if "/" in name or name.startswith("."):
        raise UserError(f"--name {name!r} must be a plain folder name, without slashes and without a dot at its start")
    predicted = None
    if planned.is_auto(strategy):
        if codec or every or ranks > 1:
            raise UserError("strategy 'auto' chooses --codec and --every itself, and works without --ranks; omit them")
        best = planned.choose(strategy, script, argv, learners, until_tokens, over_network)
        strategy, codec, predicted = best.strategy, best.codec, best.tokens_per_s
    if over_network and learners == 1 and start_rounds is None:
        start_rounds = 0  # a single learner gains nothing from synchronous rounds
    schedule = parse_schedule(strategy, every, start_rounds)
    if unused := unused_every(schedule, every, strategy):
        say(unused)
    codecs, message = codec_fields(codec, schedule, over_network, every == "auto")
    if message:
        say(message)
    return RunSpec(
        run=name,
        learners=learners,
        schedule=schedule,
        strategy=strategy,
        predicted_tokens_per_s=predicted,
        **codecs,
        topology=topology,
        region=region,
        ranks=ranks,
        until_tokens=until_tokens,
        epochs=epochs,
        script=script,
        argv=argv,
        started_unix_s=time.time(),
    )


def read_spec(run_dir: Path, url: str = "") -> RunSpec:
    """Read the specification of an earlier run. Raises UserError if the folder has none."""
    if url:
        with remote.viewing(url, say, wanted="") as folder:
            return read_spec(folder)
    check_folder(run_dir, "a run's folder", SPEC_FILE)
    try:
        return decode_spec(permissions.read(run_dir / SPEC_FILE), run_dir / SPEC_FILE)
    except (msgspec.MsgspecError, UnicodeDecodeError, OSError) as error:
        raise UserError(f"{run_dir / SPEC_FILE} cannot be read ({error}); {snapshots.RESTORE}") from error


def _check_resumable(run_dir: Path, in_store: bool) -> None:
    """Raise UserError if the run is finished, or if it has lost its journal and would begin again."""
    if is_finished(run_dir):
        path = run_dir / (INDEX if (run_dir / INDEX).exists() else MODEL)
        model = f"its model is {path}" if path.exists() else f"its {MODEL} was removed"
        raise UserError(f"{run_dir} is finished; {model}; start a new run instead")
    journal = run_dir / "journal.db"
    if not in_store and any(run_dir.glob("snapshot-*.safetensors")) and not (journal.exists() and journal.stat().st_size):
        raise UserError(f"{journal} is missing or empty, so the run's progress is unknown; {snapshots.RESTORE}")


class RunOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options that concern only this machine and are not part of the run's specification. See `plesio run --help`."""

    listen: str = "127.0.0.1:0"
    token_file: Path | None = None
    tls: str | None = None
    slow: str = ""
    chaos: str = ""
    tensorboard: bool = False
    as_json: bool = False
    take_over: bool = False
    rewind: bool = False
    url: str = ""  # where the run's folder lies, if the local folder is only its working copy
    store: str = ""  # the URL of the database that keeps the journal
    standby: bool = False
    region: str = ""
    own_ranks: tuple[int, ...] = ()  # see LocalRanks.chosen
    page: socket.socket | None = None  # the port of the live page


def execute(spec: RunSpec, run_dir: Path, options: RunOptions, *, resume: bool) -> None:
    """Run the training to its end, then write the report and print a summary."""
    with contextlib.ExitStack() as stack:
        _execute(spec, run_dir, options, resume, stack)


def _execute(spec: RunSpec, run_dir: Path, options: RunOptions, resume: bool, stack: contextlib.ExitStack) -> None:
    os.environ.pop("PLESIO_STORE", None)  # the learners must not inherit the database's password
    store, new = options.store or stores.url_of(run_dir), not resume and not options.standby
    if options.store:
        stores.check_url(store)
        stores.warn_of_visible_password(store, say)
    if new and run_dir.exists():
        live = ". If the run is live on another machine, add --standby to be its standby" if options.store else ""
        other = f"continue it: `plesio resume {run_dir}`" if (run_dir / SPEC_FILE).exists() else REMOVE
        raise UserError(f"{run_dir} exists already; choose another --name, or {other}{live}")
    if options.rewind and not store and (options.url or spec.ranks > 1):
        raise UserError("without --store, --rewind works neither with --ranks nor for a run at a URL; omit --rewind")
    if resume and not options.url:
        _check_resumable(run_dir, bool(store))
    scripts.check(spec.script)
    address = read_address(options.listen, "--listen")
    if (tls := load_tls(options.tls, serves=True) if options.tls else None) and store:
        stores.check_verified(store)
    if spec.ranks > 1 and (store or options.url or options.region):
        raise UserError("--ranks cannot be combined with --store, PLESIO_STORE, --dir or --region; omit these, or --ranks")
    ranks = LocalRanks(spec.ranks, options.own_ranks, address[0], token="-")
    names = ranks.names(f"learner-{i}" for i in range(spec.started_learners))
    slowdowns = faults.read_slowdowns(options.slow, spec.started_learners)
    injected = faults.parse(options.chaos, spec.started_learners, names)
    if options.tensorboard:
        extras.require("--tensorboard", "tensorboard", "tensorboard")
    copy = WorkingCopy(RemoteFiles(options.url, say), run_dir, say) if options.url else None
    leader = None
    if options.standby:
        spec, leader = _find_leader(spec, store, options)
    elif new and store:
        asyncio.run(checks.check_new(store, spec, say))
        if copy is None:
            say("this run cannot have a standby, because only this machine has its snapshots; --dir names a shared folder")
    if spec.used_tls and not tls and address[1]:
        say("warning: this run has used --tls before. Without it, the run's connections are not encrypted; add --tls")
    spec = msgspec.structs.replace(spec, used_tls=spec.used_tls or bool(tls))
    if copy is not None and new:
        remote.create(copy, encode_spec(spec), bool(store))
    with writing_to(run_dir, "make it writable" if resume else "choose another folder with --runs"):
        permissions.make_folder(run_dir)
        stack.enter_context(run_lock.holding(run_dir, options.listen if address[1] else "", say, options.take_over))
        if copy is not None:
            stack.enter_context(remote.using(copy, resume, options.take_over, bool(store)))
        if resume and store and not (run_dir / stores.EMBEDDED).exists():
            asyncio.run(checks.check_resume(store, spec, run_dir, options.rewind, say))
        elif resume and not (store or options.url) and spec.ranks == 1 and (run_dir / stores.EMBEDDED).exists():
            asyncio.run(checks.check_own_journal(run_dir, options.rewind, say))
        if store:
            stores.remember_store(run_dir, store, checks.journal_name(spec))
        replace(run_dir / SPEC_FILE, encode_spec(spec))
        (run_dir / groups.AGREED_FILE).unlink(missing_ok=True)
        if spec.ranks > 1:
            ranks = msgspec.structs.replace(ranks, token=tokens.read_or_create(run_dir / groups.TOKEN_FILE))
    logs, token_file = run_dir / "logs", options.token_file
    if token_file is None and address[1]:
        token_file = run_dir / "token"
    token = secrets.token_hex(16) if token_file is None else tokens.read_or_create(token_file)
    plan = Plan(
        spec=spec, run_dir=run_dir, token=token, listen=address, slowdowns=slowdowns, faults=injected,
        tls=tls, prefix=f"learner-s{secrets.token_hex(3)}" if leader else "learner", ranks=ranks,
    )  # fmt: skip
    script = " ".join((scripts.name_of(spec.script), *spec.argv))
    first, learners = f"{plan.prefix}-0", plural(spec.started_learners, "learner")
    title = f"{learners} will train `{script}`\n        output of {first} (all logs: {logs}):"
    stack.enter_context(page.beside_run(options.page, run_dir, tls.text if tls else ""))
    output = FirstLearnerOutput([logs / f"{plan.prefix}-{i}.log" for i in range(max(1, spec.started_learners))])
    table = LiveTable(title, output=output)
    show = table.show
    supervisor = FailoverSupervisor(plan, show, table.say, leader) if store else Supervisor(plan, show, table.say)
    if options.region:
        supervisor.region = options.region
        supervisor.add_regional(bind(address[0], 0 if is_loopback(address[0]) or not address[1] else address[1] + 2))
    if address[1] and leader is None:
        encrypted = " --tls {0}.pem,{0}-key.pem,ca.pem".format("NODE" if spec.ranks == 1 else "ITS-HOST") if tls else ""
        command = f"plesio join HOST:{address[1]} --token-file {token_file}{encrypted} {script}"
        who = "--listen is local, so only learners on this machine" if is_loopback(address[0]) else "other machines"
        table.say(f"{who} can join with: {command}")
        if spec.expected_guests:
            table.say(f"the first round waits up to a minute for {plural(spec.expected_guests, 'further learner')}")
    try:
        with table, tensorboard.following(run_dir) if options.tensorboard else contextlib.nullcontext():
            asyncio.run(_supervise(supervisor, copy, store))
    finally:
        unsaved = [*supervisor.lasting_warnings(), *supervisor.stream_warnings()]
        summary = _write_report(run_dir, *unsaved) if supervisor.reports else {}
        if summary.get("first_learner_died") and "the script raised" in str(supervisor.error):
            say(f"warning: {UNSAVED}")  # a failed run prints no summary
    if copy is not None:
        remote.finish(copy)
    if summary:
        say("\n        ".join([*_closing_lines(summary, run_dir, options), *(f"warning: {x}" for x in unsaved)]))
    if options.as_json:
        print_json(summary)


def _find_leader(own: RunSpec, store: str, options: RunOptions) -> tuple[RunSpec, LeaderNote]:
    """Return the run's specification with this standby's script and learners, and the leader. Raises PlesioError."""
    if not store or not options.url or options.token_file is None:
        raise UserError(
            "--standby needs the leader's --store, its --dir (a shared folder outside of --runs, or a URL), and a copy of "
            "its token in --token-file; start the leader with these three options, too"
        )
    if options.slow or options.chaos:
        raise UserError("--slow and --chaos cannot be combined with --standby; give them to the leader")
    files, token = RemoteFiles(options.url, say), tokens.read(options.token_file)
    if files.read(SPEC_FILE) is None:
        raise UserError(f"this machine sees no run in {files.url}; start the leader first, with a --dir that both share")
    if files.read(IN_STORE) is None:
        raise UserError(f"the run in {files.url} cannot have a standby; start the leader with both --store and --dir")
    spec = read_spec(Path(), options.url)
    leader = asyncio.run(checks.check_standby(store, spec, files, token, say))
    if is_loopback(read_address(options.listen, "--listen")[0]) and not is_loopback(leader.host):
        raise UserError("other machines could not reach this standby; add --listen, e.g. --listen 0.0.0.0:7700")
    checks.report_differences(own, spec, say)
    spec = msgspec.structs.replace(spec, expected_guests=0, keep_snapshots=max(own.keep_snapshots, spec.keep_snapshots))
    return msgspec.structs.replace(spec, script=own.script, argv=own.argv, learners=own.started_learners), leader


async def _supervise(supervisor: Supervisor, copy: WorkingCopy | None, store: str) -> None:
    if copy is not None:
        copy.say, copy.secrets = supervisor.say, supervisor.launcher.secrets  # the launcher adds to this set
        copy.secrets.update((supervisor.token, supervisor.secret, supervisor.follow_token, supervisor.plan.ranks.token))
        copy.secrets.add(store)  # it is no longer in the environment
        copy.leads = supervisor.may_upload
        supervisor.spawn(copy.keep_current())
    await supervisor.run()


def join_run(
    address: str,
    token_file: Path,
    script: str,
    argv: tuple[str, ...],
    learners: int,
    name: str | None,
    runs: Path,
    tls: str | None = None,
    region: str = "",
    listen: str = "",
    own_ranks: tuple[int, ...] = (),
    synchronizer_token_file: Path | None = None,
) -> None:
    """Run learners on this machine until they end or leave. With `listen`, also start `region`'s synchronizer there."""
    coordinator = read_address(address, "the address")
    if own_ranks and not name:
        raise UserError("--rank needs a --name, which must be the same on all machines of the learner")
    host = coordinator[0] if is_loopback(coordinator[0]) else "::" if ":" in coordinator[0] else "0.0.0.0"  # noqa: S104
    name = name or re.sub(r"[^A-Za-z0-9-]", "-", socket.gethostname()) + "-" + secrets.token_hex(2)
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9-]{0,60}", name) or (name.startswith("learner") and 0 in (own_ranks or [0])):
        raise UserError(f"--name {name!r} must be 1 to 61 ASCII letters, digits or dashes, and not begin with - or learner")
    if re.fullmatch("coordinator|(regional-)?synchronizer", name):
        raise UserError(f"--name {name!r} is the name of one of plesio's own processes; choose another name")
    if name.startswith("learner") and synchronizer_token_file is None:
        raise UserError(f"a rank of {name} needs --synchronizer-token-file; copy {groups.TOKEN_FILE} from the run's folder")
    joining = Joining(
        coordinator=coordinator,
        token=tokens.read(token_file),
        folder=runs / f"joined-{name}",
        names=tuple(f"{name}-{i}" for i in range(learners)) if learners != 1 else (name,),
        script=script,
        argv=argv,
        tls=load_tls(tls, serves=bool(listen)) if tls else None,
        lost_s=LOST_S if pool() is None else math.inf,  # a pool decides itself when its learners end
        ranks=LocalRanks(1, own_ranks, host, tokens.read(synchronizer_token_file) if synchronizer_token_file else ""),
    )
    with LiveTable(f"{name} joins {address}; logs in {joining.folder / 'logs'}") as table:
        joiner = Joiner(joining, table.show, table.say)
        joiner.region = region
        if listen:
            joiner.add_regional(bind(*read_address(listen, "--listen")))
        asyncio.run(joiner.run())


def _write_report(run_dir: Path, *warnings: str) -> dict[str, Any]:
    """Write the report and return the summary. If this fails, only print why: an exception would hide the run's error."""
    from plesio.training.reports.report import write_results

    if not (run_dir / "events.jsonl").exists():
        return {}
    summary, trouble = write_results(run_dir, warnings)
    if trouble:
        say(trouble)
    return summary


def _closing_lines(summary: dict[str, Any], run_dir: Path, options: RunOptions) -> list[str]:
    """Return lines that describe the end of a run. They mention faults and lost units only if there were any."""
    lines = [f"the run is finished ({summary['finished']})" if summary["finished"] else "the run is stopped"]
    if summary["rounds"] and not summary["tokens"] and not any(learner["steps"] for learner in summary["learners"]):
        lines.append("nothing was trained, because the script has not called `optimizer.step()`")
    elif summary["rounds"]:
        rounds, learners = plural(summary["rounds"], "round"), plural(len(summary["learners"]), "learner")
        took_part = f"{summary['effective_participants']['mean']:.1f} of {learners} took part on average"
        lines += [
            f"{summary['tokens']} tokens in {summary['wall_s']:.0f} s, {rounds}; {took_part}",
            _loss("training loss", summary, "train_loss", "log it with `run.log(loss=loss)`"),
            _loss("held-out loss", summary, "val_loss", "give run.prepare(..., evaluate=fn) a function that returns it"),
        ]
    elif summary["finished"]:
        lines.append("nothing was trained; if no warning above says why, check that the script's loop gets data")
    lines += filter(None, [prediction_text(summary)])
    if summary["faults"]:
        slowest = f"; slowest recovery {max(summary['recovery_s']):.1f} s" if summary["recovery_s"] else ""
        lines.append(f"{plural(summary['faults'], 'fault')} survived{slowest}")
    counts = [(summary["units"][key], what) for key, what in UNUSUAL.items()]
    if odd := ", ".join(f"{count} {'was' if count == 1 else 'were'} {what}" for count, what in counts if count):
        lines.append(f"{summary['units']['applied']} units of data were merged; {odd}")
    of_data = data_warnings(summary["identical_learners"], summary["learners_with_other_samples"])
    lines += [f"warning: {x}" for x in (*of_data, *summary["incidents"][-1:], *[UNSAVED] * summary["first_learner_died"])]
    if summary["best_version"] is not None or (summary.get("train_loss") or 0) > (summary.get("train_loss_start") or 0):
        lines += [f"warning: {text}" for text in summary["setbacks"][-1:]]
    place = options.url or run_dir
    files = [file.name for name in MODEL_FILES for file in sorted(run_dir.glob(name))]
    lines += [f"model:    {place}/{file}" for file in files]
    if "model-1.safetensors" in files:
        lines.append("          one file for each model, in the order in which the script has given them to plesio")
    if summary["rounds"]:
        lines.append(f"report:   {run_dir / 'report.html'}")
    if not summary["finished"]:
        listen, store = "" if options.listen == RunOptions().listen else options.listen, options.store and "URL"
        again = {"--listen": listen, "--token-file": options.token_file, "--tls": options.tls, "--store": store}
        words = [word for name, value in again.items() if value for word in (name, value)]
        lines.append(f"continue: plesio resume {shlex.join(map(str, [place, *words]))}")
    return lines


def _loss(name: str, summary: dict[str, Any], key: str, advice: str) -> str:
    """Return e.g. 'training loss: 2.3 -> 1.1'. If the loss is unknown, return `advice`, which says how to measure it."""
    last = summary[key]
    change = f"unknown; {advice}" if last is None else f"{summary[f'{key}_start']:.4g} -> {last:.4g}"
    if last is not None and summary["best_version"] is not None:
        change += " (best version)" if key == "val_loss" else " (last version)"
    return f"{name}: {change}"
