"""`plesio serve`: answer requests for a model over HTTP."""

from __future__ import annotations

import contextlib
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, BinaryIO, Literal

import typer

from plesio import extras, permissions
from plesio.cli.options import (
    AsJson,
    Requires,
    client_maker,
    read_address,
    read_amounts,
    watch_tls,
    writing_to,
)
from plesio.cli.output import print_json, say
from plesio.errors import UserError
from plesio.pool.core.options import MAX_PRIORITY
from plesio.serving.sources import check_exists, check_hub_names, check_owners, is_code, is_run
from plesio.wire.addresses import is_loopback

if TYPE_CHECKING:
    from plesio.serving.messages import ReplicaSettings
    from plesio.serving.placement import ReplicaPlacement

MODEL_HELP = "A folder or the name of a model of transformers; a run; or FILE.py:NAME, as for `plesio map`."
FOLLOW_HELP = "A run's folder or HOST:PORT. Serve each of its committed versions, without a restart."
UPDATE_HELP = "What a running generation does when a new version arrives. A stream always finishes."
TOKENIZER_HELP = "The tokenizer's folder or name, if MODEL has none. A run has none."
SAMPLES_HELP = "A JSONL file of typical records; --int8 and --prune are measured on 16 of them. Only for FILE.py:NAME."
ON_HELP = "HOST:PORT of a pool whose workers run the replicas. They must see MODEL under the same name."
PRIORITY_HELP = "With --on: tasks and runs with a higher priority take the slots of the replicas. By default none can."
TLS_HELP = "CERT,KEY,CA: serve HTTPS; with --on, also encrypt the connections to the pool and the replicas."
STAGES_HELP = "Cut a language model into this many processes, if one machine or GPU cannot hold it."
MAX_SAMPLES = 16


