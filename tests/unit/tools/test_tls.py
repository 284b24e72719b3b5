"""The files of `--tls`, the errors for unusable ones, and `plesio cert`, which creates them."""

from __future__ import annotations

import datetime
import shutil
import ssl
import stat
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from plesio.cli import cert
from plesio.errors import TlsRefused, UserError, WireError
from plesio.wire import tls


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("made") / "certs"
    cert.make(folder, ["trainer", "10.0.0.5"], ["gpu1"], 30)
    return folder


def files(folder: Path, stem: str, ca: str = "ca") -> str:
    return ",".join(str(folder / name) for name in (f"{stem}.pem", f"{stem}-key.pem", *([f"{ca}.pem"] if ca else [])))


def self_signed(folder: Path, ends_in_days: float) -> str:
    """Create a self-signed certificate and return 'cert,key'."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "alone")])
    begins, ends = now - datetime.timedelta(days=10), now + datetime.timedelta(days=ends_in_days)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(begins).not_valid_after(ends)
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "alone.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    (folder / "alone-key.pem").write_bytes(secret)
    (folder / "alone-key.pem").chmod(0o600)
    return files(folder, "alone", "")


def test_a_new_set_has_private_keys_and_is_never_overwritten(
    made: Path, capsys: pytest.CaptureFixture[str]
) -> None:  # fmt: skip
    names = {path.name: stat.S_IMODE(path.stat().st_mode) for path in made.iterdir()}
    assert {"ca.pem", "trainer.pem", "10.0.0.5.pem", "gpu1.pem"} <= set(names) and len(names) == 8
    assert all(mode & 0o077 == 0 for name, mode in names.items() if name.endswith("-key.pem"))
    before = (made / "ca.pem").read_bytes()
    with pytest.raises(UserError, match="gpu1.pem already exists.*--renew"):
        cert.make(made, ["other"], ["gpu1"], 30)
    assert (made / "ca.pem").read_bytes() == before and not (made / "other.pem").exists()


def test_it_prints_which_files_to_copy_and_which_commands_to_use(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cert.make(tmp_path / "c", ["trainer"], ["gpu1"], 7)
    said = capsys.readouterr().out
    assert "valid for 7 days" in said and f"scp {tmp_path}/c/gpu1.pem" in said
    assert "plesio join trainer:7700 --token-file token --tls gpu1.pem,gpu1-key.pem,ca.pem" in said
    assert "--tls trainer.pem,trainer-key.pem,ca.pem train.py" in said
    assert "PRIVATE KEY" not in said
    ends = x509.load_pem_x509_certificate((tmp_path / "c" / "gpu1.pem").read_bytes()).not_valid_after_utc
    assert datetime.timedelta(days=6) < ends - datetime.datetime.now(datetime.UTC) <= datetime.timedelta(days=7)


@pytest.mark.parametrize("name", ["ca", "../x", "", "a,b", "my-key", "-x"])
def test_invalid_file_names_are_refused(name: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="letters, digits, dots and dashes"):
        cert.make(tmp_path / "c", [name], [], 7)
    with pytest.raises(UserError, match="is repeated"):
        cert.make(tmp_path / "c", ["same"], ["same"], 7)
    assert not (tmp_path / "c").exists()


def test_a_server_needs_a_certificate_for_servers_and_a_client_does_not(made: Path) -> None:
    for stem in ("trainer", "10.0.0.5"):
        side = tls.load(files(made, stem), serves=True)
        assert side.server is not None and side.server.verify_mode is ssl.CERT_REQUIRED
        assert side.client.verify_mode is ssl.CERT_REQUIRED
        assert side.client.minimum_version is side.server.minimum_version is ssl.TLSVersion.TLSv1_3
    tls.load(files(made, "gpu1"))
    with pytest.raises(UserError, match="for clients only"):
        tls.load(files(made, "gpu1"), serves=True)
    with pytest.raises(UserError, match="needs its CA"):
        tls.load(files(made, "gpu1").rpartition(",")[0])


def test_a_child_process_gets_absolute_paths_and_no_key(
    made: Path, monkeypatch: pytest.MonkeyPatch
) -> None:  # fmt: skip
    monkeypatch.chdir(made)
    side = tls.load("gpu1.pem, gpu1-key.pem,ca.pem")
    assert side.text == files(made, "gpu1")
    monkeypatch.delenv(tls.VARIABLE, raising=False)
    assert tls.from_environment() is None
    monkeypatch.setenv(tls.VARIABLE, side.text)
    again = tls.from_environment()
    assert again is not None and again.text == side.text


@pytest.mark.parametrize("text", ["", ",", "a,b,c,d", " ,key"])
def test_anything_but_one_to_three_file_names_is_refused(text: str) -> None:
    with pytest.raises(UserError, match="CERT,KEY"):
        tls.load(text)


def test_errors_name_missing_swapped_and_mismatching_files(made: Path, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"none\.pem.*No such file"):
        tls.load(f"{made}/none.pem,{made}/gpu1-key.pem")
    with pytest.raises(UserError, match="does not belong"):
        tls.load(f"{made}/gpu1.pem,{made}/trainer-key.pem,{made}/ca.pem")
    with pytest.raises(UserError, match="PEM"):
        tls.load(f"{made}/gpu1-key.pem,{made}/gpu1-key.pem,{made}/ca.pem")
    with pytest.raises(UserError, match="no certificate in PEM"):
        tls.load(f"{made}/gpu1.pem,{made}/gpu1-key.pem,{made}/gpu1-key.pem")
    with pytest.raises(UserError, match="names no key"):
        tls.load(f"{made}/trainer.pem", serves=True)
    with pytest.raises(UserError, match="names no key"):
        tls.load(f"{made}/trainer.pem,,{made}/ca.pem")


def test_a_wrong_type_and_a_wrong_order_are_explained(made: Path) -> None:
    for wrong in (True, files(made, "gpu1").split(",")):
        with pytest.raises(UserError, match="must be one string"):
            tls.load(wrong)  # type: ignore[arg-type]
    with pytest.raises(UserError, match="the order is CERT,KEY,CA"):
        tls.load(f"{made}/gpu1-key.pem,{made}/gpu1.pem,{made}/ca.pem")


def test_a_key_that_other_users_may_read_is_refused(made: Path, tmp_path: Path) -> None:
    shutil.copytree(made, tmp_path / "c")
    (tmp_path / "c" / "gpu1-key.pem").chmod(0o640)
    with pytest.raises(UserError, match=r"chmod 600 .*gpu1-key\.pem"):
        tls.load(files(tmp_path / "c", "gpu1"))


def test_a_key_with_a_password_is_refused_without_a_prompt(made: Path, tmp_path: Path) -> None:
    key = serialization.load_pem_private_key((made / "gpu1-key.pem").read_bytes(), None)
    locked = tmp_path / "locked.pem"
    pem, how = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    locked.write_bytes(key.private_bytes(pem, how, serialization.BestAvailableEncryption(b"secret")))
    locked.chmod(0o600)
    with pytest.raises(UserError, match="password"):
        tls.load(f"{made}/gpu1.pem,{locked},{made}/ca.pem")


def test_an_expired_certificate_or_one_of_another_ca_is_refused_before_anything_starts(
    made: Path, tmp_path: Path
) -> None:  # fmt: skip
    cert.make(tmp_path / "other", ["trainer"], [], 30)
    with pytest.raises(UserError, match="not signed by the CA"):
        tls.load(f"{made}/gpu1.pem,{made}/gpu1-key.pem,{tmp_path}/other/ca.pem")
    with pytest.raises(UserError, match="expired"):
        tls.load(self_signed(tmp_path, -1), serves=True)


def test_a_bundle_of_public_cas_is_refused(made: Path, tmp_path: Path) -> None:
    bundle = tmp_path / "bundle.pem"
    content = b""
    for number in range(tls.MAX_CAS + 1):
        cert.make(tmp_path / str(number), ["x"], [], 1)
        content += (tmp_path / str(number) / "ca.pem").read_bytes()
    bundle.write_bytes(content)
    with pytest.raises(UserError, match="bundle"):
        tls.load(f"{made}/gpu1.pem,{made}/gpu1-key.pem,{bundle}")


def test_without_a_ca_only_the_given_certificate_is_accepted(made: Path, tmp_path: Path) -> None:
    side = tls.load(self_signed(tmp_path, 1), serves=True)
    assert side.server is not None and side.server.verify_mode is ssl.CERT_NONE
    client = tls.load(str(tmp_path / "alone.pem"))
    assert client.server is None and client.pinned == side.pinned

    class Connection:
        def __init__(self, shown: bytes) -> None:
            self.shown = shown

        def getpeercert(self, binary_form: bool) -> bytes:
            return self.shown

    client.verify(Connection(side.pinned))
    with pytest.raises(TlsRefused, match="differs from the file in --tls"):
        client.verify(Connection(side.pinned + b"x"))


@pytest.mark.parametrize(
    ("reason", "final"),
    [
        ("WRONG_VERSION_NUMBER", True),
        ("TLSV1_ALERT_UNKNOWN_CA", True),
        ("TLSV13_ALERT_CERTIFICATE_REQUIRED", True),
        ("SSLV3_ALERT_CERTIFICATE_EXPIRED", True),
        ("TLSV1_ALERT_INTERNAL_ERROR", False),
        ("UNEXPECTED_EOF_WHILE_READING", False),
    ],
)
def test_an_error_is_final_if_no_retry_can_help(reason: str, final: bool) -> None:
    error = ssl.SSLError(1, reason)
    error.reason = reason
    told = tls.explain("host:1", error)
    assert isinstance(told, TlsRefused if final else WireError) and "host:1" in str(told)


def test_a_process_whose_clock_is_set_back_names_the_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cert.make(tmp_path, ["a"], [], 90)
    own = tls.load(f"{tmp_path}/a.pem")
    monkeypatch.setattr(tls, "time", SimpleNamespace(time=lambda: 0.0))
    advice = "check this machine's clock, which shows 1970-01-01 00:00 UTC"
    tls._warn_of_expiry(own, tls._warn_of_expiry(own, ""))
    assert capsys.readouterr().err.count(advice) == 1
    for code in (tls.NOT_YET, tls.EXPIRED):
        error = ssl.SSLCertVerificationError()
        error.reason, error.verify_code, error.verify_message = "", code, ""
        assert advice in str(tls.explain("pool:1", error))


def test_neither_importing_plesio_nor_its_help_loads_cryptography() -> None:
    code = "import plesio, plesio.cli.main, plesio.cli.launch, sys; assert 'cryptography' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
