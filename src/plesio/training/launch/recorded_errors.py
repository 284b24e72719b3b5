"""Turns the error that a process has recorded before it ended into the error of its command."""

from __future__ import annotations

import json
from pathlib import Path

from plesio.core.refusals import printable_lines
from plesio.errors import PlesioError, UserError

USER_ERRORS = ("UserError", "ModelMismatch", "TokenRefused", "TlsRefused", "ProtocolRefused", "UnknownName")


def recorded_error(name: str, is_learner: bool, log: Path) -> PlesioError:
    """Return the error in `<log>.error`. If the user's script raised it, the message names the script's line."""
    path = Path(f"{log}.error")
    raw = {key: printable_lines(str(value)) for key, value in json.loads(path.read_text()).items()}
    if raw["type"] in USER_ERRORS:
        return UserError(f"{name}: {raw['message']}")
    if not is_learner:
        return PlesioError(f"{name}: {raw['message']} (see {log})")
    where = f"{Path(raw['file']).name}, line {raw['line']}"
    hint = f". {raw['hint']}" if "hint" in raw else ""
    return UserError(f"{name}: the script raised {raw['type']}: {raw['message']} ({where}){hint}; see {log}")
