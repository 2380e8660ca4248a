"""Store objects in Azure Blob Storage or an emulator.

Request bodies are sent with their MD5, which the service verifies. It has no checksum for an entire
blob made of blocks, so bkctl stores a CRC-32C in the blob's metadata and verifies complete reads
against it. The client's retries are disabled in favour of retry.py.
"""

from __future__ import annotations

import base64
import hashlib
import math
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from operator import itemgetter
from typing import Any, BinaryIO, Final
from xml.etree.ElementTree import ParseError

import requests
import urllib3
from azure.core import MatchConditions
from azure.core.exceptions import (
    AzureError,
    ClientAuthenticationError,
    DecodeError,
    HttpResponseError,
    ServiceRequestError,
    ServiceResponseError,
)
from azure.storage.blob import (
    BlobPrefix,
    ContainerClient,
    CustomerProvidedEncryptionKey,
    ImmutabilityPolicy,
    StandardBlobTier,
)

from bkctl.codec.crc32c import crc32c
from bkctl.errors import StorageError, UsageError
from bkctl.storage.azure.client import open_container
from bkctl.storage.azure.upload import BlockUpload
from bkctl.storage.base import Storage, already_exists, changed, failure, not_found
from bkctl.storage.cloud.backend import (
    DELETED_TOGETHER,
    CloudStorage,
    ListingPage,
    ObjectMetadata,
    Upload,
    decode_crc32c,
    encode_crc32c,
)
from bkctl.storage.cloud.failures import (
    CHECK_KEY,
    TRANSIENT_STATUSES,
    damaged,
    network_failure,
    reporting_invalid_requests,
    status_failure,
)
from bkctl.storage.cloud.options import check_options
from bkctl.storage.cloud.retention import COMPLIANCE, KEPT, ObjectLock, Retention, parse_lock
from bkctl.storage.retry import RetryStorage
from bkctl.storage.spec import StorageSpec

# Azure metadata names must be identifiers, so they cannot contain dashes.
CRC32C_METADATA = "bkctl_crc32c"

# Archived objects cannot be read, but a backup reads its own objects while it runs.
_TIERS = {tier.value.lower(): tier for tier in StandardBlobTier if tier.value != "Archive"}
_TRANSIENT_CODES = frozenset(
    {"InternalError", "OperationTimedOut", "ServerBusy", "ContainerBeingDeleted"}
)
_DENIED_CODES = ("AuthorizationPermissionMismatch", "BlobArchived", "BlobBeingRehydrated")
_KEY_CODES = re.compile("KeyVault|EncryptionScope|CustomerSpecifiedEncryption")
# The client raises these when a response is missing a required field.
_DAMAGES = (
    ParseError,
    AzureError,
    ValueError,
    LookupError,
    TypeError,
    AttributeError,
    RecursionError,
)
_CREDENTIALS = "check the account's name and key, or the SAS token and how long it is valid"
# The library's default format for listings needs a newer API version than bkctl requests.
_XML: Final = "xml"
_METADATA, _FOLDER = "metadata", "hdi_isfolder"
_CODE_CHECKS = {
    "AuthenticationFailed": _CREDENTIALS,
    "AuthorizationFailure": f"{_CREDENTIALS}; then check the account's firewall",
    "AuthorizationPermissionMismatch": (
        "grant these credentials the role Storage Blob Data Contributor, or use a SAS token that "
        "may read, write, delete and list"
    ),
    "BlobArchived": "the blob is in the Archive tier; rehydrate the blob to the tier Hot or Cool",
    "BlobBeingRehydrated": "wait until the blob has left the Archive tier",
    "BlobImmutableDueToPolicy": KEPT,
    "ContainerNotFound": "check the container's name and the endpoint",
    "InvalidAuthenticationInfo": _CREDENTIALS,
    "LeaseIdMissing": "another client holds a lease on the blob; release or break the lease",
    "SnapshotsPresent": "the blob has snapshots; delete its snapshots first",
}


def open_storage(spec: StorageSpec) -> Storage:
    """Open the Azure container that `spec` names, with retries and rate limiting.

    No request is sent yet. Raises UsageError for an invalid option or missing credentials.
    """
    return RetryStorage(AzureStorage(spec))


