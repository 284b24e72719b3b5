"""A mistyped URL of a database is refused before a message can show its password. With --tls, so is an unsafe one."""

import os
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import psycopg
import pytest

from plesio.errors import UserError
from plesio.journal.postgres_session import _reason
from plesio.journal.urls import check_url, check_verified, split_name


@pytest.fixture(autouse=True)
def without_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.journal.urls.extras.require", lambda *_: None)


@pytest.mark.parametrize(
    "rest",
    [
        "u:SECRET/db", "u:SECRET:db:5432/db", "u:SECRET%40db:5432/db", "db?password=a@SECRET", "u@db/db&password=SECRET",
        "u@db/db&PASSWORD=SECRET", "u@db/db;Password=SECRET", "db?Password=a@SECRET",
    ],
)  # fmt: skip
def test_a_mistyped_url_is_refused_without_its_password(rest: str) -> None:
    with pytest.raises(UserError, match="malformed") as refusal:
        check_url(f"postgresql://{rest}")
    assert "SECRET" not in str(refusal.value)


@pytest.mark.parametrize(
    "rest", ["u:a:b@db1:5432,db2/db", "u@[::1]:5432/db?password=a", "/db?host=/run/postgresql", "%2Frun:5432/db", ""]
)
def test_the_usual_forms_of_a_url_are_accepted(rest: str) -> None:
    check_url(f"postgresql://{rest}")


@pytest.mark.parametrize("command", ["up --workers 0", "run train.py"])
@pytest.mark.parametrize("rest", ["127.0.0.1:1/db", "127.0.0.1:1/db?sslmode=require", "/db?host=/run,db", "/db?service=a"])
def test_with_tls_a_database_that_is_not_verified_is_refused(
    command: str, rest: str, tmp_path: Path, typed_in: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "train.py").write_text("import plesio; plesio.join()")
    typed_in(tmp_path, "cert", "c", "--host", "a")
    verb, *words = command.split()
    monkeypatch.setenv("PLESIO_STORE", f"postgresql://u:SECRET@{rest}")
    said = typed_in(tmp_path, verb, "--tls", "c/a.pem,c/a-key.pem,c/ca.pem", *words, code=2)
    assert "sslmode=verify-full" in said and "SECRET" not in said and not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    "rest", ["db/x?sslmode=verify-full", "db/x?journal=a&sslmode=disable", "/x?host=/run/postgresql", "%2Frun:5432/x", ""]
)
def test_with_tls_a_verified_database_and_a_unix_socket_are_accepted(rest: str) -> None:
    check_verified(f"postgresql://{rest}")


@pytest.mark.parametrize("option", ["ssl=true", "requiressl=1", "%73sl=true"])
def test_with_tls_no_option_may_override_sslmode(option: str) -> None:
    with pytest.raises(UserError, match="overrides sslmode"):
        check_verified(f"postgresql://db/x?sslmode=verify-full&{option}")


@pytest.mark.parametrize(
    ("rest", "variables"),
    [
        ("db/x?service=a", {"PGSSLMODE": "verify-full"}), ("db/x", {"PGSSLMODE": "verify-full", "PGSERVICE": "a"}),
        ("db/x?sslmode=verify-full& sslmode=prefer", {}), ("/x?user=a& host=db", {}),
    ],
)  # fmt: skip
def test_with_tls_the_options_count_as_in_libpq(rest: str, variables: dict[str, str]) -> None:
    with mock.patch.dict("os.environ", variables), pytest.raises(UserError, match="could pose as this database"):
        check_verified(f"postgresql://{rest}")


def test_a_read_only_server_is_named_beside_one_that_is_down() -> None:
    error = psycopg.OperationalError("connection failed: No route to host\n- a: connection failed: session is read-only")
    assert _reason(error) == "No route to host; another server answers, but it is a standby or read-only"


def test_a_slow_primary_is_named_beside_a_read_only_server() -> None:
    error = psycopg.OperationalError("connection failed: session is read-only\n- host: 'a': connection timeout expired")
    assert _reason(error) == "only a standby or a read-only server answers; another server: connection timeout expired"


@pytest.mark.parametrize("option", ["%2573slmode=prefer", "sslmode%3Dprefer%26user=a"])
def test_the_name_of_an_option_is_not_decoded_twice(option: str) -> None:
    url = f"postgresql://db/x?sslmode=verify-full&{option}"
    assert split_name(url)[0] == url


@pytest.mark.parametrize("host", ["PUBLIC", "PUBLIC/missing", "db,PUBLIC", "%40abstract"])
def test_with_tls_a_socket_that_another_user_could_create_is_refused(host: str, tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    url = f"postgresql:///x?sslmode=verify-full&host={host.replace('PUBLIC', str(tmp_path))}"
    with pytest.raises(UserError, match="requirepeer"):
        check_verified(url)
    check_verified(f"{url}&requirepeer=postgres")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_a_socket_is_refused_if_another_user_has_created_its_folder_in_a_public_one(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    (planted := tmp_path / "sockets").mkdir(0o755)
    check_verified(url := f"postgresql:///x?host={planted}")
    os.chown(planted, 60001, 60001)
    with pytest.raises(UserError, match="requirepeer"):
        check_verified(url)
    check_verified(f"{url}&requirepeer=postgres")


@pytest.mark.parametrize("rest", ["/x?service=db&", "[%2Ftmp]:5432/x?"])
def test_a_socket_is_also_refused_in_a_service_or_in_brackets(rest: str) -> None:
    with pytest.raises(UserError, match="requirepeer"):
        check_verified(url := f"postgresql://u@{rest}sslmode=verify-full")
    check_verified(f"{url}&requirepeer=postgres")


@pytest.mark.parametrize("port", ["", ":5432"])
def test_a_public_socket_is_also_refused_in_pghost(port: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o1777)
    monkeypatch.setenv("PGHOST", str(tmp_path))
    with pytest.raises(UserError, match="requirepeer"):
        check_verified(f"postgresql://u@{port}/x?sslmode=verify-full")
