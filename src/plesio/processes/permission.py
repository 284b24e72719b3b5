"""Finds out how this user may simulate machines. This needs network namespaces, see machines.py.

    python -m plesio.processes.permission COMMAND

runs a command that simulates machines: directly if this user may do that, else in a new user namespace, or with `sudo`
if that asks for no password.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

from plesio.errors import UserError
from plesio.processes.machines import Machines

PROBE = "--probe"
# `ip netns` keeps its names in /run/netns, where only root may write. So the command gets an empty /run.
IN_USER_NAMESPACE = [
    "unshare", "--user", "--map-root-user", "--net", "--mount",
    "sh", "-c", 'mount -t tmpfs none /run && ip link set lo up && exec "$@"', "sh",
]  # fmt: skip
MEND = """run the command as root, e.g. with `sudo`, or allow user namespaces for everybody: \
`sysctl kernel.unprivileged_userns_clone=1 kernel.apparmor_restrict_unprivileged_userns=0`"""


def find_prefix(sudo: bool = False) -> list[str]:
    """Return the words that must precede a command that simulates machines; [] if it needs none.

    `sudo`: also try `sudo` without a password. Raises UserError with advice if this user may not simulate machines.
    """
    os.environ["PATH"] += ":/usr/sbin:/sbin"  # `ip` and `tc` are often in these folders
    root = ["sudo", "-n", "env", f"PATH={os.environ['PATH']}", "PYTHONDONTWRITEBYTECODE=1"]
    problems = []
    for prefix in ([], IN_USER_NAMESPACE, *([root] if sudo else [])):
        command = [*prefix, sys.executable, "-P", "-m", __spec__.name, PROBE]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        except OSError as error:
            problems.append(str(error))
            continue
        if done.returncode == 0:
            return prefix
        problems.append((done.stderr.strip() or f"exit code {done.returncode}").splitlines()[-1])
    raise UserError(f"this user may not simulate machines with slow links here ({'; '.join(problems)}); {MEND}")


def probe() -> str:
    """Simulate a machine with a slow link, and remove it. Return what went wrong, or ''."""
    for tool in ("ip", "tc"):
        if shutil.which(tool) is None:
            return f"the program '{tool}' is missing; install it: apt-get install iproute2"
    machines = Machines("a")
    try:
        machines.build()
        machines.slow_down("a", "5mbit")
    except subprocess.CalledProcessError as error:
        return f"{' '.join(error.cmd)}: {error.stderr.strip()}"
    finally:
        machines.close()
    return ""


def main() -> None:
    if sys.argv[1:] == [PROBE]:
        sys.exit(probe() or 0)
    try:
        command = [*find_prefix(sudo=True), *sys.argv[1:]]
    except UserError as error:
        sys.exit(str(error))
    os.execvp(command[0], command)


if __name__ == "__main__":
    main()
