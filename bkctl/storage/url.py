"""Parse storage URLs, mask their secrets for display, and open them.

    /path, path                    a local directory, taken literally
    local:///path  file:///path    the same; %XX escapes are decoded
    gcs://bucket/prefix?option=…   Google Cloud Storage (also gs://)
    s3://bucket/prefix?option=…    S3 and compatible services
    azblob://container/prefix?…    Azure Blob Storage (also azure://)
    noop://                        discards all writes

Options are query parameters with br's names, in which `_` and `-` are equivalent.
"""

from __future__ import annotations

import importlib
import os
import re
from collections.abc import Callable
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlsplit

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import StorageError, UsageError, missing_library
from bkctl.storage.base import Storage, check_name
from bkctl.storage.local import LocalStorage
from bkctl.storage.metrics import Metrics, MetricsStorage
from bkctl.storage.noop import NoopStorage
from bkctl.storage.overlay import OverlayStorage
from bkctl.storage.retry import RetryStorage

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.limit import RateLimit, TokenBucket

MASK = "***"
RELAY = "relay"
"""The scheme of a directory that a worker reaches through `bkctl.storage.relay`; no URL has it."""

_ALIASES = {"file": "local", "gs": "gcs", "azure": "azblob", "ks3": "s3"}
_FOR_ALL_CLOUDS = frozenset({"ca", "chunk-size", "endpoint", "retain", "retain-mode", "timeout"})
_OPTIONS: dict[str, frozenset[str]] = {
    "local": frozenset(),
    "noop": frozenset(),
    "azblob": _FOR_ALL_CLOUDS
    | {
        "access-tier",
        "account-key",
        "account-name",
        "encryption-key",
        "encryption-scope",
        "sas-token",
    },
    "gcs": _FOR_ALL_CLOUDS | {"credentials-file", "predefined-acl", "storage-class"},
    "s3": _FOR_ALL_CLOUDS
    | {
        "access-key",
        "acl",
        "external-id",
        "force-path-style",
        "profile",
        "provider",
        "region",
        "role-arn",
        "secret-access-key",
        "session-token",
        "sse",
        "sse-kms-key-id",
        "storage-class",
        "use-accelerate-endpoint",
    },
}
_KNOWN = "a path, local://, gcs:// (gs://), s3://, azblob:// (azure://) and noop://"
_SECRET = re.compile(r"credential|key|secret|token|password|passphrase|auth", re.I)
_ARCHIVES = frozenset({"GLACIER", "DEEP_ARCHIVE"})
"""The S3 storage classes whose objects must be restored before they can be read."""

_NEAR = 0.75
"""The similarity above which an unknown option is treated as a typo for a known one."""

_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{1,221}")

# Cloud client libraries are slow to import, so each backend is imported on first use. Each provides
# `open_storage(spec: StorageSpec) -> Storage`.
_BACKENDS = {
    "gcs": "bkctl.storage.gcs.backend",
    "s3": "bkctl.storage.s3.backend",
    "azblob": "bkctl.storage.azure.backend",
}
_LIBRARIES = {
    "gcs": ("google-cloud-storage>=3.0",),
    "s3": ("botocore>=1.40",),
    "azblob": ("azure-storage-blob>=12.24", "azure-identity>=1.19"),
}


class StorageSpec(Struct, frozen=True):
    """A parsed storage URL, which can be pickled and sent to worker processes.

      path         the absolute directory of a local storage
      bucket       the bucket of a cloud storage
      prefix       the directory within the bucket, without leading or trailing slashes
      options      the URL's options as sorted (name, value) pairs, with br's names
      passed_over  the names of unknown options, which are ignored as in br
      rate_limit   the limit on bytes written per second, if any
      meta_cipher  the key for backup metadata that br encrypted; even listing such backups needs it
      overlay      a local directory that readers see as one more directory of the storage

    `rate_limit`, `meta_cipher` and `overlay` do not come from the URL; the caller sets them with
    msgspec.structs.replace. str() and repr() mask secret values.
    """

    scheme: str
    path: str = ""
    bucket: str = ""
    prefix: str = ""
    options: tuple[tuple[str, str], ...] = ()
    rate_limit: RateLimit | None = None
    passed_over: tuple[str, ...] = ()
    meta_cipher: Cipher | None = None
    overlay: str = ""

    @property
    def display(self) -> str:
        """The URL with every secret masked, for messages, logs and reports."""
        if self.scheme == "noop":
            return "noop://"
        if self.scheme in ("local", RELAY):
            return f"local://{self.path}"
        place = f"{self.scheme}://{self.bucket}" + (f"/{self.prefix}" if self.prefix else "")
        query = "&".join(
            f"{name}={_mask_option_value(name, value)}" for name, value in self.options
        )
        return f"{place}?{query}" if query else place

    @property
    def is_archive(self) -> bool:
        """Whether files go to an archive storage class, which cannot be read immediately."""
        return (self.option("storage-class") or "").upper() in _ARCHIVES

    def option(self, name: str) -> str | None:
        """Return the value of a URL option, or None if it is not set."""
        return dict(self.options).get(name)

    def __str__(self) -> str:
        return self.display

    def __repr__(self) -> str:
        return f"StorageSpec({self.display!r})"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        # msgspec's default would expose every field to rich, including secrets.
        return [("url", self.display)]


