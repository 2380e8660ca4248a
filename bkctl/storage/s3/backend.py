"""Store objects in Amazon S3 or a compatible service.

Request bodies are sent with their CRC-32C, which the service verifies and returns. If it does not
return one, the MD5 in its ETag is checked instead. The service has no checksum for an entire
multipart object, so bkctl stores its own in the object's metadata and verifies complete reads
against it. The client's retries are disabled in favour of retry.py.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from io import BytesIO
from threading import Lock
from typing import TYPE_CHECKING, Any, BinaryIO, Literal

from botocore.exceptions import ClientError

from bkctl.storage.base import (
    TEMPORARY_PREFIX,
    ChangedError,
    DeniedError,
    Storage,
    TransientError,
    already_exists,
    changed,
    failure,
    not_found,
)
from bkctl.storage.cloud.backend import (
    DELETED_TOGETHER,
    CloudStorage,
    ListingPage,
    ObjectMetadata,
    Upload,
    encode_crc32c,
)
from bkctl.storage.cloud.claims import exclusive_claim
from bkctl.storage.cloud.failures import damaged
from bkctl.storage.cloud.retention import COMPLIANCE, ObjectLock, parse_lock
from bkctl.storage.limit import ThrottledBody
from bkctl.storage.retry import RetryStorage
from bkctl.storage.s3.checksums import (
    CRC32C_METADATA,
    SentChecksums,
    download_matches_checksum,
    encoded_crc32c,
    has_md5,
    object_crc32c,
    parse_get_response,
    upload_matches_checksum,
)
from bkctl.storage.s3.client import is_amazon, open_client
from bkctl.storage.s3.failures import (
    UNSUPPORTED_STATUSES,
    ExpiredTokenError,
    MissingCredentialsError,
    http_status,
    is_not_implemented,
    reporting,
)
from bkctl.storage.s3.object_lock import check_bucket, kept_until
from bkctl.storage.s3.upload import MIN_PART_SIZE, MultipartUpload
from bkctl.storage.spec import ARCHIVE_CLASSES, StorageSpec

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client

_THROTTLED_FROM = 4096
_RENEWED_SECONDS = 60.0
_DAY = 86400.0
# The probe is beside the repository locks, which all writers may delete.
_PROBE_PREFIX = f".bkctl-locks/{TEMPORARY_PREFIX}condition-"
_PUT_OPTIONS = {
    "acl": "ACL",
    "sse": "ServerSideEncryption",
    "sse-kms-key-id": "SSEKMSKeyId",
}


def open_storage(spec: StorageSpec) -> Storage:
    """Open a bucket with retries and the rate limit of `spec`, without accessing any object.

    Raises UsageError for an invalid option, and StorageError if the profile does not exist.
    """
    return RetryStorage(open_bucket(spec))


def open_bucket(spec: StorageSpec) -> S3Storage:
    """Open the S3 bucket that `spec` names; failed requests are not retried."""
    return S3Storage(spec)


class _Throttle:
    """A botocore hook that applies the rate limit to a request's body after it is signed."""

    def __init__(self, take: Callable[[int], None]) -> None:
        self._take = take

    def __call__(self, request: Any, **_: object) -> None:
        body = request.body
        # The client wraps a bytes body in a BytesIO.
        data = body.getbuffer() if isinstance(body, BytesIO) else body
        if isinstance(data, (bytes, bytearray, memoryview)) and len(data) >= _THROTTLED_FROM:
            request.body = ThrottledBody(data, self._take)


class _NoConditionsError(Exception):
    """The S3 service rejects headers such as `If-None-Match` that make a write conditional."""


class _NoListV2Error(Exception):
    """The S3 service rejects ListObjectsV2, or answers it in the form of ListObjects."""


