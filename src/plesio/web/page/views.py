"""Finds what the page's folders contain, and writes the view that an address names."""

from __future__ import annotations

import contextlib
import re
import shlex
import sys
import time
import traceback
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import parse_qs

from plesio import permissions
from plesio.errors import PlesioError, UserError
from plesio.web.page import markup as m
from plesio.web.page.markup import Html, tag
from plesio.web.page.models_view import models_view
from plesio.web.page.pool_link import WatchedPool
from plesio.web.page.pool_view import pool_view
from plesio.web.page.run_files import WatchedRun
from plesio.web.page.run_view import run_view
from plesio.web.page.runs_view import compare_view, runs_view
from plesio.web.page.settings import SERVED_FILE, PageSettings, shown_name
from plesio.web.page.tasks_view import ACTIONS, task_view, tasks_view

MAX_RUNS = 100
POOL_VIEWS = ("pool", "tasks", "task")
TABS = {"run": "runs", "task": "tasks"}  # view -> the entry of the menu that it belongs to


class ViewAddress:
    """The name and the arguments of a view, from a text such as 'view=run&name=a'."""

    def __init__(self, query: str) -> None:
        self.values = parse_qs(query, keep_blank_values=True)
        self.of_pool = self["view"] in POOL_VIEWS

    def __getitem__(self, name: str) -> str:
        return self.values.get(name, [""])[0][:200]


class PageViews:
    """Owns the watched runs and pools. One thread writes the views of pools, and another one all other views."""

    def __init__(self, settings: PageSettings) -> None:
        self.settings = settings
        self.end: str | None = None  # None while the page's command runs; then its error, or ''
        self.pools: dict[Path, WatchedPool] = {}
        self._runs: dict[tuple[Path, int], WatchedRun] = {}  # a new run can get the name of a deleted one
        self._reported = ""

    def write(self, at: ViewAddress) -> dict[str, str]:
        """Return the menu and the content of a view, as HTML. If the view fails, its content says why."""
        try:
            content = self._content(at, time.time())
        except (PlesioError, OSError) as error:
            content = _trouble(str(error))
        except Exception as error:  # the edge of this process: one view must not end the others
            if self._reported != (text := traceback.format_exc()):
                print(text, file=sys.stderr, flush=True)
                self._reported = text
            content = _trouble(f"the page has failed with {type(error).__name__}; the files may be damaged")
        return {"menu": self._menu(at), "content": content}

    def act(self, action: str, name: str, id: str) -> None:
        """Retry or cancel a task. Raises PlesioError or TimeoutError, also if the task's state does not permit that."""
        pool = self._pool(name)
        if ACTIONS.get(state := pool.ask("task", id)["state"]) != action:
            raise UserError(f"cannot {action} task {id}, because it is {state} now")
        (pool.client().retry if action == "retry" else pool.client().cancel)([id])
        if pool.ask("task", id)["state"] == state and action == "cancel":  # the pool answers after it has the command
            raise UserError(f"the pool has not cancelled task {id}; try again")

    def _content(self, at: ViewAddress, unix_s: float) -> Html:
        view, name = at["view"], at["name"]
        if view == "pool":
            return pool_view(name, self._pool(name), unix_s)
        if view == "tasks":
            page = int(at["page"][:12]) if at["page"].isdecimal() else 0
            return tasks_view(name, self._pool(name), at["text"].strip(), at["state"], page)
        if view == "task" and re.fullmatch(r"\d+-\d+", at["id"]):
            return task_view(name, self._pool(name), at["id"])
        if view == "models":
            return models_view(list(_find(self.settings.models, SERVED_FILE).values()), unix_s)
        runs = self._find_runs()
        if view == "run" and name in runs:
            return run_view(name, runs[name], at["window"], unix_s)
        if view == "run":
            raise UserError("this address shows nothing, because the run's folder is gone; choose an entry of the menu")
        if view not in ("runs", "compare"):
            raise UserError("this address shows nothing; choose an entry of the menu")
        newest = dict(list(runs.items())[:MAX_RUNS])
        for run in newest.values():
            run.read_history(unix_s)
        if view == "compare":
            return compare_view(newest, at.values.get("run"))
        beside_pool = [] if self.settings.runs else [Path(folder).parent for folder in self.settings.pools]
        return runs_view(newest, len(runs) - len(newest), shlex.join(f"{folder}/" for folder in beside_pool))

    def _find_runs(self) -> dict[str, WatchedRun]:
        """Return the runs by name, the newest first."""
        hosted = [str(folder / "runs") for folder in self._find_pools().values()]
        keys = {}
        for name, folder in _find([*self.settings.runs, *hosted], "run.json").items():
            with contextlib.suppress(OSError):
                keys[name] = folder, (folder / "run.json").stat().st_mtime_ns
        self._runs = {key: self._runs.get(key) or WatchedRun(key[0]) for key in keys.values()}
        for run in self._runs.values():
            if self.settings.own_run and run.folder == Path(self.settings.own_run):
                run.end = self.end
        return {name: self._runs[keys[name]] for name in sorted(keys, key=lambda name: -keys[name][1])}

    def _find_pools(self) -> dict[str, Path]:
        return _find(self.settings.pools, "lock")

    def _pool(self, name: str) -> WatchedPool:
        folder = self._find_pools().get(name)
        if folder is None:
            raise UserError("this page has no pool of that name; choose an entry of the menu")
        pool = self.pools.setdefault(folder, WatchedPool(folder))
        pool.ended = self.end is not None
        return pool

    def _menu(self, at: ViewAddress) -> Html:
        entries, pools = [("Runs", "runs", ""), ("Compare", "compare", "")], self._find_pools()
        for name in pools:
            suffix = f" ({name})" * (len(pools) > 1)
            entries += [(f"Pool{suffix}", "pool", name), (f"Tasks{suffix}", "tasks", name)]
        entries += [("Models", "models", "")] * bool(self.settings.models)
        current = TABS.get(at["view"], at["view"]), at["name"] if at.of_pool else ""
        return m.join(
            tag("a", title, href=m.address(view, name=name or ()), aria_current="page" if (view, name) == current else False)
            for title, view, name in entries
        )


def _find(places: Iterable[str], file: str) -> dict[str, Path]:
    """Return the folders that have this file, by a unique name: each place itself, or else its subfolders."""
    found: dict[str, Path] = {}
    for place in map(Path, places):
        with contextlib.suppress(OSError):
            for folder in permissions.folders_with(file, place):
                if folder not in found.values():
                    name = shown_name(folder.resolve().name)
                    found[shown_name(folder) if name in found else name] = folder
    return found


def _trouble(words: str) -> Html:
    """Return a warning. It must not repeat a text from the address, because any web site can open an address."""
    parts = (words[:1].upper() + words[1:] + ".").split("`")
    return m.join([m.heading("plesio"), m.warning(*(m.code(x) if n % 2 else x for n, x in enumerate(parts)))])
