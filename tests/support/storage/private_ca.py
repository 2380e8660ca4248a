"""Serve cloud storage with a certificate of a private CA."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.storage.servers import FaultProxy


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the CA's certificate, and a server's with its key."""
    folder = tmp_path_factory.mktemp("ca")
    keys = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("ca", "server")}
    names = {
        name: x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"{name} of tests")])
        for name in keys
    }
    now = datetime.now(UTC)
    for name, key in keys.items():
        extension = (
            x509.BasicConstraints(ca=True, path_length=None)
            if name == "ca"
            else x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
        )
        made = (
            x509.CertificateBuilder()
            .subject_name(names[name])
            .issuer_name(names["ca"])
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=1))
            .add_extension(extension, critical=name == "ca")
            .sign(keys["ca"], hashes.SHA256())
        )
        (folder / f"{name}.pem").write_bytes(made.public_bytes(serialization.Encoding.PEM))
    private = keys["server"].private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    (folder / "server.key").write_bytes(private)
    return folder


@contextmanager
def encrypted(upstream: str, authority: Path) -> Iterator[FaultProxy]:
    """Run a proxy that terminates TLS in front of the plain HTTP server `upstream`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority / "server.pem", authority / "server.key")
    with FaultProxy(upstream, tls=context).running() as proxy:
        yield proxy
