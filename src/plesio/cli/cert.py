"""`plesio cert`: create and renew the CA and the certificates for the machines of a small cluster.

Hosts start runs, and nodes join them. Clients reject a server that has a node's certificate, so a node cannot pretend
to be a host. Only this command reads the CA's key. A renewal keeps all names and keys, also those of the CA.
So old and new certificates accept each other, and the machines can get their files one after the other.
"""

from __future__ import annotations

import datetime
import ipaddress
import os
import re
import shlex
import socket
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes as PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from plesio import permissions
from plesio.cli.options import writing_to
from plesio.errors import UserError
from plesio.training.reports.files import replace
from plesio.wire.token_file import hide_from_git

BACKDATED = datetime.timedelta(hours=1)  # a certificate is valid from an hour before its creation: some clocks are slow
SAFE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9.:_-]{0,62}")
ANY_NODE = "node"
CA_NAME, CA_DAYS = "plesio cluster CA", 3650

Key = ec.EllipticCurvePrivateKey


def make(folder: Path, hosts: list[str], nodes: list[str], days: int) -> None:
    """Write certificates, and a CA if the folder has none. Raises UserError for a wrong name or an existing certificate."""
    has_ca = any(permissions.exists(folder / name) for name in _names("ca"))
    if not has_ca:
        hosts, nodes = hosts or [socket.gethostname()], nodes or [ANY_NODE]
    elif not hosts and not nodes:
        raise UserError(f"{folder} has a CA already; add a machine with --host or --node, or use --renew")
    _check(hosts, nodes)
    for path in (folder / name for stem in (*hosts, *nodes) for name in _names(stem)):
        if permissions.exists(path):
            raise UserError(f"{path} already exists; choose another name, or extend all certificates with --renew")
    with writing_to(folder, "choose another folder"):
        permissions.make_folder(folder, 0o700)
        if not has_ca:
            ca_key = ec.generate_private_key(ec.SECP256R1())
            _write(folder, "ca", _ca(ca_key), ca_key)
        ca, ca_key = _lasting_ca(folder, days)
        for stem in (*hosts, *nodes):
            key = ec.generate_private_key(ec.SECP256R1())
            _write(folder, stem, _signed(ca, ca_key, key.public_key(), stem, days, serves=stem in hosts), key)
    print("\n".join(_advice(folder, hosts, nodes, days)))


def renew_all(folder: Path, days: int) -> None:
    """Replace each certificate that the folder's CA has signed by one that is valid for `days` days. Raises UserError."""
    permissions.check(folder)
    copies = []
    with writing_to(folder, "free some space, or check the folder's owner"):
        ca, ca_key = _lasting_ca(folder, days)
        for path in sorted(folder.glob("*.pem")):
            if (new := _renewed(path, ca, ca_key, days)) is not None:
                replace(path, new.public_bytes(serialization.Encoding.PEM))
                machine = "MACHINE" if path.stem == ANY_NODE else path.stem
                copies.append(shlex.join(["scp", str(path), str(folder / "ca.pem"), f"{machine}:"]))
    if not copies:
        raise UserError(f"{folder} has no certificate that its CA has signed; add a machine with --host or --node")
    print(f"The certificates in {folder} are now valid for {days} days. Copy them over the old files:", *copies, sep="\n  ")
    print("The keys stay the same. Running commands use the new files for their next connection, without a restart.")


def _renewed(path: Path, ca: x509.Certificate, ca_key: Key, days: int) -> x509.Certificate | None:
    """Return the successor of a machine's certificate. Return None for other files: keys, CAs, certificates of other CAs."""
    try:
        old = x509.load_pem_x509_certificate(path.read_bytes())
        old.verify_directly_issued_by(ca)
        purposes = old.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        (name,) = old.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    except (ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound):
        return None
    return _signed(ca, ca_key, old.public_key(), str(name.value), days, serves=ExtendedKeyUsageOID.SERVER_AUTH in purposes)


