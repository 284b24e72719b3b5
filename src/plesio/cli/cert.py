"""`plesio cert`: a new CA and certificates for the machines of a small cluster.

Hosts start runs, and nodes join them. Clients reject a server that has a node's certificate, so a node cannot pretend
to be a host. plesio never reads the CA's key, but other tools can use this key to sign more certificates.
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
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from plesio import permissions
from plesio.cli.options import writing_to
from plesio.errors import UserError

BACKDATED = datetime.timedelta(hours=1)  # a certificate is valid from an hour before its creation: some clocks are slow
SAFE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9.:_-]{0,62}")
ANY_NODE = "node"

Key = ec.EllipticCurvePrivateKey


def make(folder: Path, hosts: list[str], nodes: list[str], days: int) -> None:
    """Write a CA and certificates, and print how to use them. Raises UserError for a wrong name or an existing file."""
    hosts, nodes = hosts or [socket.gethostname()], nodes or [ANY_NODE]
    _check(hosts, nodes)
    paths = [folder / name for stem in (*hosts, *nodes) for name in _names(stem)]
    for path in (folder / "ca.pem", folder / "ca-key.pem", *paths):
        if path.exists():
            raise UserError(f"{path} already exists, and `plesio cert` never overwrites a file; choose another folder")
    ca_key = ec.generate_private_key(ec.SECP256R1())
    ca = _ca(ca_key, days)
    with writing_to(folder, "choose another folder"):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        permissions.check(folder)
        _write(folder, "ca", ca, ca_key)
        for stem in (*hosts, *nodes):
            key = ec.generate_private_key(ec.SECP256R1())
            _write(folder, stem, _signed(ca, ca_key, key, stem, serves=stem in hosts), key)
    print("\n".join(_advice(folder, hosts, nodes, days)))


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


def _builder(subject: str, issuer: x509.Name | None, key: Key, until: datetime.datetime) -> x509.CertificateBuilder:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)])
    public = key.public_key()
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer or name)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_now() - BACKDATED)
        .not_valid_after(until)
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


def _ca(key: Key, days: int) -> x509.Certificate:
    builder = _builder("plesio cluster CA", None, key, _now() + datetime.timedelta(days=days))
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    return builder.add_extension(_usage(signs_certificates=True), critical=True).sign(key, hashes.SHA256())


def _signed(ca: x509.Certificate, ca_key: Key, key: Key, name: str, *, serves: bool) -> x509.Certificate:
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if serves else [])]
    builder = _builder(name, ca.subject, key, ca.not_valid_after_utc)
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


def _advice(folder: Path, hosts: list[str], nodes: list[str], days: int) -> list[str]:
    lines = [f"{folder} has a CA and {len(hosts) + len(nodes)} certificates, valid for {days} days."]
    for host in hosts:
        lines += [
            f"To start a run on {host} (if that is this machine, copy nothing and start it in {folder}):",
            _copy(folder, host, host),
        ]
        lines += [f"  plesio run --listen 0.0.0.0:7700 --token-file token --tls {_option(host)} train.py"]
    address = f"[{hosts[0]}]" if ":" in hosts[0] else hosts[0]
    for node in nodes:
        machine = "MACHINE" if nodes == [ANY_NODE] else node
        lines += [f"To join from {machine}:", _copy(folder, node, machine), f"  scp {address}:token {machine}:"]
        lines += [f"  plesio join {address}:7700 --token-file token --tls {_option(node)} train.py"]
    lines += [
        f"Keep each key secret, on its own machine. Do not copy {folder / 'ca-key.pem'} anywhere: keep it here or delete it."
    ]
    return lines


def _copy(folder: Path, stem: str, machine: str) -> str:
    return "  " + shlex.join(["scp", *(str(folder / name) for name in (*_names(stem), "ca.pem")), f"{machine}:"])


def _option(stem: str) -> str:
    return ",".join((*_names(stem), "ca.pem"))
