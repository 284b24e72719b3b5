"""Check a release, build it into build/dist, and try it in an empty environment. Only --upload publishes anything.

    .venv/bin/python dev/release.py

It needs the package index, and takes about three minutes. CONTRIBUTING.md lists the steps of a release.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
import zipfile
from pathlib import Path

from packaging.requirements import Requirement

from plesio.version import VERSION

ROOT = Path(__file__).resolve().parents[1]
TASK = """
import math, plesio
with plesio.connect() as client:
    assert client.submit(math.factorial, 5).result(120) == 120
"""


def run(*command: str | Path, folder: Path = ROOT) -> str:
    """Run a command, and return its stdout. Exit with its output if it fails."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=1800)
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}\nthis command failed: {' '.join(map(str, command))}")
    return done.stdout


def obstacles(root: Path, version: str) -> list[str]:
    """Return the reasons why the checkout in `root` cannot be released as this version."""
    found = []
    if not re.fullmatch(r"\d+\.\d+\.\d+(rc\d+)?", version):
        found.append(f"the version {version!r} is not MAJOR.MINOR.PATCH; correct it in src/plesio/version.py")
    if run("git", "status", "--porcelain", folder=root):
        found.append("the checkout has changes that are not committed; commit them")
    newest = re.search(r"^## .*", (root / "CHANGELOG.md").read_text(), re.M)
    if not newest or not re.fullmatch(rf"## {re.escape(version)} \(\d{{4}}-\d\d-\d\d\)", newest[0]):
        found.append(f"CHANGELOG.md does not begin with this version; name its first section '## {version} (YYYY-MM-DD)'")
    if run("git", "tag", "--list", f"v{version}", folder=root):
        found.append(f"the tag v{version} exists, so this version was released; raise it in src/plesio/version.py")
    return found


def build(out: Path) -> tuple[Path, Path]:
    """Build an sdist, and from it a wheel, and check both. Return (wheel, sdist)."""
    shutil.rmtree(out, ignore_errors=True)
    with tempfile.TemporaryDirectory() as copy:  # a list of files from an earlier build must not hide a mistake
        shutil.copytree(ROOT / "src", Path(copy, "src"), ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
        for name in ("pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, copy)
        wanted = [path.relative_to(f"{copy}/src").as_posix() for path in Path(copy, "src").rglob("*") if path.is_file()]
        run(sys.executable, "-m", "build", "--no-isolation", "--outdir", out, copy)
    wheel, sdist = out / f"plesio-{VERSION}-py3-none-any.whl", out / f"plesio-{VERSION}.tar.gz"
    run(sys.executable, "-m", "twine", "check", "--strict", wheel, sdist)
    with zipfile.ZipFile(wheel) as archive:
        if missing := sorted(set(wanted) - set(archive.namelist())):
            sys.exit(f"the wheel lacks {', '.join(missing)}; add them to package-data in pyproject.toml")
    return wheel, sdist


def try_in_empty_environment(wheel: Path, sdist: Path, folder: Path) -> None:
    """Install torch and then the wheel, and use plesio outside of the checkout. Then install the sdist instead."""
    python, plesio = folder / "venv/bin/python", folder / "venv/bin/plesio"
    run(sys.executable, "-m", "venv", folder / "venv")
    run(python, "-m", "pip", "install", *re.findall(r"^torch==.*", (ROOT / "constraints.txt").read_text(), re.M))
    began_s = time.monotonic()
    run(python, "-m", "pip", "install", "--no-cache-dir", wheel)
    print(f"Beside torch, the wheel and its dependencies were installed in {time.monotonic() - began_s:.0f} s.")
    run(python, "-c", TASK, folder=folder)
    began_s = time.monotonic()
    demo = json.loads(run(plesio, "demo", "--json", folder=folder))
    if demo["correct"] < 0.98:
        sys.exit(f"the demo's model reads only {demo['correct']:.0%} of the dates correctly")
    print(f"A task ran. The demo took {time.monotonic() - began_s:.0f} s, and its model is {demo['correct']:.0%} correct.")
    run(python, "-m", "pip", "install", "--force-reinstall", "--no-deps", sdist)
    print(f"The sdist installs {run(plesio, '--version', folder=folder).strip()}.")


def resolve_for_newest_python(folder: Path) -> None:
    """Download wheels of all dependencies for the newest Python that torch supports. Of torch, only look up the version."""
    pip, only_wheels = (sys.executable, "-m", "pip"), ("--only-binary=:all:", "--python-version")

    def has_torch(python: str) -> bool:
        command = (*pip, "index", "versions", "torch", *only_wheels, python)
        return not subprocess.run(command, capture_output=True, timeout=600).returncode

    *_, newest = "3.14", *itertools.takewhile(has_torch, (f"3.{minor}" for minor in itertools.count(15)))
    # pip would evaluate the markers for the Python that runs it, in spite of --python-version
    required = map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    needed = [r for r in required if r.name != "torch" and (not r.marker or r.marker.evaluate({"python_version": newest}))]
    run(*pip, "download", "--dest", folder, *only_wheels, newest, *(f"{r.name}{r.specifier}" for r in needed))
    print(f"The newest Python with torch is {newest}. All other dependencies have wheels for it.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--draft", action="store_true", help="do not check git, the version and the changelog")
    choice.add_argument("--upload", action="store_true", help="at the end, upload with twine, and tag the commit")
    options = parser.parse_args()
    if not options.draft and (found := obstacles(ROOT, VERSION)):
        sys.exit("\n".join(found))
    wheel, sdist = build(ROOT / "build/dist")
    print(f"{wheel.name} and {sdist.name} are in build/dist, and pass `twine check --strict`.")
    with tempfile.TemporaryDirectory() as folder:
        try_in_empty_environment(wheel, sdist, Path(folder))
        resolve_for_newest_python(Path(folder, "wheels"))
    if not options.upload:
        print("Nothing was uploaded.")
        return
    subprocess.run([sys.executable, "-m", "twine", "upload", wheel, sdist], check=True)  # twine may ask for a token
    run("git", "tag", "--annotate", "--message", f"plesio {VERSION}", f"v{VERSION}")
    print(f"plesio {VERSION} is uploaded. Now publish its tag: git push origin v{VERSION}")


if __name__ == "__main__":
    main()