class S3Storage(CloudStorage):
    """Storage in an S3 bucket, without retries."""

    most_deletes = 1000
    chunk_multiple = MIN_PART_SIZE

    def __init__(self, spec: StorageSpec) -> None:
        super().__init__(spec)
        self._spec, self._renewing, self._renewed_at = spec, Lock(), -math.inf
        self._client: S3Client | None = None
        with suppress(TransientError):
            self._client = self._connected()  # on failure, the first call connects with retries
        self._bucket, self.sums = spec.bucket, SentChecksums()
        # `_check_place` determines whether the service really supports conditional writes.
        self._has_conditions = True
        self._must_create = self._lacks_list_v2 = False
        self._put_options: dict[str, Any] = {
            parameter: value
            for option, parameter in _PUT_OPTIONS.items()
            if (value := spec.option(option)) is not None
        }
        self._file_options = dict(self._put_options)
        if storage_class := spec.option("storage-class"):
            self._file_options["StorageClass"] = storage_class

    @property
    def client(self) -> S3Client:
        """The current S3 client. Raises TransientError if credentials cannot be obtained."""
        client = self._client  # Another thread can discard it.
        if client is None:
            client = self._client = self._connected()
        return client

    def _connected(self) -> S3Client:
        client = open_client(self._spec)
        if self._take is not None:
            client.meta.events.register("before-send.s3", _Throttle(self._take))
        return client

    def head(self, name: str) -> ObjectMetadata | None:
        key = self._key(name)
        with self.reporting(name, "cannot be looked up"):
            try:
                found = self.client.head_object(
                    Bucket=self._bucket, Key=key, ChecksumMode="ENABLED"
                )
            except ClientError as e:
                if http_status(e) == 404:
                    return None
                self._raise_detailed_error(key, e)
                raise
            return ObjectMetadata(
                size=found["ContentLength"],
                modified=found["LastModified"].timestamp(),
                version=found["ETag"],
                crc32c=object_crc32c(found),
                kept_until=kept_until(found),
                lock=parse_lock(
                    found.get("ObjectLockRetainUntilDate"), found.get("ObjectLockMode")
                ),
            )

    def _raise_detailed_error(self, key: str, error: ClientError) -> None:
        """If S3 refused a HEAD request, send a GET for the same key to raise a more detailed error.

        A HEAD response has no body, so it does not say why the request was refused.
        """
        if http_status(error) in (400, 401, 403):
            self.client.get_object(Bucket=self._bucket, Key=key, Range="bytes=0-0")["Body"].close()

    def _pages(
        self, prefix: str, folder: str, start: str, delimiter: str = ""
    ) -> Iterator[ListingPage]:
        scope = {"Bucket": self._bucket, "Prefix": folder}
        if delimiter:
            scope["Delimiter"] = delimiter
        if not self._lacks_list_v2:
            with suppress(_NoListV2Error):
                yield from self._follow(prefix, partial(self._page_v2, scope, start))
                return
        yield from self._follow(prefix, partial(self._page_v1, scope, start))

    def _follow(
        self, prefix: str, fetch: Callable[[str], tuple[ListingPage, str]]
    ) -> Iterator[ListingPage]:
        """Yield all pages. `fetch` returns the page at a token, and the next token or ""."""
        token = ""
        while True:
            with self.reporting(prefix, "cannot be listed"):
                page, following = fetch(token)
            if following and following == token:
                what = "cannot be listed (the service repeats a page)"
                check = "use an endpoint that supports paging in ListObjectsV2 or ListObjects"
                raise failure(self.url, prefix, what, check)
            yield page
            if not (token := following):
                return

    def _page_v2(self, scope: dict[str, Any], start: str, token: str) -> tuple[ListingPage, str]:
        """Fetch a page with ListObjectsV2. Only the first page can raise _NoListV2Error."""
        position = {"StartAfter": start, "ContinuationToken": token}
        arguments: dict[str, Any] = scope | {
            name: value for name, value in position.items() if value
        }
        try:
            found = self.client.list_objects_v2(**arguments)
        except ClientError as e:
            if token or http_status(e) not in UNSUPPORTED_STATUSES:
                raise
            raise _NoListV2Error from None
        page, is_truncated = _listing_page(found), found.get("IsTruncated")
        if is_truncated is False:
            return page, ""
        if following := found.get("NextContinuationToken"):
            return page, following
        # A service that ignores `list-type` answers as to ListObjects, which has no KeyCount.
        if not token and (is_truncated or ("Name" in found and "KeyCount" not in found)):
            raise _NoListV2Error
        if is_truncated or "Name" not in found:
            raise ValueError("the listing is incomplete")
        return page, ""

    def _page_v1(self, scope: dict[str, Any], start: str, marker: str) -> tuple[ListingPage, str]:
        """Fetch a page with ListObjects, which names the next marker only with a delimiter."""
        arguments: dict[str, Any] = scope | ({"Marker": marker or start} if marker or start else {})
        found = self.client.list_objects(**arguments)
        page, is_truncated = _listing_page(found), found.get("IsTruncated")
        following = "" if is_truncated is False else found.get("NextMarker", "")
        if is_truncated and not following:
            following = max((*page.prefixes, *(key for key, _ in page.objects)), default="")
        if not following and is_truncated is not False and (is_truncated or "Name" not in found):
            raise ValueError("the listing is incomplete")
        self._lacks_list_v2 = True
        return page, following

    def _get(self, name: str, stored: ObjectMetadata, offset: int, length: int) -> bytes:
        part = f"bytes={offset}-{offset + length - 1}"
        found, data = self._fetch(name, Range=part, IfMatch=stored.version)
        self._check_length(name, data, length, length)
        if length == stored.size and not download_matches_checksum(data, stored, found):
            raise damaged(self.url, name, "was corrupted during download (checksum mismatch)")
        return data

    def _get_end(self, name: str, length: int, size: int) -> tuple[ObjectMetadata, bytes] | None:
        del size  # the service supports ranges relative to the end
        found, data = self._fetch(name, Range=f"bytes=-{length}")
        with self.reporting(name, "cannot be read"):
            stored = parse_get_response(found)
        if stored is None or len(data) != min(length, stored.size):
            return None
        if len(data) < stored.size:
            return stored, data
        if stored.crc32c is None and not has_md5(found):
            return None  # a HEAD request may return a checksum
        if not download_matches_checksum(data, stored, found):
            raise damaged(self.url, name, "was corrupted during download (checksum mismatch)")
        return stored, data

    def _fetch(self, name: str, **which: str) -> tuple[Mapping[str, Any], bytes]:
        """Download part of an S3 object, and return the GetObject response and the bytes.

        `which` holds extra GetObject arguments, such as `Range`. Returns `({}, b"")` if the
        requested byte range is outside the object.
        """
        key = self._key(name)
        with self.reporting(name, "cannot be read"):
            try:
                found: Any = self.client.get_object(Bucket=self._bucket, Key=key, **which)  # type: ignore[arg-type]
            except ClientError as e:
                if http_status(e) in (404, 412):
                    raise not_found(self.url, name) from None
                if http_status(e) == 416:
                    return {}, b""
                raise
            with found["Body"] as body:
                return found, body.read()

    def _check_place(self) -> None:
        # A default retention rule does not block the repository lock: such a bucket is versioned,
        # and replacing or deleting an object only hides the retained version.
        if self._retention is not None:
            check_bucket(self.url, self.client, self._bucket, self._retention.mode)
        if not is_amazon(self.client.meta.endpoint_url):
            self._has_conditions = self._supports_conditional_writes()

    def _supports_conditional_writes(self) -> bool:
        """Test whether the service honours `If-None-Match: *` on writes.

        Some services reject the header, and some ignore it and overwrite the object.
        """
        key = f"{self._root}{_PROBE_PREFIX}{secrets.token_hex(8)}"
        place: dict[str, Any] = {"Bucket": self._bucket, "Key": key}
        with self.reporting("", "cannot be written to"):
            try:
                for _ in range(2):
                    self.sums.send(
                        b"", self.client.put_object, **place, **self._put_options, IfNoneMatch="*"
                    )
            except ClientError as e:
                if http_status(e) != 412 and not is_not_implemented(e):
                    raise
                return http_status(e) == 412
            finally:
                with suppress(DeniedError):  # The lock's release reports that right as missing.
                    self.remove_mark(key.removeprefix(self._root))
        return False

    def _retain(self, name: str, lock: ObjectLock, *, changes_mode: bool = False) -> None:
        bypass: dict[str, Any] = {"BypassGovernanceRetention": True} if changes_mode else {}
        key = self._key(name)
        with self.reporting(name, "cannot be protected from deletion"):
            self.client.put_object_retention(
                Bucket=self._bucket,
                Key=key,
                Retention={"Mode": _lock_mode(lock.mode), "RetainUntilDate": lock.until},
                **bypass,
            )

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
        settings = dict(self._file_options if is_file else self._put_options)
        if until is not None and self._retention is not None:
            settings |= {
                "ObjectLockMode": _lock_mode(self._retention.mode),
                "ObjectLockRetainUntilDate": until,
            }
        if not (exclusive or version):
            self._put_body(name, data, settings)
            return
        if version is not None:
            if self._send_if_match(
                name, version, lambda etag: self._put_body(name, data, settings | {"IfMatch": etag})
            ):
                return
        elif self._has_conditions:
            self._check_version(name, None)
            try:
                self._put_body(name, data, settings | {"IfNoneMatch": "*"}, exclusive=True)
                return
            except _NoConditionsError:
                self._has_conditions = False
        with exclusive_claim(self, name) as check:
            self._check_version(name, version)
            check()
            self._put_body(name, data, settings)

    def _send_if_match(self, name: str, version: str, send: Callable[[str], None]) -> bool:
        """Call `send` with the ETag `version`, and return whether the service supports `If-Match`.

        Ceph reports a mismatch unless the ETag's quotes are removed, and other services need them.
        Raises ChangedError only if the object has really changed.
        """
        if self._has_conditions:
            for etag in (version, version.strip('"')):
                try:
                    send(etag)
                    return True
                except ChangedError:
                    self._check_version(name, version)
                except _NoConditionsError:
                    break
        return False

    def _check_version(self, name: str, version: str | None) -> None:
        """Check that no other writer has created, changed or deleted an object.

        Raises ChangedError if the object no longer has `version`. If `version` is None, raises
        AlreadyExistsError if the object exists.
        """
        stored = self.head(name)
        if version is None and stored is not None:
            raise already_exists(self.url, name)
        if version is not None and (stored is None or stored.version != version):
            raise changed(self.url, name)

    def _put_body(
        self, name: str, data: bytes, settings: dict[str, Any], *, exclusive: bool = False
    ) -> None:
        """Upload an object. Raises _NoConditionsError if the service rejects a write condition."""
        crc = encoded_crc32c(data)
        is_conditional = bool({"IfMatch", "IfNoneMatch"} & settings.keys())
        with self.reporting(name, "cannot be written"):
            try:
                send = partial(
                    self.sums.send,
                    data,
                    self.client.put_object,
                    Bucket=self._bucket,
                    Key=self._key(name),
                    Metadata={CRC32C_METADATA: crc},
                    **settings,
                )
                answer = send() if is_conditional else self.write_or_create(send)
            except ClientError as e:
                if exclusive and http_status(e) == 412:
                    raise already_exists(self.url, name) from None
                if "IfMatch" in settings and http_status(e) in (404, 412):
                    raise changed(self.url, name) from None
                if is_conditional and is_not_implemented(e):
                    raise _NoConditionsError from None
                raise
        if not upload_matches_checksum(data, crc, answer):
            # The service stored corrupt data without verifying it. No object is better than that.
            self.delete(name)
            raise damaged(
                self.url,
                name,
                "was corrupted during upload (checksum mismatch) and has been removed",
            )

    def write_or_create(self, send: Callable[..., Any]) -> Any:
        """Send a write, with `If-None-Match` if the credentials may only create objects.

        Not every service has that header, so it is first used after a refusal.
        """
        if not self._must_create:
            try:
                return send()
            except ClientError as e:
                if e.response.get("Error", {}).get("Code") != "AccessDenied":
                    raise
        try:
            answer = send(IfNoneMatch="*")
        except ClientError as e:
            if http_status(e) != 412 and not is_not_implemented(e):
                raise
            return send()
        self._must_create = True
        return answer

    def put_mark(self, name: str) -> None:
        with self.reporting(name, "cannot be written"):
            key = self._root + name
            self.sums.send(
                b"", self.client.put_object, Bucket=self._bucket, Key=key, **self._put_options
            )

    def marks(self, prefix: str) -> list[tuple[str, float]]:
        pages = self._pages(prefix, self._root + prefix, "")
        marks = []
        for key, stored in (each for page in pages for each in page.objects):
            if stored is None:
                raise damaged(self.url, prefix, "cannot be listed (the response is malformed)")
            marks.append((key[len(self._root) :], stored.modified))
        return marks

    def remove_mark(self, name: str) -> None:
        with self.reporting(name, "cannot be deleted"):
            self.client.delete_object(Bucket=self._bucket, Key=self._root + name)

    def _begin_upload(self, name: str, file: BinaryIO, size: int) -> Upload:
        key = self._key(name)
        crc = encode_crc32c(self._part(name, file, 0, size).crc32c())
        with self.reporting(name, "cannot be uploaded"):
            response = self._begin_parts(key, crc)
            return MultipartUpload(self, self._bucket, key, response["UploadId"], name)

    def _begin_parts(self, key: str, crc: str) -> Mapping[str, Any]:
        sums: dict[str, Any] = {"ChecksumAlgorithm": "CRC32C"} if self.sums.are_crc32c else {}
        try:
            return self.client.create_multipart_upload(
                Bucket=self._bucket,
                Key=key,
                Metadata={CRC32C_METADATA: crc},
                **sums,
                **self._file_options,
            )
        except ClientError as e:
            if not self.sums.learns_from(e):
                raise
        return self._begin_parts(key, crc)

    def delete(self, name: str) -> None:
        key = self._key(name)
        with self.reporting(name, "cannot be deleted"):
            self.client.delete_object(Bucket=self._bucket, Key=key)

    def _delete_many(self, names: Sequence[str]) -> Sequence[str] | None:
        keys = {self._key(name): name for name in names}
        objects: Any = {"Objects": [{"Key": key} for key in keys], "Quiet": True}
        with self.reporting(names[0], DELETED_TOGETHER):
            try:
                answer = self.client.delete_objects(Bucket=self._bucket, Delete=objects)
            except ClientError as e:
                if http_status(e) not in UNSUPPORTED_STATUSES:
                    raise
                return None
            return [keys[error["Key"]] for error in answer.get("Errors", ())]

    def _delete_version(self, name: str, version: str) -> None:
        if not self._send_if_match(name, version, partial(self._delete_if_match, name)):
            with exclusive_claim(self, name) as check:
                self._check_version(name, version)
                check()
                self.delete(name)

    def _delete_if_match(self, name: str, etag: str) -> None:
        key = self._key(name)
        with self.reporting(name, "cannot be deleted"):
            try:
                self.client.delete_object(Bucket=self._bucket, Key=key, IfMatch=etag)
            except ClientError as e:
                if is_not_implemented(e):
                    # Conditional deletion is newer than the other conditions, so some services
                    # reject it.
                    self.delete(name)
                elif http_status(e) in (404, 412):
                    raise changed(self.url, name) from None
                else:
                    raise

    def discard_staging(self, backup_name: str) -> None:
        """Abort the unfinished multipart uploads that interrupted runs left behind.

        S3 charges for the uploaded data until the upload is aborted.
        """
        if not backup_name:  # the root has no multipart uploads, only claim markers
            for mark, written in (*self.marks(TEMPORARY_PREFIX), *self.marks(_PROBE_PREFIX)):
                if time.time() - written > _DAY:
                    self.remove_mark(mark)
            return
        folder = self._folder(backup_name)
        with self.reporting(backup_name, "its unfinished uploads cannot be removed"):
            try:
                pages = self.client.get_paginator("list_multipart_uploads").paginate(
                    Bucket=self._bucket, Prefix=folder
                )
                for upload in [upload for page in pages for upload in page.get("Uploads", ())]:
                    self.client.abort_multipart_upload(
                        Bucket=self._bucket, Key=upload["Key"], UploadId=upload["UploadId"]
                    )
            except ClientError as e:
                # This permission is rarely granted, and some services do not support the call. A
                # lifecycle rule on the bucket must then remove the uploads.
                if http_status(e) not in (403, 404, 405, 501):
                    raise

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()

    @contextmanager
    def reporting(self, name: str, what: str) -> Iterator[None]:
        """Convert S3 client exceptions that are raised in a `with` block into StorageError.

        The error message includes the object's `name` and the phrase `what`, such as "cannot be
        written".
        """
        client = self.client
        try:
            with reporting(self.url, client.meta.endpoint_url, name, what):
                yield
        except MissingCredentialsError:
            if self._client is client:
                self._client = None
            raise
        except ExpiredTokenError as e:
            if not self._has_renewed(client):
                raise
            raise TransientError(str(e), is_answer=True) from e

    def _has_renewed(self, expired: S3Client) -> bool:
        """Replace an S3 client whose session token has expired, by loading the credentials again.

        Returns whether a client newer than `expired` is now available.
        """
        with self._renewing:
            now = time.monotonic()
            if self._client is expired:
                if self._spec.option("session-token") or now - self._renewed_at < _RENEWED_SECONDS:
                    return False
                # An external tool may have written a new token to the profile or credentials file.
                self._renewed_at, self._client = now, self._connected()
        return True


def _listing_page(found: Mapping[str, Any]) -> ListingPage:
    return ListingPage(
        tuple((entry["Key"], _listed(entry)) for entry in found.get("Contents", ())),
        tuple(entry["Prefix"] for entry in found.get("CommonPrefixes", ())),
    )


def _listed(entry: Mapping[str, Any]) -> ObjectMetadata | None:
    if "Size" not in entry or "LastModified" not in entry:
        return None
    modified, is_archived = (
        entry["LastModified"].timestamp(),
        entry.get("StorageClass") in ARCHIVE_CLASSES,
    )
    return ObjectMetadata(entry["Size"], modified, "", is_archived=is_archived)


def _lock_mode(mode: str) -> Literal["COMPLIANCE", "GOVERNANCE"]:
    return "COMPLIANCE" if mode == COMPLIANCE else "GOVERNANCE"
