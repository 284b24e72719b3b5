"""The live page shows a real pool and a served model in a real browser, and survives what happens to its connection."""

from __future__ import annotations

import re
import signal
import ssl
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Locator, Page, expect

from chaos.waiting import kept_port
from plesio.pool.client.embedded import attach
from tests import background
from tests.pages import WAIT_S
from tests.serving.servers import SERVED, serve
from tests.web_page.browsing import PATIENT, card, check_looks, chromium, go_to, link_in, tile

pytestmark = pytest.mark.slow
UP = "up --listen 127.0.0.1:0 --workers 2"
HOSTILE = '"><img src=x onerror=alert(1)><b>'
JOBS = """
import time
from pathlib import Path

def resize(number):
    time.sleep(0.05)

def read(name):
    return Path(name).read_text()

def fail(message):
    raise ValueError(message)
"""


def test_a_pool_under_load_is_shown_and_its_tasks_are_retried_and_cancelled_with_the_keyboard(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(JOBS)
    with (
        chromium() as browser,
        background.plesio(tmp_path, f"{UP} --web-listen 0", "for a new link", **PATIENT) as up,
        attach(tmp_path / "runs/pool") as client,
    ):
        page = browser.open(link_in(up))
        page.on("dialog", lambda dialog: dialog.accept())
        broken = client.submit("jobs:read", "labels.csv", priority=1000)
        later = client.submit("jobs:resize", 0, delay_s=3600)
        expect(card(page, "Recent events")).to_contain_text("FileNotFoundError")
        for number in range(3000):
            client.submit("jobs:resize", number, queue="images")
        with client.lock("index"):
            expect(card(page, "Locks").get_by_role("row", name="index")).to_contain_text("MainThread")
            expect(card(page, "Queues").get_by_role("row", name="images")).to_be_visible()
            expect(card(page, "Workers").get_by_role("row", name="here")).to_be_visible()
            expect(tile(page, "Dead")).to_have_text(re.compile(r"^1\D"))
            expect(tile(page, "Done")).to_have_text(re.compile(r"^([3-9]\d\d|\d,\d\d\d)"))
            check_looks(page, light="pool")

        _tab_to(page, page.get_by_role("link", name="Tasks", exact=True)).press("Enter")
        _tab_to(page, page.get_by_role("searchbox")).press_sequentially("filenotfound")
        expect(page.locator("tbody a")).to_have_text([broken.name])
        expect(page.get_by_role("searchbox")).to_be_focused()
        check_looks(page, dark="tasks")
        (tmp_path / "labels.csv").write_text("cat")
        _tab_to(page, page.get_by_role("button", name=f"Retry task {broken.name}")).press("Enter")
        expect(page.locator("#outcome")).to_have_text(f"Task {broken.name} is queued again.")
        page.goto(f"{page.url.partition('#')[0]}#view=task&name=pool&id={later.name}")
        _tab_to(page, page.get_by_role("button", name=f"Cancel task {later.name}")).press("Enter")
        expect(page.locator(".heading .badge")).to_contain_text("cancelled")
        assert later.exception(WAIT_S) is not None and later.cancelled()
        page.goto(f"{page.url.partition('#')[0]}#view=task&name=pool&id={broken.name}")
        expect(page.locator(".heading .badge")).to_contain_text("done")

        go_to(page, "Pool")
        up.signal(signal.SIGINT)
        expect(page.get_by_role("alert")).to_contain_text("The command has ended")
        expect(page.locator(".heading .badge")).to_contain_text("ended")
        expect(card(page, "Queues").get_by_role("row", name="images")).to_be_visible()
        up.expect_end()
    assert (tmp_path / "runs/pool/logs/page.log").read_text() == ""


def _tab_to(page: Page, target: Locator) -> Locator:
    """Press Tab until the target has the focus."""
    expect(target).to_be_visible()
    for _ in range(40):
        if target.evaluate("element => element === document.activeElement"):
            return target
        page.keyboard.press("Tab")
    raise AssertionError(f"the keyboard does not reach {target}")


def test_each_of_10000_tasks_is_reachable_in_a_small_document_and_none_can_inject_html(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(JOBS)
    with (
        background.plesio(tmp_path, f"{UP} --web-listen 0", "for a new link") as up,
        attach(tmp_path / "runs/pool") as client,
        chromium() as browser,  # it must end first, because a page that outlives its server logs an error
    ):
        oldest = client.submit("jobs:fail", HOSTILE, queue=HOSTILE)
        page = browser.open(link_in(up))
        with client.lock(HOSTILE):
            for title in ("Locks", "Queues", "Recent events"):
                expect(card(page, title)).to_contain_text(HOSTILE)
        names = [client.submit("jobs:resize", number, delay_s=3600).name for number in range(9999)]
        client.ask("counts")  # returns when the pool has all tasks
        go_to(page, "Tasks")
        for entry, title, last in (("Next", "51 to 100", names[-100]), ("Last", "9,951 to 10,000", oldest.name)):
            expect(page.get_by_role("heading", level=2)).to_contain_text("of 10,000")
            page.get_by_role("link", name=entry).click()
            expect(page.get_by_role("heading", level=2)).to_contain_text(title)
            expect(page.locator("tbody a").last).to_have_text(last)
            assert page.locator("*").count() < 1000
        check_looks(page)
        page.get_by_role("searchbox").fill(names[-1])
        expect(page.locator("tbody a")).to_have_text([names[-1]])
        page.get_by_role("searchbox").fill(HOSTILE)
        page.get_by_role("combobox").select_option("dead")
        expect(page.locator("tbody a")).to_have_text([oldest.name])
        page.locator("tbody a").click()
        expect(card(page, "Message")).to_contain_text(f"ValueError: {HOSTILE}")
        check_looks(page)
        assert page.locator("main img, main b").count() == 0


def test_a_served_model_is_shown_with_its_latency_and_versions(tmp_path: Path) -> None:
    with (
        serve(tmp_path, f"{SERVED}:Words") as served,
        background.plesio(tmp_path, "web runs --listen 0", "Ctrl-C ends it") as web,
        chromium() as browser,
    ):
        page = browser.open(link_in(web))
        go_to(page, "Models")
        assert [served.ask("/predict", x)[0] for x in ("a", "b", "c", {"do": "raise"})] == [200, 200, 200, 500]
        expect(tile(page, "Answers")).to_have_text("3")
        expect(tile(page, "Errors")).to_have_text(re.compile(r"^1\D"))
        expect(tile(page, "Median latency")).to_have_text(re.compile(r"\d msof the last 3 answers"))
        (replica,) = served.replicas()
        expect(card(page, "Words").get_by_role("row", name=replica["name"])).to_contain_text(replica["version"])
        check_looks(page, dark="models")


def test_a_wrong_link_is_refused_and_a_lost_connection_comes_back_over_tls(
    tmp_path: Path, typed_in: Callable[..., Any]
) -> None:
    typed_in(tmp_path, "cert", "certs", "--host", "127.0.0.1")
    with (
        kept_port() as port,
        chromium() as browser,
        background.plesio(tmp_path, UP, "Ctrl-C ends it"),
        attach(tmp_path / "runs/pool") as client,
    ):
        command = f"web runs --listen {port} --tls certs/127.0.0.1.pem,certs/127.0.0.1-key.pem"
        with background.plesio(tmp_path, command, "Ctrl-C ends it") as web:
            trusting = ssl.create_default_context(cafile=tmp_path / "certs/ca.pem")
            assert urllib.request.urlopen(link_in(web), timeout=WAIT_S, context=trusting).status == 200
            browser.expected = "status of 401"  # Chromium itself logs each failed request
            page = browser.open(link_in(web) + "0", "Signed out")
            expect(page.get_by_role("alert")).to_contain_text("This link is wrong, or it has expired. Get a new link")
            expect(page.locator("#menu")).to_be_empty()
            check_looks(page)
            page.goto(typed_in(tmp_path, "web", "--link", "--read-only").strip())
            go_to(page, "Tasks")
            first = client.submit("math:gcd", 1, 2, delay_s=3600)
            expect(page.locator("tbody a")).to_have_text([first.name])
            expect(page.locator("tbody button")).to_be_hidden()
            browser.expected = "net::ERR_|status of 401"
            browser.context.set_offline(True)
            expect(page.locator("#connection")).to_have_text("Disconnected")
            expect(page.get_by_role("alert")).to_contain_text("The connection is lost")
            second = client.submit("math:gcd", 3, 4, delay_s=3600)
            expect(page.locator("tbody a")).to_have_text([first.name])
            browser.context.set_offline(False)
            expect(page.locator("tbody a")).to_have_text([second.name, first.name])
            expect(page.get_by_role("alert")).to_be_hidden()
        expect(page.locator("#connection")).to_have_text("Disconnected")
        with background.plesio(tmp_path, command, "Ctrl-C ends it") as web:  # another user may have had the port meanwhile
            expect(page.get_by_role("alert")).to_contain_text("its command has ended. Get a new link")
            page.goto(link_in(web))
            expect(page.locator("#connection")).to_have_text("Live")
            page.get_by_role("button", name="Dark colours").click()
            page.reload()
            expect(page.locator("body")).to_have_css("background-color", "rgb(15, 18, 24)")
            web.signal(signal.SIGINT)
            web.expect_end()
        assert "Traceback" not in web.text()
