"""The views of a pool's tasks: their list, one page at a time, and a single task."""

from __future__ import annotations

import json
import re
from typing import Any

from plesio.errors import UserError
from plesio.pool.queries import MAX_SEARCHED
from plesio.web.page import markup as m
from plesio.web.page.markup import Html, card, note, table, tag
from plesio.web.page.pool_link import WatchedPool

PAGE_ROWS = 50
STATES = ("waiting", "ready", "leased", "done", "dead", "cancelled")
ACTIONS = {"dead": "retry", "waiting": "cancel", "ready": "cancel", "leased": "cancel"}  # what a state permits
HEADS = ("Task", "State", "Function?", "Queue?", "Worker?", "Message?", ">Action")


def tasks_view(name: str, pool: WatchedPool, text: str, state: str, page: int) -> Html:
    """Return one page of the tasks that match `text` and `state`. Raises PlesioError or TimeoutError."""
    found = pool.ask("find", json.dumps([text, state, page, PAGE_ROWS]))
    rows = [
        [
            m.link(x["id"], "task", name=name, id=x["id"]), m.badge(x["state"]), x["fn"][-60:], x["queue"],
            x["worker"] or "–", last_line(x["message"]), _action(name, x),
        ]
        for x in found["rows"]
    ]  # fmt: skip
    first = found["page"] * PAGE_ROWS
    title = f"{first + 1:,} to {first + len(rows):,} of {found['found']:,}, the newest first" if rows else "0 tasks"
    pages = _pages(found["page"], max(0, found["found"] - 1) // PAGE_ROWS, {"name": name, "text": text, "state": state})
    unsearched = ""
    if found["unsearched"]:
        words = f"The search has read the newest {MAX_SEARCHED:,} tasks, but not {found['unsearched']:,} older ones. "
        unsearched = m.warning(words, "Show any task with ", m.code("plesio tasks show NAME"))
    listed = tag(
        "section", tag("div", tag("h2", title), pages, class_="card-head"), table("Tasks", HEADS, rows, "No task matches."),
        class_="card wide",
    )  # fmt: skip
    return m.join([m.heading("Tasks", below=pool.folder), _search(name, text, state), unsearched, m.grid(listed)])


def task_view(name: str, pool: WatchedPool, id: str) -> Html:
    """Return all that the pool knows of one task, but not its arguments or its result. Errors: see `tasks_view`."""
    try:
        task = pool.ask("task", id)
    except UserError as error:  # the author of a link must not choose words on the page, such as a phone number
        raise UserError(re.sub(r"task \d+-\d+", "task of this name", str(error)).replace(repr(id), "this")) from None
    facts = {
        "Function": task["fn"], "Queue": task["queue"], "Priority": task["priority"], "Worker": task["worker"] or "–",
        "Failed attempts": task["attempts"], "Needs": ", ".join(task["needs"][:PAGE_ROWS]) or "–",
        "Arguments": m.amount(task["args_bytes"], "B"), "Result": m.amount(task["result_bytes"], "B"),
    }  # fmt: skip
    cards = [card("Details", table("Details", ("Field", "Value"), facts.items()), wide=True)]
    if task["message"]:
        cards.insert(0, card("Message", tag("pre", task["message"]), wide=True, beside=note(task["kind"])))
    back = m.link("All tasks", "tasks", name=name)
    heading = m.heading(f"Task {task['id']}", m.badge(task["state"]), _action(name, task), below=back)
    return m.join([heading, m.grid(*cards)])


def last_line(message: str) -> str:
    """Return the end of a message, where a traceback names its error."""
    line = message.strip().rpartition("\n")[2]
    return line if len(line) <= 120 else line[:119] + "…"


def _action(name: str, task: dict[str, Any]) -> str:
    action = ACTIONS.get(task["state"])
    if action is None:
        return ""
    label = f"{action.title()} task {task['id']}"
    return tag("button", action.title(), data_action=action, data_pool=name, data_task=task["id"], aria_label=label)


def _search(name: str, text: str, state: str) -> Html:
    hidden = (tag("input", type="hidden", name=key, value=value) for key, value in (("view", "tasks"), ("name", name)))
    field = tag("input", type="search", name="text", value=text, maxlength=200, placeholder="Name, function, queue or error")
    options = (tag("option", x or "all", value=x, selected=x == state) for x in ("", *STATES))
    states = tag("label", "State", tag("select", *options, name="state"))
    return tag("form", *hidden, tag("label", "Search", field), states, class_="search", role="search")


def _pages(page: int, last: int, arguments: dict[str, str]) -> Html:
    targets = {"First": 0, "Previous": max(0, page - 1), "Next": min(last, page + 1), "Last": last}
    links = (
        tag("a", word, href=m.address("tasks", **arguments, page=to), aria_disabled="true" if to == page else False)
        for word, to in targets.items()
    )
    return tag("nav", *links, class_="choices", aria_label="Pages")