class AzureStorage(CloudStorage):
    """Backup storage in an Azure Blob Storage container. It does not retry failed requests."""

    most_deletes = 256

    def __init__(self, spec: StorageSpec) -> None:
        check_options(spec)
        self._tier, self.key_options = _tier_option(spec), _key_options(spec)
        self.encryption_options = _put_options(spec) | self.key_options
        super().__init__(spec)
        self._client = open_container(spec, self._take)
        self._open_tree = partial(open_container, spec, self._take, is_tree=True)
        # For each directory whose listing was interrupted: the last key and the continuation token.
        self._interrupted_listings: dict[str, tuple[str, str]] = {}
        self._listing_includes = [_METADATA]

    def put_options(self, crc: int, *, is_file: bool = True) -> dict[str, Any]:
        """Return the Azure request options for uploading an object whose CRC-32C is `crc`."""
        metadata = {CRC32C_METADATA: encode_crc32c(crc)}
        tier = self._tier if is_file else {}
        return {"metadata": metadata, **self.encryption_options, **tier}

    def head(self, name: str) -> ObjectMetadata | None:
        blob = self._client.get_blob_client(self._key(name))
        with self.reporting(name, "cannot be looked up"):
            try:
                found = blob.get_blob_properties(**self.key_options)
            except HttpResponseError as e:
                if e.status_code == 404:
                    return None
                raise
            if _is_folder(found):
                return None
            crc, modified = _read_crc32c(found.metadata), found.last_modified.timestamp()
            policy = found.immutability_policy
            lock = parse_lock(policy.expiry_time, policy.policy_mode)
            return ObjectMetadata(
                int(found.size), modified, found.etag, crc, kept_until(found), lock
            )

    def _pages(
        self, prefix: str, folder: str, start: str, delimiter: str = ""
    ) -> Iterator[ListingPage]:
        last, token = self._interrupted_listings.pop(folder, ("", ""))
        if not start or start != last or delimiter:
            # The service cannot start a listing at a name, so names before `start` are skipped
            # later.
            last = token = ""
        listed = (
            self._client.walk_blobs(folder, delimiter=delimiter, response_format=_XML)
            if delimiter
            else self._client.list_blobs(
                folder, include=self._listing_includes, response_format=_XML
            )
        )
        pages: Any = listed.by_page(token or None)
        while True:
            with self.reporting(prefix, "cannot be listed"):
                try:
                    items = next(pages, None)
                    page = None if items is None else _to_listing_page(items)
                except AzureError:
                    if last and pages.continuation_token:
                        self._interrupted_listings[folder] = last, pages.continuation_token
                    raise
            if page is None:
                return
            if page.prefixes and not delimiter:
                yield self._sorted(prefix, page, pages)
                return
            for key, _ in page.objects:
                if key <= last:
                    raise damaged(self.url, prefix, "the service returned the listing out of order")
                last = key
            yield page

    def _sorted(self, prefix: str, page: ListingPage, others: Iterator[Any]) -> ListingPage:
        """Read the rest of an Azure blob listing, and return all objects as one sorted page.

        `page` is the page that was already read, and `others` yields the remaining pages. Sorting
        is needed because accounts with a hierarchical namespace list blobs by directory instead of
        in name order.
        """
        objects = list(page.objects)
        with self.reporting(prefix, "cannot be listed"):
            for items in others:
                objects += _to_listing_page(items).objects
        return ListingPage(tuple(sorted(objects, key=itemgetter(0))))

    def _get(self, name: str, stored: ObjectMetadata, offset: int, length: int) -> bytes:
        blob = self._client.get_blob_client(self._key(name))
        with self.reporting(name, "cannot be read"):
            try:
                part: Any = blob.download_blob(
                    offset,
                    length,
                    etag=stored.version,
                    match_condition=MatchConditions.IfNotModified,
                    max_concurrency=1,
                    **self.key_options,
                )
                data: bytes = part.readall()
            except HttpResponseError as e:
                if e.status_code in (404, 412):
                    raise not_found(self.url, name) from None
                raise
        self._check_length(name, data, length, length)
        self._check_crc32c(name, data, stored, "checksum")
        return data

    def _get_end(self, name: str, length: int, size: int) -> tuple[ObjectMetadata, bytes] | None:
        # Azure has no ranges relative to the end. Most objects of unknown size are shorter than
        # `length`.
        offset = max(0, size - length)
        blob = self._client.get_blob_client(self._key(name))
        with self.reporting(name, "cannot be read"):
            try:
                part = blob.download_blob(offset, length, max_concurrency=1, **self.key_options)
                data = part.readall()
            except HttpResponseError as e:
                if e.status_code == 404:
                    raise not_found(self.url, name) from None
                if e.status_code == 416:
                    return None  # it is empty, or shorter
                raise
            found = part.properties
            total = int(str(found.content_range).rpartition("/")[2])
            crc, modified = _read_crc32c(found.metadata), found.last_modified.timestamp()
            stored = ObjectMetadata(total, modified, found.etag, crc)
        self._check_length(name, data, min(length, total - offset), length)
        self._check_crc32c(name, data, stored, "checksum")
        return stored, data if offset + len(data) == total else b""

    def _check_place(self) -> None:
        with self.reporting("", "cannot read the container's immutability settings"):
            if check_container(self.url, self._client, self._retention):
                self._listing_includes = [_METADATA, *LISTED]

    def _retain(self, name: str, lock: ObjectLock, *, changes_mode: bool = False) -> None:
        blob = self._client.get_blob_client(self._key(name))
        with self.reporting(name, "cannot be protected from deletion"):
            blob.set_immutability_policy(immutability_policy(lock.mode, lock.until))

    def _put(
        self,
        name: str,
        data: bytes,
        *,
        exclusive: bool,
        version: str | None = None,
        until: datetime | None = None,
        is_file: bool = False,
    ) -> None:
        blob = self._client.get_blob_client(self._key(name))
        condition: dict[str, Any] = {"overwrite": not exclusive}
        if version is not None:
            condition |= {"etag": version, "match_condition": MatchConditions.IfNotModified}
        if until is not None and self._retention is not None:
            condition["immutability_policy"] = immutability_policy(self._retention.mode, until)
        with self.reporting(name, "cannot be written"):
            try:
                blob.upload_blob(
                    data,
                    length=len(data),
                    validate_content=True,
                    **condition,
                    **self.put_options(crc32c(data), is_file=is_file),
                )
            except HttpResponseError as e:
                if exclusive and _code(e) == "BlobAlreadyExists":
                    raise already_exists(self.url, name) from None
                if version is not None and _is_condition_failure(e):
                    raise changed(self.url, name) from None
                raise

    def _begin_upload(self, name: str, file: BinaryIO, size: int) -> Upload:
        del file, size
        return BlockUpload(self, self._client.get_blob_client(self._key(name)), name)

    def delete(self, name: str) -> None:
        blob = self._client.get_blob_client(self._key(name))
        with self.reporting(name, "cannot be deleted"):
            try:
                blob.delete_blob()
            except HttpResponseError as e:
                if _code(e) != "BlobNotFound":
                    raise

    def _delete_many(self, names: Sequence[str]) -> Sequence[str] | None:
        keys = map(self._key, names)
        with self.reporting(names[0], DELETED_TOGETHER):
            try:
                answers = self._client.delete_blobs(*keys, raise_on_any_failure=False)
            except HttpResponseError as e:
                if e.status_code not in (400, 403, 405, 501):
                    raise
                return None
            responses = zip(names, answers, strict=True)
            return [name for name, answer in responses if answer.status_code not in (202, 404)]

    def _delete_version(self, name: str, version: str) -> None:
        blob = self._client.get_blob_client(self._key(name))
        with self.reporting(name, "cannot be deleted"):
            try:
                blob.delete_blob(etag=version, match_condition=MatchConditions.IfNotModified)
            except HttpResponseError as e:
                if _is_condition_failure(e):
                    raise changed(self.url, name) from None
                raise

    def remove_folder(self, name: str) -> None:
        """Remove empty directories, which exist only in accounts with a hierarchical namespace."""
        folder = self._key(name)
        with self.reporting(name, "cannot be removed"):
            try:
                if _is_folder(self._client.get_blob_client(folder).get_blob_properties()):
                    self._remove_folders(folder)
            except HttpResponseError as e:
                if e.status_code in TRANSIENT_STATUSES:
                    raise

    def _remove_folders(self, folder: str) -> None:
        below = self._client.list_blobs(f"{folder}/", include=[_METADATA], response_format=_XML)
        inner = sorted((blob.name for blob in below if _is_folder(blob)), reverse=True)
        with self._open_tree() as tree:
            # Delete subdirectories before their parents.
            for each in (*inner, folder):
                tree.delete_blob(each, params={"recursive": "false"})

    def _disconnect(self) -> None:
        self._client.close()

    @contextmanager
    def reporting(self, name: str, what: str) -> Iterator[None]:
        """Convert Azure client exceptions that are raised in a `with` block into StorageError.

        The error message includes the object's `name` and the phrase `what`, such as "cannot be
        written".
        """
        try:
            with reporting_invalid_requests(self.url, name, what):
                yield
        except StorageError:
            raise
        except HttpResponseError as e:
            raise self._answer_failure(name, what, e) from e
        except (
            ServiceRequestError,
            ServiceResponseError,
            requests.RequestException,
            urllib3.exceptions.HTTPError,
            OSError,
        ) as e:
            # The client keeps the underlying exception in its own attribute.
            inner = getattr(e, "inner_exception", None) or e
            endpoint = f"//{self._client.primary_hostname}"
            raise network_failure(self.url, name, what, endpoint, inner) from e
        except _DAMAGES as e:
            raise damaged(self.url, name, f"{what} (the response is malformed)") from e

    def _answer_failure(self, name: str, what: str, error: HttpResponseError) -> StorageError:
        status = error.status_code or 0
        if isinstance(error, ClientAuthenticationError) and error.response is None:
            check = "set the option account-key or sas-token, or log in with `az login`"
            return failure(self.url, name, f"{what} (there are no usable credentials)", check)
        if isinstance(error, DecodeError) or status < 300:
            return damaged(self.url, name, f"{what} (the response is malformed)")
        code = _code(error)
        # The message's other lines contain the signed string and a timestamp.
        message = f"{code} {error.message.splitlines()[0]}" if code else ""
        was_damaged = status == 400 and "md5" in message.lower()
        is_key_unusable = bool(_KEY_CODES.search(code))
        return status_failure(
            self.url,
            name,
            what,
            status,
            message,
            transient=was_damaged or code in _TRANSIENT_CODES,
            denied=is_key_unusable or code in _DENIED_CODES,
            check=_CODE_CHECKS.get(code, CHECK_KEY if is_key_unusable else ""),
            retry_after=getattr(error.response, "headers", {}).get("Retry-After"),
        )