def serve(
    model: Annotated[str, typer.Argument(help=MODEL_HELP)],
    replicas: Annotated[int, typer.Option(help="How many copies of the model run.", min=1)] = 1,
    stages: Annotated[int, typer.Option(help=STAGES_HELP, min=1, max=64)] = 1,
    link: Annotated[str, typer.Option(help="The codec between two stages, such as int8. 'none' is exact.")] = "none",
    listen: Annotated[
        str, typer.Option(help="HOST:PORT for HTTP. 0.0.0.0:8000 admits other machines.")
    ] = "127.0.0.1:8000",
    name: Annotated[
        str | None, typer.Option(help="The model's name in requests. Default: the end of MODEL.")
    ] = None,
    tokenizer: Annotated[str, typer.Option(help=TOKENIZER_HELP)] = "",
    follow: Annotated[str, typer.Option(help=FOLLOW_HELP)] = "",
    follow_token_file: Annotated[
        Path | None, typer.Option(help="A copy of RUN/follow-token, for HOST:PORT.")
    ] = None,
    follow_tls: Annotated[str, typer.Option(help="CERT,KEY,CA for a run with TLS, if --follow is its HOST:PORT.")] = "",
    on_update: Annotated[Literal["finish", "restart"], typer.Option(help=UPDATE_HELP)] = "finish",
    int8: Annotated[bool, typer.Option("--int8", help="Store the weights of linear layers in 8 bits.")] = False,
    prune: Annotated[
        float, typer.Option(help="Set this share of each layer's weights to zero, smallest first.", min=0, max=0.99)
    ] = 0.0,
    samples: Annotated[Path | None, typer.Option(help=SAMPLES_HELP)] = None,
    engine: Annotated[Literal["builtin", "vllm"], typer.Option(help="What generates text.")] = "builtin",
    batch_tokens: Annotated[int, typer.Option(help="The most tokens in a batch, padding included.", min=1)] = 2048,
    max_batch: Annotated[int, typer.Option(help="The most records or generations in a batch.", min=1)] = 64,
    max_queue: Annotated[int, typer.Option(help="Limit on unfinished requests; more get HTTP 429.", min=1)] = 512,
    to: Annotated[str | None, typer.Option("--on", help=ON_HELP)] = None,
    token_file: Annotated[Path | None, typer.Option(help="A copy of the pool's token file. Only with --on.")] = None,
    require: Requires = None,
    priority: Annotated[int, typer.Option(help=PRIORITY_HELP, min=-MAX_PRIORITY, max=MAX_PRIORITY)] = MAX_PRIORITY,
    tls: Annotated[str | None, typer.Option(help=TLS_HELP, callback=watch_tls)] = None,
    folder: Annotated[Path, typer.Option("--dir", help="Folder for the logs and the file api-key.")] = Path(
        "runs/serve"
    ),
    as_json: AsJson = False,
) -> None:
    """Serve MODEL over HTTP, with the endpoints of OpenAI and /predict.

    Requests are batched, and survive the death of a replica.
    Example: plesio serve ./model-dir --replicas 2 --follow runs/tuning
    """
    check_owners(model, tokenizer, follow)
    check_exists(model)
    check_hub_names(model, tokenizer)
    extras.require("plesio serve", "serve", "fastapi", "uvicorn", "httptools", "prometheus_client")
    import asyncio

    from plesio.cli.listeners import open_listener, url_of_listener
    from plesio.serving.messages import ReplicaSettings
    from plesio.serving.service import ModelService
    from plesio.web.serving import app, server
    from plesio.wire import token_file as tokens
    from plesio.wire.tls import load

    settings = ReplicaSettings(
        model=model, tokenizer=tokenizer, follow=follow or (model if _is_followed(model, stages) else ""), engine=engine,
        follow_token=tokens.read(follow_token_file) if follow_token_file else "", restart=on_update == "restart", int8=int8,
        prune=prune, samples=_read_samples(samples), batch_tokens=batch_tokens, max_batch=max_batch,
        follow_tls=follow_tls, stages=stages, link=link,
        folders=tuple(x for x in (model, tokenizer) if x and Path(x).is_dir()),
    )  # fmt: skip
    _check(settings)
    files, address = load(tls, serves=True) if tls else None, read_address(listen, "--listen")
    listener, key_file = open_listener(address), folder / "api-key"
    with writing_to(folder, "choose another --dir"):
        permissions.make_folder(folder)
        key, lock = tokens.read_or_create(key_file), _lock(folder)
    requires = read_amounts(require, "--require")
    placement = _placement(settings, replicas * stages, folder, to, token_file, tls, requires, priority)
    name = name or (model.rpartition(":")[2] if is_code(model) else Path(model).absolute().name)
    url = url_of_listener(listener, bool(tls))

    def on_ready() -> None:
        say(f"serving {name!r} at {url}; the API key is in {key_file}; Ctrl-C ends it")
        if as_json:
            print_json({"url": url, "model": name, "api_key_file": str(key_file)})

    if not tls and not is_loopback(address[0]):
        say("warning: without --tls, the API key and all requests cross the network unencrypted")
    if not tls and to is not None and settings.follow_token:
        say("warning: without --tls, the token of --follow-token-file crosses the network to the replicas unencrypted")
    say(f"loading {model} in {replicas} replica{'s' * (replicas > 1)}" + f" of {stages} stages" * (stages > 1))
    routes = app.ServingApp(
        ModelService(settings, replicas, placement, say), name, key, "the server's file api-key", max_queue
    )
    with lock, _keeping_weights(settings):
        asyncio.run(server.serve(routes, listener, files, to is not None, on_ready, folder))


@contextlib.contextmanager
def _keeping_weights(settings: ReplicaSettings) -> Iterator[None]:
    """Keep the weights that this machine's replicas have downloaded. A new replica needs them if the run has ended."""
    from plesio.training.followers.access import FollowedRun
    from plesio.training.followers.shared import SharedWeights, private_root

    tls = settings.follow_tls or None
    with contextlib.ExitStack() as stack:
        if settings.follow and (run := FollowedRun(settings.follow, settings.follow_token, tls)).folder is None:
            stack.enter_context(contextlib.closing(SharedWeights(private_root(), run.identity()))).open()
        yield


def _lock(folder: Path) -> BinaryIO:
    """Return an open file that keeps other servers out of the folder. Raises UserError if another server uses it."""
    from plesio.training.launch import run_lock

    file = permissions.open_lock(folder / "serve.lock")
    if not run_lock.acquire(file, run_lock.BUSY_S):
        file.close()
        raise UserError(f"another `plesio serve` uses the folder {folder}; end it, or give this one its own with --dir")
    return file