def parse_storage(url: str) -> StorageSpec:
    """Parse a storage URL or path without accessing it. Raises UsageError, with secrets masked."""
    if not url:
        raise UsageError(
            "the storage URL is empty; specify a path or a URL such as local:///backups"
        )
    if not url.isprintable():
        raise _refusal(url, "contains unprintable characters")
    if "://" not in url:
        if re.match(r"(local|file|gcs|gs|s3|ks3|azblob|azure|noop):", url, re.I):
            raise _refusal(
                url,
                (
                    "is missing the two slashes after its scheme; if it is a local path, start "
                    "it with ./"
                ),
            )
        return StorageSpec("local", path=os.path.abspath(url))
    try:
        parts = urlsplit(url)
        location = unquote(parts.path, errors="strict")
        # S3 secrets contain plus signs, which br users write unescaped.
        query = parts.query.replace("+", "%2B")
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict")
    except ValueError:
        # The exception's own text may quote any part of the URL.
        raise _refusal(url, "is not a valid URL; write special characters as %XX") from None
    scheme = _ALIASES.get(parts.scheme, parts.scheme)
    if scheme not in _OPTIONS:
        raise _refusal(url, f"has an unknown scheme; the supported forms are {_KNOWN}")
    if "@" in parts.netloc:
        raise _refusal(
            url,
            (
                "contains a user or password, which would be ignored; pass credentials as URL "
                "options"
            ),
        )
    if parts.fragment or url.endswith("#"):
        raise _refusal(url, "contains a '#'; write it as %23")
    if not location.isprintable():
        raise _refusal(url, "contains unprintable characters")
    options, others = _options(url, scheme, pairs)
    if scheme == "local":
        return StorageSpec("local", _local_path(url, parts, location), passed_over=others)
    if scheme == "noop":
        return StorageSpec("noop", passed_over=others)
    if parts.scheme == "ks3" and "provider" not in dict(options):
        options = tuple(sorted((*options, ("provider", "ks3"))))
    spec = _cloud(url, scheme, parts.netloc, location, options)
    return replace(spec, passed_over=others)


def open_storage(spec: StorageSpec, metrics: Metrics | None = None) -> Storage:
    """Open the storage for a parsed URL; a local root directory need not exist yet.

    Cloud storages retry transient errors and obey the write rate limit in `spec`. If `metrics` is
    passed, all storage calls are counted in it.

    Raises UsageError if the cloud service's client libraries are not installed, and StorageError if
    the client cannot be created.
    """
    storage = _open(spec)
    if metrics is not None:
        if isinstance(storage, RetryStorage):
            storage.on_retry = metrics.count_retry
        storage = MetricsStorage(storage, metrics)
    if spec.overlay:
        storage = OverlayStorage(storage, Path(spec.overlay))
    storage.meta_cipher = spec.meta_cipher
    return storage


class OpenedStorage:
    """A cache that keeps the most recently requested storage open."""

    def __init__(self) -> None:
        self._spec: StorageSpec | None = None
        self._storage: Storage | None = None

    def get(self, spec: StorageSpec) -> Storage:
        """Return an open Storage for the parsed storage URL `spec`.

        The Storage from the previous call is reused if `spec` is unchanged, and is closed
        otherwise.
        """
        if self._storage is None or self._spec != spec:
            if self._storage is not None:
                self._storage.close()
            self._storage = open_storage(spec)
            self._spec = spec
        return self._storage


def load_backend(spec: StorageSpec) -> None:
    """Import the module for the storage type in `spec`, such as S3, before workers are forked.

    The worker processes then need not each import it. Import errors are ignored here; they are
    reported when the storage is opened.
    """
    if spec.scheme in _BACKENDS:
        _is_available(spec.scheme)


