"""Parse the storage URL options that all cloud backends share.

ca           a file of CA certificates, for a service whose certificate is signed by a private CA
chunk-size   bytes per upload request; default 64MiB for gcs (streamed) and 8MiB for the others
endpoint     the service's URL, if it is not the provider's default
timeout      seconds to wait for the next bytes of a response; default 20
retain…      see retention.py
"""

from __future__ import annotations

import os
from urllib.parse import urlsplit

from bkctl.codec.text.size import parse_size
from bkctl.errors import UsageError
from bkctl.security import system_ca_file
from bkctl.storage.cloud.retention import retention_option
from bkctl.storage.on_host import this_host
from bkctl.storage.spec import StorageSpec

MAX_CHUNK_SIZE = 1 << 30
DEFAULT_TIMEOUT = 20.0
MAX_CONNECT_TIMEOUT = 5.0
CA_VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "AWS_CA_BUNDLE")


def check_options(spec: StorageSpec) -> None:
    """Raise UsageError for invalid option values, before any request is sent."""
    endpoint_option(spec)
    timeouts_option(spec)
    chunk_size_option(spec)
    retention_option(spec)


def chunk_size_option(spec: StorageSpec, multiple: int = 1, default: int = 0) -> int:
    """Return the size in bytes of each chunk of an upload, from the URL option `chunk-size`.

    The size is rounded up to a multiple of `multiple`.
    """
    text = spec.option("chunk-size")
    if text is None:
        return default
    size = parse_size(text)
    if not 0 < size <= MAX_CHUNK_SIZE:
        raise UsageError(
            f"{spec.display}: the storage URL option chunk-size must be between 1 byte and 1GiB"
        )
    return -(-size // multiple) * multiple


def timeouts_option(spec: StorageSpec) -> tuple[float, float]:
    """Return the network timeouts in seconds, based on the storage URL option `timeout`.

    The first value limits the wait for a connection, and the second the wait for more data on an
    open connection.
    """
    text = spec.option("timeout")
    try:
        seconds = DEFAULT_TIMEOUT if text is None else float(text)
    except ValueError:
        seconds = -1
    if not 0 < seconds <= 3600:
        raise UsageError(
            f"{spec.display}: the storage URL option timeout must be a number of seconds up to 3600"
        )
    return min(seconds, MAX_CONNECT_TIMEOUT), seconds


def ca_option(spec: StorageSpec) -> str:
    """Return the path of the CA certificates with which to verify the service's certificate.

    The order of preference is the `ca` option, environment variables such as SSL_CERT_FILE, the
    system's trust store, and certifi. Each client library would otherwise use its own bundle, which
    contains no private CA. A topology's host also trusts what is configured on the coordinator.
    """
    sent = this_host().ca_files.get(spec.option("ca") or "")
    return sent or configured_ca(spec) or system_ca_file()


def configured_ca(spec: StorageSpec) -> str | None:
    """Return the path of the CA certificates that the URL or a variable names, or None."""
    ca_file = spec.option("ca")
    if ca_file is not None and not os.path.isfile(ca_file):
        raise UsageError(
            f"{spec.display}: the file {ca_file} in the option ca does not exist or is not a "
            "regular file; specify the path of a PEM certificate"
        )
    return ca_file or os.environ.get(ca_variable() or "")


def ca_variable() -> str | None:
    """Return the name of the first variable for CA certificates that names a file, or None."""
    return next((name for name in CA_VARIABLES if os.path.isfile(os.environ.get(name, ""))), None)


def default_ca() -> str:
    """Return the path of this machine's CA certificates for a URL without the option `ca`."""
    return os.environ.get(ca_variable() or "") or system_ca_file()


def endpoint_option(spec: StorageSpec) -> str | None:
    """Read the `endpoint` option: an http:// or https:// URL, without a slash at its end."""
    endpoint = spec.option("endpoint")
    if endpoint is None:
        return None
    if spec.scheme == "gcs":
        # br's client needs the API's path in the endpoint, and this one appends it.
        endpoint = endpoint.rstrip("/").removesuffix("/storage/v1")
    try:
        parts = urlsplit(endpoint)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or "@" in parts.netloc:
        raise UsageError(f"{spec.display}: the endpoint must be http://host or https://host")
    return endpoint.rstrip("/")
