"""Parse storage URLs, and open them.

    /path, path                    a local directory, taken literally
    local:///path  file:///path    the same; %XX escapes are decoded
    gcs://bucket/prefix?option=…   Google Cloud Storage (also gs://)
    s3://bucket/prefix?option=…    S3 and compatible services
    azblob://container/prefix?…    Azure Blob Storage (also azure://)
    noop://                        discards all writes

Options are query parameters with br's names, in which `_` and `-` are equivalent.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable
from contextlib import suppress
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from msgspec.structs import replace

from bkctl.errors import StorageError, UsageError, missing_library
from bkctl.storage.base import RandomReader, Storage, check_name
from bkctl.storage.br_repository import SNAPSHOTS, BrRepositoryView, split_snapshot_path
from bkctl.storage.local import LocalStorage
from bkctl.storage.metrics import Metrics, MetricsStorage
from bkctl.storage.noop import NoopStorage
from bkctl.storage.overlay import OverlayStorage
from bkctl.storage.retry import RetryStorage
from bkctl.storage.spec import MASK, mask_userinfo
from bkctl.storage.spec import RELAY as RELAY
from bkctl.storage.spec import StorageSpec as StorageSpec

if TYPE_CHECKING:
    from bkctl.storage.limit import TokenBucket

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
_NOT_IN_BR = _FOR_ALL_CLOUDS - {"endpoint"}
_PROTECTIONS = ("retain", "sse", "encryption-")
"""The prefixes of the options that are unsafe to ignore on a storage that does not support them."""

_KNOWN = "a path, local://, gcs:// (gs://), s3://, azblob:// (azure://) and noop://"
_NEAR = 0.75
"""The similarity above which an unknown option is treated as a typo for a known one."""

_OPTION_NAMES = "|".join(sorted(frozenset[str]().union(*_OPTIONS.values()))).replace("-", "[-_]")
_MISPLACED_OPTION = re.compile(
    rf"(?i)(?:[&;](?:{_OPTION_NAMES})|(?:access|account|encryption)[-_]?key"
    r"|(?:session|sas)[-_]token)="
)
"""An option before the `?`. A directory such as `/region=eu` is none, unless it names a secret."""

_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{1,221}")

_LIBRARIES = {
    "gcs": ("google-cloud-storage>=3.18",),
    "s3": ("botocore>=1.45",),
    "azblob": ("azure-storage-blob>=12.31", "azure-identity>=1.27"),
}
"""The client libraries of each cloud storage."""


def parse_storage(url: str) -> StorageSpec:
    """Parse a storage URL or path without accessing it. Raises UsageError, with secrets masked."""
    if not url:
        raise UsageError(
            "the storage URL is empty; specify a path or a URL such as local:///backups"
        )
    if "://" in url:  # A secret that was read from a file often ends in a line break.
        url = re.sub(r"[\r\n]{1,4}(?=&|\Z)", "", url)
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
    _check_location(url, parts)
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
    place = spec.path or spec.prefix
    if f"/{place}".endswith(f"/{SNAPSHOTS}"):
        raise UsageError(
            f"{spec.display} is inside a repository of br's layout; specify its root, "
            f"{split_url(split_url(spec)[0])[0].display}"
        )
    root, only = split_url(spec) if split_snapshot_path(place) else (spec, "")
    storage = open_backend(root)
    if metrics is not None:
        if isinstance(storage, RetryStorage):
            storage.on_retry = metrics.count_retry
        storage = MetricsStorage(storage, metrics)
    storage = BrRepositoryView(storage, only, only and spec.display)
    if spec.overlay:
        folder, make = Path(spec.overlay), partial(_make_overlay_file, spec)
        holder = open_backend(spec.overlay_holder or StorageSpec("local", str(folder.parent)))
        storage = OverlayStorage(storage, holder, folder.name, spec.overlay_cipher, make)
    storage.meta_cipher, storage.salvages_reports = spec.meta_cipher, spec.salvages_reports
    return storage


def _make_overlay_file(spec: StorageSpec, holder: Storage, name: str) -> RandomReader | None:
    if spec.overlay_maker is None or spec.overlay_source is None:
        return None
    work_dir = None if spec.overlay_holder else Path(spec.overlay).parent
    return spec.overlay_maker(holder, spec.overlay_source, name, work_dir)


def split_url(spec: StorageSpec) -> tuple[StorageSpec, str]:
    """Return the repository that has a storage's directory, and the directory's name in it."""
    place = (spec.path or spec.prefix).rstrip("/")
    parent, name = split_snapshot_path(place) or posixpath.split(place)
    return replace(spec, path=parent) if spec.path else replace(spec, prefix=parent), name


class OpenedStorage:
    """A cache that keeps the most recently requested storage open; `metrics` counts its calls."""

    def __init__(self, metrics: Metrics | None = None) -> None:
        self._metrics = metrics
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
            self._storage = open_storage(spec, self._metrics)
            self._spec = spec
        return self._storage


def load_backend(spec: StorageSpec) -> None:
    """Import the module for the storage type in `spec`, such as S3, before workers are forked.

    The worker processes then need not each import it. Import errors are ignored here; they are
    reported when the storage is opened.
    """
    if spec.scheme in _LIBRARIES:
        with suppress(ImportError):
            _cloud_opener(spec.scheme)


def writer_bucket(spec: StorageSpec) -> TokenBucket | None:
    """Return the rate limiter for writing backup files to local storage, or None if none is needed.

    For local storage, saving a file is only a rename, so the limit must apply while the file is
    written. Cloud storages apply the limit themselves during the upload.
    """
    if spec.rate_limit is None or spec.scheme in _LIBRARIES:
        return None
    from bkctl.storage.limit import TokenBucket

    return TokenBucket(spec.rate_limit)


def open_backend(spec: StorageSpec) -> Storage:
    """Open a storage as it is, without metrics, overlays, keys or the view of br's layout."""
    if spec.scheme == "local":
        return LocalStorage(Path(spec.path))
    if spec.scheme == "noop":
        return NoopStorage()
    if spec.scheme == RELAY:
        from bkctl.storage.relay import RelayStorage

        return RelayStorage(spec)
    try:
        opener = _cloud_opener(spec.scheme)
    except (ImportError, AttributeError):
        raise missing_library(f"storage {spec.display}", *_LIBRARIES[spec.scheme]) from None
    return opener(spec)