def _is_followed(model: str, stages: int) -> bool:
    """Return whether MODEL is a run to follow. Of a run with ranks, and with stages, only the result can be served."""
    from plesio.training.groups.messages import TOKEN_FILE

    if not is_run(model) or (stages == 1 and not Path(model, TOKEN_FILE).exists()):
        return is_run(model)
    if not Path(model, "config.json").exists():
        raise UserError(
            f"{model} has no config.json yet. With --stages, or if the run uses --ranks, only its final model is served; "
            "wait until the run has ended, and name its folder"
        )
    return False


def _read_samples(path: Path | None) -> tuple[bytes, ...]:
    lines = [] if path is None else list(filter(bytes.strip, path.read_bytes().splitlines()))
    return tuple(random.Random(0).sample(lines, min(len(lines), MAX_SAMPLES)))  # the file may be sorted


def _check(settings: ReplicaSettings) -> None:
    """Raise UserError if the options do not fit together."""
    shrinks, code = settings.int8 or settings.prune, is_code(settings.model)
    if settings.follow and ":" not in settings.follow and not is_run(settings.follow):
        from plesio.training.followers.access import FollowedRun

        if not (followed := FollowedRun(settings.follow, "", None)).has_begun():
            lack = "contains no run" if Path(settings.follow).is_dir() else "does not exist yet"
            say(f"{settings.follow} {lack}; waiting for a run in this folder{followed.guess()}")
    if (settings.follow_tls or settings.follow_token) and not settings.follow:
        raise UserError("--follow-tls and --follow-token-file are for a followed run; name the run with --follow HOST:PORT")
    if is_run(settings.follow) and not Path(settings.follow).exists() and not settings.follow_token:
        mend = "copy the file follow-token from the run's folder, and name the copy with --follow-token-file"
        raise UserError(f"the run at {settings.follow} requires a token; {mend}")
    if settings.stages > 1:
        _check_stages(settings)
    if settings.link != "none" and settings.stages == 1:
        raise UserError("--link is the codec between stages; add --stages, or omit --link")
    if is_run(settings.model) and settings.follow not in ("", settings.model):
        raise UserError(f"{settings.model} is a run, so the server follows it and no other run; omit --follow")
    if settings.engine == "vllm" and (code or shrinks):
        raise UserError(
            "--engine vllm takes a model's folder or a run, and neither --int8 nor --prune; omit one of them"
        )
    if shrinks and code and not settings.samples:
        raise UserError(
            "plesio measures a smaller model before it serves it; name a JSONL file of records with --samples"
        )


def _check_stages(settings: ReplicaSettings) -> None:
    if is_code(settings.model):
        raise UserError(f"--stages takes a language model of transformers, but {settings.model} is code; omit --stages")
    given = {"--follow": settings.follow, "--int8": settings.int8, "--prune": settings.prune}
    for option in (option for option, value in (given | {"--engine vllm": settings.engine == "vllm"}).items() if value):
        raise UserError(f"{option} does not work with --stages; omit one of them. --link int8 compresses between the stages")
    config = Path(settings.model, "config.json")
    with contextlib.suppress(OSError, ValueError, ImportError):  # a stage will report that in full
        if not config.exists():
            from huggingface_hub import hf_hub_download

            config = Path(hf_hub_download(settings.model, "config.json"))
        content = json.loads(config.read_text())
        if (layers := content.get("num_hidden_layers") or content.get("n_layer") or settings.stages) < settings.stages:
            raise UserError(f"{settings.model} has only {layers} layers; lower --stages")


def _placement(
    settings: ReplicaSettings, replicas: int, folder: Path, to: str | None, token_file: Path | None, tls: str | None,
    requires: dict[str, float], priority: int,
) -> ReplicaPlacement:  # fmt: skip
    from plesio.pool.address import usable_cores
    from plesio.serving.placement import LocalReplicas, PoolReplicas
    from plesio.wire import token_file as tokens

    if to is None:
        if token_file is not None or requires or priority != MAX_PRIORITY:
            raise UserError("--token-file, --require and --priority are for a pool; name it with --on HOST:PORT")
        modules = ["plesio.serving.replica", *["transformers.modeling_utils"] * (not is_code(settings.model))]
        return LocalReplicas(folder / "logs", max(1, usable_cores() // replicas), modules)
    address = read_address(to, "--on")
    client = client_maker(to, token_file, tls, "--on", NotImplemented)()
    assert token_file is not None
    return PoolReplicas(client, address, tokens.read(token_file), requires, priority)
