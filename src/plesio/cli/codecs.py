"""The commands `plesio codecs`, `plesio codecs pack` and `plesio codecs unpack`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from plesio.cli.options import AsJson

CODEC_HELP = "A codec, such as int8(128) or topk(1/64)+int4. Repeat the option for several. Default: one of each kind."
app = typer.Typer(help="List the built-in codecs, which turn tensors into few bytes, and try them on a model.")


@app.callback(invoke_without_command=True)
def codecs(
    context: typer.Context,
    on: Annotated[
        Path | None, typer.Option(help="A safetensors file with tensors to encode. Default: random values.")
    ] = None,
    codec: Annotated[list[str] | None, typer.Option(help=CODEC_HELP)] = None,
    as_json: AsJson = False,
) -> None:
    """Measure bits per value, error and speed of codecs on this machine. With --on, use the tensors of a model.

    Example: plesio codecs --on model.safetensors
    """
    if context.invoked_subcommand is not None:
        return
    from plesio.cli import codec_bench, codec_files

    names = codec or list(codec_bench.ALL)
    if on is not None:
        codec_files.compare(on, names, as_json)
    else:
        codec_bench.table(names, as_json)


@app.command()
def pack(
    file: Annotated[Path, typer.Argument(help="A safetensors file.")],
    codec: Annotated[str, typer.Option(help="A codec, such as int4 or byrole().")] = "int8",
    out: Annotated[Path | None, typer.Option(help="The file to write. Default: FILE.packed.")] = None,
    as_json: AsJson = False,
) -> None:
    """Compress the float tensors of a safetensors checkpoint, and print the encoding error. Copy all other tensors."""
    from plesio.cli import codec_files

    codec_files.pack(file, codec, out or file.with_name(file.name + ".packed"), as_json)


@app.command()
def unpack(
    file: Annotated[Path, typer.Argument(help="A file that `plesio codecs pack` wrote.")],
    out: Annotated[Path | None, typer.Option(help="The file to write. Default: FILE without .packed.")] = None,
    as_json: AsJson = False,
) -> None:
    """Decode a packed checkpoint, and write its tensors to a safetensors file."""
    from plesio.cli import codec_files

    plain = file.with_suffix("") if file.suffix == ".packed" else file.with_name(file.name + ".unpacked")
    codec_files.unpack(file, out or plain, as_json)