def _tier_option(spec: StorageSpec) -> dict[str, Any]:
    tier = spec.option("access-tier")
    if not tier:
        return {}
    if tier.lower() not in _TIERS:
        raise UsageError(
            f"{spec.display}: the storage URL option access-tier must be Hot, Cool or Cold"
        )
    return {"standard_blob_tier": _TIERS[tier.lower()]}


def _key_options(spec: StorageSpec) -> dict[str, Any]:
    """Return the Azure request options that carry the user's encryption key, if there is one.

    The key comes from the storage URL's `encryption-key` or from $AZURE_ENCRYPTION_KEY. Azure needs
    these options for reads as well as writes.
    """
    key = (spec.option("encryption-key") or os.environ.get("AZURE_ENCRYPTION_KEY", "")).encode()
    if not key:
        return {}
    if len(key) > 32:  # Among the first 32 bytes, a line break is part of the key.
        key = key[:32] + key[32:].rstrip(b"\r\n")
    if len(key) != 32:
        raise UsageError(f"{spec.display}: encryption-key must have 32 bytes, not {len(key)}")
    if spec.option("encryption-scope"):
        raise UsageError(f"{spec.display}: specify encryption-key or encryption-scope, not both")
    if (spec.option("endpoint") or "https://").startswith("http://"):
        raise UsageError(f"{spec.display}: encryption-key requires an https:// endpoint")
    digest = base64.b64encode(hashlib.sha256(key).digest()).decode()
    return {"cpk": CustomerProvidedEncryptionKey(base64.b64encode(key).decode(), digest)}


