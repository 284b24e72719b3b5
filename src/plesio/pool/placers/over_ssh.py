"""`plesio up --hosts`: keep an SSH session to each host. The session runs ssh_session.py, which runs the worker."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from plesio.pool.placers import ssh_session
from plesio.pool.placers.placed_worker import RestartedCommand, WorkerOrder
from plesio.pool.placers.process import Messages

# ssh must ask no questions, must not echo the token as a terminal does (-T), and must notice a dead host.
# It must not forward the user's agent (-a) or display (-x), because each member of the pool could use them.
OPTIONS = ("-Tax", "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=10", "-oServerAliveCountMax=3")
ADVICE = {  # words in an error of ssh or of the host -> what the user can do
    "Permission denied (": "`ssh {host}` must work without a password; run `ssh-copy-id {host}`",
    "Host key verification failed": "run `ssh {host}` once, and check the host's key",
    "No module named 'plesio": "install this version of plesio on {host}, or choose another Python with --hosts-python",
    "no pool answers": "if this goes on, open the port, or give --listen an address that {host} can reach",
    "Unknown option: -P": "plesio needs Python 3.14 or newer; choose one with --hosts-python",
    "exit code 127": "name the host's Python with --hosts-python",
}


class SshPlacer:
    """A Placer that owns one `ssh` process for each host.

    `slots`: the number of slots for each host; 0 means one per core. `ssh`: the command and its options.
    `python`: the Python to run on the hosts. If it is empty, a host uses our `sys.executable` if that path exists there,
    and otherwise python3.
    """

    def __init__(self, slots: Mapping[str, int], ssh: Sequence[str], python: str) -> None:
        self.slots = slots
        self.ssh = ssh
        self.python = python
        self.sessions: dict[str, RestartedCommand] = {}

    def open(self, order: WorkerOrder, say: Callable[[str], None]) -> None:
        say(f"starting workers over SSH on {', '.join(self.slots)}")
        self.sessions = {host: self._session(host, order) for host in self.slots}

    def poll(self, leave: bool) -> tuple[Messages, bool]:
        messages = []
        for host, session in self.sessions.items():
            for line in session.poll(restart=not leave):
                advice = [text.format(host=host) for words, text in ADVICE.items() if words in line]
                messages.append((host, "; ".join([line.rstrip("."), *advice])))
            session.write(ssh_session.LEAVE if leave else ssh_session.HEARTBEAT)
        return messages, leave and all(session.process is None for session in self.sessions.values())

    def close(self) -> None:
        """Do nothing, because the `ssh` processes die with this process."""

    def _session(self, host: str, order: WorkerOrder) -> RestartedCommand:
        name = re.sub(r"[^A-Za-z0-9]+", "-", host.rpartition("@")[2]).strip("-")[:50]
        slots = ("--slots", str(self.slots[host])) if self.slots[host] else ()
        line = msgspec.json.encode(msgspec.structs.replace(order, name=name, options=order.options + slots)) + b"\n"
        python = f"exec {self.python}" if self.python else _default_python(Path(sys.executable))
        script = f"{'unset SSH_CONNECTION; ' * has_proxy(self.ssh, host)}{python} -P -m {ssh_session.__name__}"
        words = [*self.ssh, *OPTIONS, "--", host, f"exec sh -c {shlex.quote(script)}"]  # the login shell may be csh
        return RestartedCommand("ssh", words, lambda: self.sessions[host].write(line))


def has_proxy(ssh: Sequence[str], host: str) -> bool:
    """Return whether ssh may reach this host through another machine. The worker must not take that one for the pool's."""
    try:
        words = [*ssh, "-G", "--", host]  # only prints the configuration
        settings = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, timeout=30, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return True
    return re.search(rb"^proxy(jump|command) ", settings, re.MULTILINE) is not None


def _default_python(own: Path) -> str:
    """Return a shell script that checks the path of a host's Python, and ends with the command that starts this Python.

    Like `placed_worker.risk_of`, the script refuses a path if a part of it belongs to another user and lies in a folder
    that all users can write to. The script checks the target of each link in the same way.
    Python looks for its library in all folders above its executable. So if all users can write to such a folder, the script
    also refuses another user's `lib`, `lib64` or `pyvenv.cfg` in it. Checking the files in `lib` would not be enough,
    because their owner can hide them.
    """
    public = '[ -n "$(find -H "$(dirname "$path")" -prune -perm -002)" ]'
    foreign = '[ -z "$(find "$path" -prune -user 0 -o -prune -user "$(id -u)")" ]'
    refuse = 'echo "another user may have created $path; name a Python that you trust with --hosts-python"; exit 2'
    target = 'to=$(readlink "$path"); case $to in /*) ;; *) to=$(dirname "$path")/$to;; esac'
    target += '; while [ "$to" != "${to%?/}" ]; do to=${to%/}; done'  # a final slash would hide the next link
    libraries = " ".join(f'"$(dirname "$path")/{name}"' for name in ("lib", "lib64", "pyvenv.cfg"))
    beside = f'(for path in {libraries}; do if [ -e "$path" ] && {foreign}; then {refuse}; fi; done) || exit 2'
    step = f'if {public}; then if {foreign}; then {refuse}; fi; {beside}; fi'
    step += f'; if [ -L "$path" ]; then {target}; (walk "$to") || exit 2; fi'
    walk = f'walk() {{ path=$1; while [ "$path" != "$(dirname "$path")" ]; do {step}; path=$(dirname "$path"); done; }}'
    lacks = 'echo "plesio cannot check $python without $tool; name a Python that you trust with --hosts-python"; exit 2'
    tools = f'for tool in find dirname readlink id; do command -v $tool >/dev/null || {{ {lacks}; }}; done'
    check = f'{tools}; {walk}; walk "$python"'
    choose = f'python={shlex.quote(str(own))}; [ -x "$python" ] || python=$(command -v python3) || python=""'
    return f'{choose}; if [ -n "$python" ]; then {check}; fi; exec "${{python:-python3}}"'
