"""Collect this machine's proxy, CA certificates and AWS profile, to offer them to the hosts."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from urllib.request import getproxies_environment

from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason
from bkctl.remote.topology.protocol import LOOPBACK, Bucket, StorageAccess
from bkctl.storage.cloud.options import configured_ca
from bkctl.storage.spec import StorageSpec

_MAX_CA_BYTES = 16 << 20
_CERTIFICATE = re.compile(r"-----BEGIN ((?:TRUSTED |X509 )?CERTIFICATE)-----[^-]*-----END \1-----")
_PROXY_URL = re.compile(
    r"(?P<start>(?:(?P<scheme>\w+)://)?(?:.*@)?)"
    r"(?P<host>\[[^]]+\]|[^:/]+)(?::(?P<port>\d{1,5}))?/?"
)
_DEFAULT_PORTS = {None: 80, "http": 80, "https": 443}
_SOCKS_PORT = 1080


def storage_access(storages: Sequence[StorageSpec]) -> StorageAccess:
    """Return the settings with which this machine reaches the buckets among `storages`."""
    buckets = [each for each in storages if each.bucket]
    if not buckets:
        return StorageAccess()
    found = getproxies_environment()
    proxies = {name: url for name, url in found.items() if name in ("http", "https", "all")}
    has_s3 = any(each.scheme == "s3" for each in buckets)
    return StorageAccess(
        tuple(Bucket(each.scheme, each.bucket, each.prefix, each.options) for each in buckets),
        {
            each.option("ca") or "": _certificates(path)
            for each in buckets
            if (path := configured_ca(each))
        },
        os.environ.get("AWS_PROFILE", "") if has_s3 else "",
        proxies,
        no_proxy=found.get("no", ""),
    )


def _certificates(path: str) -> str:
    """Return the certificates in a PEM file, without any private key that it also has."""
    try:
        text = read_small(Path(path), _MAX_CA_BYTES).decode("ascii", errors="replace")
    except OSError as e:
        reason = os_error_reason(e)
        raise UsageError(f"cannot read the CA certificates in {path}: {reason}") from None
    return "".join(f"{found[0]}\n" for found in _CERTIFICATE.finditer(text))


def proxy_addresses(access: StorageAccess) -> set[tuple[str, int]]:
    """Return the host and port of each proxy."""
    return set(filter(None, map(_address, access.proxies.values())))


def with_tunnels(access: StorageAccess, ports: Mapping[tuple[str, int], int]) -> StorageAccess:
    """Return the settings for a host whose loopback `ports` are forwarded to the proxies.

    The address of a proxy on this machine's loopback interface is withheld, because another
    program on the host could listen there and receive the password.
    """
    tunneled = {
        name: _PROXY_URL.sub(rf"\g<start>{LOOPBACK}:{ports[address]}", url.strip(), 1)
        for name, url in access.proxies.items()
        if (address := _address(url))
    }
    is_local = any(_is_loopback(host) for host, _ in ports)
    return replace(access, proxies={} if is_local else access.proxies, tunneled=tunneled)


def _address(url: str) -> tuple[str, int] | None:
    if not (parts := _PROXY_URL.fullmatch(url.strip())):
        return None
    port = parts["port"] or _DEFAULT_PORTS.get(parts["scheme"], _SOCKS_PORT)
    return (parts["host"].strip("[]"), int(port)) if int(port) < 1 << 16 else None


def _is_loopback(host: str) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        return "localhost" in host.lower()
    return address.is_loopback or address.is_unspecified