def _put_options(spec: StorageSpec) -> dict[str, Any]:
    scope = spec.option("encryption-scope")
    return {"encryption_scope": scope} if scope else {}


def _to_listing_page(items: Iterable[Any]) -> ListingPage:
    """Convert one page of an Azure blob listing into a ListingPage of objects and directories."""
    objects: list[tuple[str, ObjectMetadata | None]] = []
    prefixes: list[str] = []
    for item in items:
        if not item.name:
            raise ValueError("an entry has no name")
        if isinstance(item, BlobPrefix) or _is_folder(item):
            prefixes.append(item.name)
        elif item.size is None or item.last_modified is None:
            objects.append((item.name, None))
        else:
            modified = item.last_modified.timestamp()
            stored = ObjectMetadata(
                item.size,
                modified,
                "",
                kept_until=kept_until(item),
                is_archived=item.blob_tier == "Archive",
            )
            objects.append((item.name, stored))
    return ListingPage(tuple(objects), tuple(prefixes))


def _is_folder(blob: Any) -> bool:
    """Return whether an Azure blob represents a directory rather than a file.

    `blob` is an entry of a listing or the properties of one blob.
    """
    return (blob.metadata or {}).get(_FOLDER) == "true"


def _read_crc32c(metadata: dict[str, str]) -> int | None:
    encoded = {name.lower(): value for name, value in metadata.items()}.get(CRC32C_METADATA, "")
    if not re.fullmatch(r"[A-Za-z0-9+/]{6}==", encoded):
        return None
    return decode_crc32c(encoded)