def _cloud_opener(scheme: str) -> Callable[[StorageSpec], Storage]:
    """Import a cloud backend on first use, because its client libraries are slow to import."""
    if scheme == "gcs":
        from bkctl.storage.gcs.backend import open_storage as opener
    elif scheme == "s3":
        from bkctl.storage.s3.backend import open_storage as opener
    else:
        from bkctl.storage.azure.backend import open_storage as opener
    return opener


def _options(
    url: str, scheme: str, pairs: list[tuple[str, str]]
) -> tuple[tuple[tuple[str, str], ...], tuple[str, ...]]:
    """Parse a storage URL's options, and separate the known options from the unknown ones.

    Returns the known options as sorted (name, value) pairs, and the names of the unknown options.
    """
    options: dict[str, str] = {}
    others: list[str] = []
    for written, text in pairs:
        name, value = written.lower().replace("_", "-"), text.rstrip("\r\n")
        if name not in _OPTIONS[scheme]:
            is_known = any(name in known for known in _OPTIONS.values())
            if is_known and (name.startswith(_PROTECTIONS) or scheme not in _LIBRARIES):
                raise _refusal(url, f"has the option {name}, which {scheme}:// does not support")
            if not is_known and (near := get_close_matches(name, _OPTIONS[scheme], 1, _NEAR)):
                raise _refusal(url, f"has an unknown option; did you mean {near[0]}?")
            # Text that does not look like an option name may be the rest of a secret.
            is_name = re.fullmatch(r"[\w-]{1,40}", written, re.ASCII)
            others.append(written if is_name else MASK)
            continue
        if not value and name not in _NOT_IN_BR:
            continue
        if options.get(name, value) != value:
            raise _refusal(url, f"sets the option {name} twice")
        if not value.isprintable():
            raise _refusal(url, f"has unprintable characters in the option {name}")
        options[name] = value
    return tuple(sorted(options.items())), tuple(others)


def _check_location(url: str, parts: SplitResult) -> None:
    """Raise UsageError if options or credentials are written as part of the location."""
    if _MISPLACED_OPTION.search(parts.netloc + parts.path):
        raise _refusal(
            url,
            (
                "is followed by an option without a '?'; write '?' before the first option, or "
                "%3D for a '=' that is part of the path"
            ),
        )
    if "@" in parts.netloc:
        raise _refusal(
            url,
            (
                "contains a user or password, which would be ignored; pass credentials as URL "
                "options"
            ),
        )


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
    if scheme != "s3":  # br keeps repeated slashes only there
        prefix = re.sub("/+", "/", prefix)
    if prefix:
        try:
            check_name(prefix)
        except StorageError as e:
            raise _refusal(url, f"has a prefix that cannot be used ({e})") from None
    return StorageSpec(scheme, bucket=bucket, prefix=prefix, options=options)


def _refusal(url: str, what_is_wrong: str) -> UsageError:
    # A malformed URL may have a secret anywhere, so omit the query and mask possible userinfo.
    masked_url = re.split(r"[?#&]", mask_userinfo(url), maxsplit=1)[0]
    masked_url = _MISPLACED_OPTION.split(masked_url, maxsplit=1)[0]
    return UsageError(f"storage URL {masked_url!a} {what_is_wrong}")
