"""Result files of benchmarks and chaos scenarios: JSON with the code's version and a description of the machine."""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import subprocess
from pathlib import Path
from typing import Any

from plesio import permissions
from plesio.version import VERSION


def provenance() -> dict[str, Any]:
    """Describe the code and the machine that a result comes from. `commit` is '' if this is not a checkout of plesio."""
    here = Path(__file__)
    # The last argument makes git fail if plesio is installed inside the repository of another project.
    command = ["git", "-C", str(here.parent), "rev-parse", "HEAD", f"HEAD:./{here.name}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    commit = "" if done.returncode else done.stdout.split()[0]
    machine = {"cpus": os.cpu_count(), "python": platform.python_version(), "system": platform.platform()}
    return {"plesio": VERSION, "commit": commit, "machine": machine | {"torch": importlib.metadata.version("torch")}}


def write_results(path: Path, result: dict[str, Any]) -> None:
    """Replace a result file. An interruption leaves the old file intact."""
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(".tmp")
    permissions.write(unfinished, f"{json.dumps(result, indent=1)}\n".encode())
    unfinished.replace(path)
