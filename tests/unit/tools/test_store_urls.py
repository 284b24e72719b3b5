"""A mistyped URL of a database is refused before a message can show its password."""

import pytest

from plesio.errors import UserError
from plesio.journal.urls import check_url


@pytest.fixture(autouse=True)
def without_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.journal.urls.extras.require", lambda *_: None)


@pytest.mark.parametrize(
    "rest",
    ["u:SECRET/db", "u:SECRET:db:5432/db", "u:SECRET%40db:5432/db", "db?password=a@SECRET", "u@db/db&password=SECRET"],
)
def test_a_mistyped_url_is_refused_without_its_password(rest: str) -> None:
    with pytest.raises(UserError, match="malformed") as refusal:
        check_url(f"postgresql://{rest}")
    assert "SECRET" not in str(refusal.value)


@pytest.mark.parametrize(
    "rest", ["u:a:b@db1:5432,db2/db", "u@[::1]:5432/db?password=a", "/db?host=/run/postgresql", "%2Frun:5432/db", ""]
)
def test_the_usual_forms_of_a_url_are_accepted(rest: str) -> None:
    check_url(f"postgresql://{rest}")
