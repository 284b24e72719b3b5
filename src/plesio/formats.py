"""The format numbers of files that a later process reads. Raise a number when older builds would misread the file."""

from __future__ import annotations

import json

from plesio.errors import PlesioError

KEY = "plesio_format"  # the key of the number in a file; a file without this key has format 1
RUN_SPEC = 1  # run.json
SNAPSHOT = 1  # the number is in the metadata of the safetensors file
MAP_MANIFEST = 1  # the number is in the first line of manifest.jsonl


def check(name: object, header: bytes, newest: int, error: type[PlesioError], within: str = "") -> None:
    """Raise `error` if the file `name` has a format that this build does not know.

    `header`: the JSON object that has the number, or has it under the key `within`. Reporting damage is the caller's job.
    """
    try:
        fields = json.loads(header)
        number = int((fields[within] if within else fields)[KEY])
    except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
        return
    if number > newest:
        raise error(
            f"{name} has format {number}, but this version of plesio reads only formats up to {newest}; "
            "use the newer version of plesio that wrote it"
        )
