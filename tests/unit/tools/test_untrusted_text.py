"""How the commands, the live page and the HTTP parser treat text that others have written."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import h11
import pytest

from plesio.cli.output import say, show_record, show_rows
from plesio.cli.watching.commands import log
from plesio.errors import UserError
from plesio.pool.core.options import id_of
from plesio.web.head_limits import LimitedParser
from plesio.web.page.tasks_view import task_view


def test_a_record_may_contain_a_table_of_texts(capsys: pytest.CaptureFixture[str]) -> None:
    show_record({"hangs": {"learner-0": "pauses", "gpu": 1.0, "other": None}}, as_json=False)
    assert capsys.readouterr().out.split() == ["hangs", "learner-0=pauses", "gpu=1", "other=-"]


def test_the_log_of_a_run_has_no_control_characters(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "events.jsonl").touch()
    with mock.patch("plesio.training.reports.log.lines", return_value=["a\x1b[2J", "b"]):
        log(str(tmp_path))
    assert capsys.readouterr().out == "a?[2J\nb\n"


def test_the_page_does_not_repeat_the_name_of_an_unknown_task() -> None:
    pool = mock.Mock()
    pool.ask.side_effect = UserError("no task 1800-5550199 exists")
    with pytest.raises(UserError, match="^no task of this name exists$"):
        task_view("pool", pool, "1800-5550199")
    pool.ask.side_effect = lambda _, name: id_of(name)
    with pytest.raises(UserError, match="^this is not the name of a task"):
        task_view("pool", pool, "0049-8005550123456")


@pytest.mark.parametrize("step", [1, 2, 3, 1000])
def test_a_request_with_a_bare_line_feed_or_a_folded_header_is_refused(step: int) -> None:
    def parse(header: bytes = b"", end: bytes = b"\r\n") -> None:
        data = b"POST / HTTP/1.1\r\nHost: x\r\n%sTransfer-Encoding: chunked\r\n\r\n3\r\na\n \r\n0\r\n%s" % (header, end)
        parser = LimitedParser(h11.SERVER)
        for at in range(0, len(data), step):
            parser.receive_data(data[at : at + step])
            while parser.next_event() is not h11.NEED_DATA:
                pass
        assert parser.their_state is h11.DONE

    parse()
    parse(b"A: b\r\n", b"C: d\r\n\r\n")
    for header, end in ((b"A: b\n", b"\r\n"), (b"A: b\r\n c\r\n", b"\r\n"), (b"", b"\n"), (b"", b"A: b\n\n")):
        with pytest.raises(h11.RemoteProtocolError, match="CR LF"):
            parse(header, end)


@pytest.mark.parametrize("step", [1, 2, 3, 1000])
def test_a_chunk_extension_that_a_proxy_could_end_elsewhere_is_refused(step: int) -> None:
    def parse(first: bytes = b"", last: bytes = b"") -> None:
        body = b'3%s\r\n1;"\r\n0%s\r\nA: 1;"b"\r\n\r\n' % (first, last)
        data, parser = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" + body, LimitedParser(h11.SERVER)
        for at in range(0, len(data), step):
            parser.receive_data(data[at : at + step])
            while parser.next_event() is not h11.NEED_DATA:
                pass
        assert parser.their_state is h11.DONE

    parse(b";a=b", b";c")
    for extensions in ((b';a="', b""), (b";a\rb", b""), (b"", b';a="'), (b"", b";\r")):
        with pytest.raises(h11.RemoteProtocolError, match="without extensions"):
            parse(*extensions)


@pytest.mark.parametrize(
    ("rest", "reason"),
    [
        (b"A:" + b" \t" * 1000 + b"\0\r\n\r\n", "spaces in a row"),
        (b"\r\n0\r\nA:" + b" " * 2000 + b"\0\r\n\r\n", "spaces in a row"),
        (b"\r\n0\r\nA:\r\n" + b" \r\n" * 2000 + b" \0\r\n\r\n", "100 headers"),
        (b"\r\n1;" + b" " * 2000 + b"\nx\r\n", "too long"),
    ],
    ids=["header", "trailer", "folded", "extension"],
)
def test_a_long_row_of_spaces_is_refused_before_it_is_parsed(rest: bytes, reason: str) -> None:
    parser = LimitedParser(h11.SERVER)
    parser.receive_data(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n" + rest)
    with pytest.raises(h11.RemoteProtocolError, match=reason):
        for _ in range(3):
            parser.next_event()


def test_a_body_in_very_many_tiny_chunks_is_refused() -> None:
    def parse(chunk: bytes, count: int) -> None:
        parser = LimitedParser(h11.SERVER)
        parser.receive_data(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        for _ in range(count):
            parser.receive_data(b"%x\r\n%s\r\n" % (len(chunk), chunk))
            while parser.next_event() is not h11.NEED_DATA:
                pass

    parse(b"a", 1000)
    parse(b"a" * 64, 3000)
    with pytest.raises(h11.RemoteProtocolError, match="small chunks"):
        parse(b"a", 3000)


def test_an_error_cannot_add_a_row_to_a_table(capsys: pytest.CaptureFixture[str]) -> None:
    show_rows("tasks", [{"error": "a\rb\x0cc\u2028d"}], ("error",), as_json=False)
    assert capsys.readouterr().out.splitlines() == ["error", "a b c d"]


def test_a_peers_text_cannot_pose_as_a_further_message(capsys: pytest.CaptureFixture[str]) -> None:
    say("replica-0 says:\nplesio: forged\rplesio: forged, too")
    assert [line.startswith("plesio") for line in capsys.readouterr().err.splitlines()] == [True, False, False]
