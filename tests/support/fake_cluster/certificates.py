"""Generate TLS certificates for a fake cluster and its clients."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from tests.support.fake_cluster.cluster import Certificates


def make_certificates(
    folder: Path, *, is_expired: bool = False, names: Sequence[str] = ()
) -> Certificates:
    """Create a CA, and a certificate for 127.0.0.1 and `names` that servers and clients can use.

    Its common name is `stand-in`. The file stranger.pem certifies the same key under another name.
    """
    folder.mkdir(parents=True, exist_ok=True)
    ca_key, key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    issuer, subject = _name("stand-in CA"), _name("stand-in")
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    ca = _certificate(issuer, issuer, ca_key.public_key()).add_extension(constraints, True)
    hosts = x509.SubjectAlternativeName(
        [x509.IPAddress(ipaddress.ip_address("127.0.0.1")), *map(x509.DNSName, names)]
    )
    days = -1 if is_expired else 1
    cert = _certificate(subject, issuer, key.public_key(), days).add_extension(hosts, False)
    made = Certificates(folder / "ca.pem", folder / "cert.pem", folder / "key.pem")
    pem = serialization.Encoding.PEM
    made.ca.write_bytes(ca.sign(ca_key, hashes.SHA256()).public_bytes(pem))
    made.cert.write_bytes(cert.sign(ca_key, hashes.SHA256()).public_bytes(pem))
    stranger = _certificate(_name("stranger"), issuer, key.public_key())
    (folder / "stranger.pem").write_bytes(stranger.sign(ca_key, hashes.SHA256()).public_bytes(pem))
    made.key.write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return made


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _certificate(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: int = 1
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=2))
        .not_valid_after(now + timedelta(days=days))
    )