def _code(error: HttpResponseError) -> str:
    """Return the error code of an Azure exception as a string, even if it is stored as an enum."""
    code = getattr(error, "error_code", None)
    return str(getattr(code, "value", code) or "")


def _is_condition_failure(error: HttpResponseError) -> bool:
    """Return whether a conditional request failed because the blob changed or was deleted."""
    return error.status_code == 412 or _code(error) == "BlobNotFound"


# Azure has two kinds of immutability:
#
#     per version     each object has its own policy; needs versioning; the option retain uses this
#     per container   no object can be replaced or deleted, so a repository lock cannot work
#
# Source: Azure Storage documentation, "Version-level WORM policies for immutable blob data".

LISTED = ("immutabilitypolicy", "legalhold")
"""The extra details to request when listing a container with version-level immutability."""


def check_container(url: str, client: ContainerClient, retention: Retention | None) -> bool:
    """Return whether an Azure container can protect individual blobs from deletion.

    Azure calls this version-level immutability. Raises StorageError if the container does not
    support it although the storage URL requests a `retention` period.

    Also raises StorageError if an immutability policy or legal hold covers the entire container.
    Other client exceptions propagate.
    """
    try:
        found = client.get_container_properties()
    except HttpResponseError as e:
        if retention is None and e.status_code in (401, 403, 404):
            return False  # only this check needs the permission; later calls report other problems
        if e.status_code != 403 or getattr(e, "error_code", None) == "AuthenticationFailed":
            raise
        what = (
            "permission denied to read the container's immutability settings, which the "
            "option retain needs"
        )
        check = (
            "use an account SAS or the role Storage Blob Data Contributor, or remove the "
            "option retain"
        )
        raise failure(url, "", what, check) from e
    if found.has_immutability_policy or found.has_legal_hold:
        what = (
            "the repository lock cannot be released under the container's own immutability "
            "policy or legal hold"
        )
        check = (
            "remove the policy or hold, and protect backups with the option retain, such as "
            "retain=30d"
        )
        raise failure(url, "", what, check)
    if retention is not None and not found.immutable_storage_with_versioning_enabled:
        what = "the container has no version-level immutability, which the option retain needs"
        raise failure(
            url, "", what, "enable version-level immutability, or remove the option retain"
        )
    return bool(found.immutable_storage_with_versioning_enabled)


def immutability_policy(mode: str, until: datetime) -> ImmutabilityPolicy:
    """Build the Azure immutability policy that protects a blob from deletion until `until`."""
    policy_mode = "locked" if mode == COMPLIANCE else "unlocked"
    return ImmutabilityPolicy(expiry_time=until, policy_mode=policy_mode)


def kept_until(found: Any) -> float:
    """Return the Unix time until which Azure protects a blob from deletion.

    The result is infinity for a legal hold, and 0 if the blob is not protected.
    """
    if found.has_legal_hold:
        return math.inf
    until = found.immutability_policy.expiry_time
    return 0.0 if until is None else float(until.timestamp())
