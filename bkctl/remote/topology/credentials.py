"""Create the TLS credentials with which the scheduler and the workers of one run authenticate."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from bkctl.remote.topology.protocol import Credentials

# The certificate is also valid in the past, because the hosts' clocks may be behind.
_VALIDITY = timedelta(days=365)


def create_credentials() -> Credentials:
    """Return a new private key and a self-signed certificate for it."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "bkctl")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _VALIDITY)
        .not_valid_after(now + _VALIDITY)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key_text = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return Credentials(certificate.public_bytes(pem).decode(), key_text.decode())


def dask_security(credentials: Credentials) -> Any:
    """Return Dask security settings that present these credentials, and accept no others."""
    from distributed.security import Security

    files = {}
    for role in ("client", "scheduler", "worker"):
        files[f"tls_{role}_cert"] = credentials.certificate
        files[f"tls_{role}_key"] = credentials.key
    security: Any = Security
    return security(require_encryption=True, tls_ca_file=credentials.certificate, **files)