def _lasting_ca(folder: Path, days: int) -> tuple[x509.Certificate, Key]:
    """Return the folder's CA and its key. Extend the CA if it would expire within `days` days. Raises UserError."""
    path, key_path = (folder / name for name in _names("ca"))
    advice = "name the folder in which `plesio cert` made the CA, or make new certificates for all machines in a new folder"
    try:
        ca, *others = x509.load_pem_x509_certificates(path.read_bytes())
        key = serialization.load_pem_private_key(key_path.read_bytes(), None)
    except (OSError, ValueError, TypeError) as error:
        raise UserError(f"cannot read the CA in {folder} ({error}); {advice}") from error
    if others or not isinstance(key, Key) or key.public_key() != ca.public_key() or ca.subject != _ca(key).subject:
        raise UserError(f"{path} must hold exactly one CA, made by `plesio cert`, and {key_path} must be its key; {advice}")
    if ca.not_valid_after_utc < _now() + datetime.timedelta(days=days):
        ca = _ca(key)
        replace(path, ca.public_bytes(serialization.Encoding.PEM))
    return ca, key


def _check(hosts: list[str], nodes: list[str]) -> None:
    names = [*hosts, *nodes]
    for name in names:
        if not SAFE_NAME.fullmatch(name) or name == "ca" or name.endswith("-key"):
            allowed = "letters, digits, dots and dashes, but not 'ca', and not '-key' at the end"
            raise UserError(f"{name!r} is not allowed as --host or --node; use {allowed}")
        if names.count(name) > 1:
            raise UserError(f"{name!r} is repeated; name it once: as --host if it starts runs, otherwise as --node")


def _names(stem: str) -> tuple[str, str]:
    return f"{stem}.pem", f"{stem}-key.pem"


def _builder(subject: str, issuer: x509.Name | None, public: PublicKey, days: int) -> x509.CertificateBuilder:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)])
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer or name)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_now() - BACKDATED)
        .not_valid_after(_now() + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates, key_cert_sign=signs_certificates, crl_sign=signs_certificates,
        content_commitment=False, key_encipherment=False, data_encipherment=False, key_agreement=False,
        encipher_only=False, decipher_only=False,
    )  # fmt: skip


def _ca(key: Key) -> x509.Certificate:
    builder = _builder(CA_NAME, None, key.public_key(), CA_DAYS)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    return builder.add_extension(_usage(signs_certificates=True), critical=True).sign(key, hashes.SHA256())


def _signed(ca: x509.Certificate, ca_key: Key, public: PublicKey, name: str, days: int, *, serves: bool) -> x509.Certificate:
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if serves else [])]
    builder = _builder(name, ca.subject, public, days)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_usage(signs_certificates=False), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    builder = builder.add_extension(issuer, critical=False)
    if serves:
        builder = builder.add_extension(x509.SubjectAlternativeName([_address(name)]), critical=False)
    return builder.sign(ca_key, hashes.SHA256())


def _address(name: str) -> x509.GeneralName:
    """Return the subjectAltName for a host's name or IP address. plesio itself does not check it (see wire/tls.py)."""
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _write(folder: Path, stem: str, certificate: x509.Certificate, key: Key) -> None:
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    for name, content, mode in zip(_names(stem), (certificate.public_bytes(pem), secret), (0o644, 0o600), strict=True):
        descriptor = os.open(folder / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
    hide_from_git(folder / _names(stem)[1])


def _advice(folder: Path, hosts: list[str], nodes: list[str], days: int) -> list[str]:
    lines = [f"The CA in {folder} has signed certificates for {', '.join([*hosts, *nodes])}, valid for {days} days."]
    for host in hosts:
        lines += [
            f"To start a run on {host} (if that is this machine, copy nothing and start it in {folder}):",
            _copy(folder, host, host),
        ]
        lines += [f"  plesio run --listen 0.0.0.0:7700 --token-file token --tls {_option(host)} train.py"]
    address = "HOST" if not hosts else f"[{hosts[0]}]" if ":" in hosts[0] else hosts[0]
    for node in nodes:
        machine = "MACHINE" if nodes == [ANY_NODE] else node
        lines += [f"To join from {machine}:", _copy(folder, node, machine), f"  scp {address}:token {machine}:"]
        lines += [f"  plesio join {address}:7700 --token-file token --tls {_option(node)} train.py"]
    lines += [
        f"Keep each key secret, on its own machine. Do not copy {folder / 'ca-key.pem'} anywhere; `--renew` needs it here."
    ]
    return lines


def _copy(folder: Path, stem: str, machine: str) -> str:
    return "  " + shlex.join(["scp", *(str(folder / name) for name in (*_names(stem), "ca.pem")), f"{machine}:"])


def _option(stem: str) -> str:
    return ",".join((*_names(stem), "ca.pem"))