def writer_bucket(spec: StorageSpec) -> TokenBucket | None:
    """Return the rate limiter for writing backup files to local storage, or None if none is needed.

    For local storage, saving a file is only a rename, so the limit must apply while the file is
    written. Cloud storages apply the limit themselves during the upload.
    """
    if spec.rate_limit is None or spec.scheme in _BACKENDS:
        return None
    from bkctl.storage.limit import TokenBucket

    return TokenBucket(spec.rate_limit)


def _open(spec: StorageSpec) -> Storage:
    if spec.scheme == "local":
        return LocalStorage(Path(spec.path))
    if spec.scheme == "noop":
        return NoopStorage()
    if spec.scheme == RELAY:
        relay = importlib.import_module("bkctl.storage.relay")  # it imports this module
        return cast(Storage, relay.RelayStorage(spec))
    try:
        module = importlib.import_module(_BACKENDS[spec.scheme])
        opener = cast(Callable[[StorageSpec], Storage], module.open_storage)
    except (KeyError, ImportError, AttributeError):
        raise missing_library(f"storage {spec.display}", *_LIBRARIES[spec.scheme]) from None
    return opener(spec)


def _options(
    url: str, scheme: str, pairs: list[tuple[str, str]]
) -> tuple[tuple[tuple[str, str], ...], tuple[str, ...]]:
    """Parse a storage URL's options, and separate the known options from the unknown ones.

    Returns the known options as sorted (name, value) pairs, and the names of the unknown options.
    """
    options: dict[str, str] = {}
    others: list[str] = []
    for written, value in pairs:
        name = written.lower().replace("_", "-")
        if name not in _OPTIONS[scheme]:
            if any(name in known for known in _OPTIONS.values()):
                raise _refusal(url, f"has the option {name}, which {scheme}:// does not support")
            if near := get_close_matches(name, _OPTIONS[scheme], 1, _NEAR):
                raise _refusal(url, f"has an unknown option; did you mean {near[0]}?")
            # Text that does not look like an option name may be the rest of a secret.
            is_name = re.fullmatch(r"[\w-]{1,40}", written, re.ASCII)
            others.append(written if is_name else MASK)
            continue
        if name in options:
            raise _refusal(url, f"sets the option {name} twice")
        if not value.isprintable():
            raise _refusal(url, f"has unprintable characters in the option {name}")
        options[name] = value
    return tuple(sorted(options.items())), tuple(others)


def _local_path(url: str, parts: SplitResult, location: str) -> str:
    if parts.netloc not in ("", "localhost"):
        raise _refusal(url, "names a host; a local path has three slashes, local:///path")
    if not location.startswith("/"):
        raise _refusal(url, "does not name a directory; write local:///path")
    return os.path.abspath(location)


def _cloud(
    url: str, scheme: str, bucket: str, location: str, options: tuple[tuple[str, str], ...]
) -> StorageSpec:
    if not _BUCKET.fullmatch(bucket):
        raise _refusal(url, f"does not name a valid bucket; write {scheme}://bucket/prefix")
    prefix = location.strip("/")
    if prefix:
        try:
            check_name(prefix)
        except StorageError as e:
            raise _refusal(url, f"has a prefix that cannot be used ({e})") from None
    return StorageSpec(scheme, bucket=bucket, prefix=prefix, options=options)


def _refusal(url: str, what_is_wrong: str) -> UsageError:
    # A malformed URL may have a secret anywhere, so omit the query and mask possible userinfo.
    masked_url = re.split(r"[?#]", _mask_userinfo(url), maxsplit=1)[0]
    return UsageError(f"storage URL {masked_url!a} {what_is_wrong}")


def _mask_userinfo(url: str) -> str:
    # Greedy, as a password may hold any of the characters that end one in a well-formed URL.
    return re.sub(r"(:/*).*@", rf"\1{MASK}@", url, count=1, flags=re.DOTALL)


def _mask_option_value(name: str, value: str) -> str:
    if _SECRET.search(name):
        return MASK
    # An endpoint's query may hold a signature.
    masked = re.sub(r"\?.+", f"?{MASK}", _mask_userinfo(value), flags=re.DOTALL)
    return quote(masked, safe="/:,.@*?")


def _is_available(scheme: str) -> bool:
    try:
        return hasattr(importlib.import_module(_BACKENDS[scheme]), "open_storage")
    except ImportError:
        return False
