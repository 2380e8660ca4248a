"""Store objects in Google Cloud Storage or an emulator.

Every write has a generation precondition (0 means that the object must not exist), so two writers
cannot silently overwrite each other. The CRC-32C of the local data is compared with that of the
stored object. The client's retries are disabled in favour of retry.py.
"""

from __future__ import annotations

import http.client
import math
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any, BinaryIO
from urllib.parse import quote

import requests
import urllib3
from google.api_core.exceptions import (
    Forbidden,
    GoogleAPICallError,
    NotFound,
    PreconditionFailed,
    from_http_response,
)
from google.auth.credentials import AnonymousCredentials
from google.auth.exceptions import GoogleAuthError, TransportError
from google.cloud import storage
from google.cloud.storage.exceptions import DataCorruption

from bkctl.codec.crc32c import crc32c
from bkctl.errors import StorageError
from bkctl.storage.base import Storage, TransientError, already_exists, changed, failure, not_found
from bkctl.storage.cloud.backend import (
    DELETED_TOGETHER,
    CloudStorage,
    ListingPage,
    ObjectMetadata,
    Upload,
    decode_crc32c,
)
from bkctl.storage.cloud.failures import (
    CHECK_KEY,
    TRANSIENT_STATUSES,
    damaged,
    missing_right,
    network_failure,
    reporting_invalid_requests,
    status_failure,
)
from bkctl.storage.cloud.options import ca_option, check_options, endpoint_option, timeouts_option
from bkctl.storage.cloud.retention import COMPLIANCE, KEPT, ObjectLock, parse_lock
from bkctl.storage.gcs.client import (
    Adapter,
    emulator_endpoint,
    open_anonymous_session,
    open_session,
)
from bkctl.storage.gcs.upload import CHUNK_MULTIPLE, Session, SessionUpload, error_text
from bkctl.storage.retry import RetryStorage
from bkctl.storage.spec import StorageSpec

_DEFAULT_ENDPOINT = "https://storage.googleapis.com"
# Otherwise the client fetches the bucket's metadata, an unnecessary request that few credentials
# are allowed to make.
os.environ.setdefault("DISABLE_GCS_PYTHON_CLIENT_OTEL_BUCKET_METADATA", "true")
_CONTENT_TYPE = "application/octet-stream"
_RIGHTS = {
    **dict.fromkeys(("cannot be looked up", "cannot be read"), "get"),
    **dict.fromkeys(("cannot be deleted", DELETED_TOGETHER), "delete"),
    "cannot be listed": "list",
    "cannot be written": "create and, to replace an object, storage.objects.delete",
}
_FOLDER_FIELDS = "nextPageToken,prefixes,items(name)"
_OBJECT_FIELDS = (
    "nextPageToken,"
    "items(name,size,updated,timeCreated,"
    "temporaryHold,eventBasedHold,retention,retentionExpirationTime)"
)


def open_storage(spec: StorageSpec) -> Storage:
    """Open a bucket with retries and the rate limit of `spec`, without accessing any object.

    Raises UsageError for an invalid option, and StorageError if no credentials are found.
    """
    return RetryStorage(open_bucket(spec))


def open_bucket(spec: StorageSpec) -> GcsStorage:
    """Open the Google Cloud Storage bucket that `spec` names; failed requests are not retried."""
    endpoint = endpoint_option(spec)
    check_options(spec)
    if endpoint is None and (emulator := emulator_endpoint()) is not None:
        return GcsStorage(spec, open_anonymous_session(), emulator)
    return GcsStorage(spec, open_session(spec, endpoint or _DEFAULT_ENDPOINT), endpoint)


class GcsStorage(CloudStorage):
    """Backup storage in a Google Cloud Storage bucket. It does not retry failed requests."""

    most_deletes = 100
    chunk_multiple = CHUNK_MULTIPLE
    default_chunk_size = 64 << 20

    def __init__(
        self, spec: StorageSpec, session: requests.Session, endpoint: str | None = None
    ) -> None:
        super().__init__(spec)
        self._endpoint = endpoint or _DEFAULT_ENDPOINT
        self._timeout = timeouts_option(spec)
        self._storage_class = spec.option("storage-class")
        self._acl = spec.option("predefined-acl")
        self._session = session
        self._new_names: set[str] = set()
        adapter = Adapter(self._take, ca_option(spec))
        session.mount("https://", adapter)
        session.mount("http://", adapter)
        self._client = storage.Client(
            project="none",
            # The session authorizes. With its credentials, the client would ask the metadata server
            # for their domain here, where nothing is retried.
            credentials=AnonymousCredentials(),  # type: ignore[no-untyped-call]
            _http=session,
            client_options={"api_endpoint": self._endpoint},
        )
        self._bucket = self._client.bucket(spec.bucket)

    def _blob(self, name: str, generation: str | None = None) -> Any:
        number = None if generation is None else int(generation)
        return self._bucket.blob(self._key(name), generation=number)

    def head(self, name: str) -> ObjectMetadata | None:
        blob = self._blob(name)
        with self._reporting(name, "cannot be looked up"):
            try:
                blob.reload(retry=None, timeout=self._timeout)
            except NotFound:
                return None
            return _stored(blob)

    def _pages(
        self, prefix: str, folder: str, start: str, delimiter: str = ""
    ) -> Iterator[ListingPage]:
        with self._reporting(prefix, "cannot be listed"):
            listing = self._client.list_blobs(
                self._bucket,
                prefix=folder or None,
                start_offset=start or None,
                delimiter=delimiter or None,
                fields=_FOLDER_FIELDS if delimiter else _OBJECT_FIELDS,
                retry=None,
                timeout=self._timeout,
            )
            for page in listing.pages:
                objects = tuple((str(blob.name), _listed(blob)) for blob in page)
                yield ListingPage(objects, tuple(map(str, page.prefixes)))

    def _get(self, name: str, stored: ObjectMetadata, offset: int, length: int) -> bytes:
        with self._reporting(name, "cannot be read"):
            try:
                data = self._blob(name, stored.version).download_as_bytes(
                    start=offset,
                    end=offset + length - 1,
                    raw_download=True,
                    checksum=None,
                    retry=None,
                    timeout=self._timeout,
                )
            except NotFound:
                raise not_found(self.url, name) from None
        self._check_length(name, data, length, length)
        self._check_crc32c(name, data, stored, "crc32c")
        return bytes(data)

    def _get_end(self, name: str, length: int, size: int) -> tuple[ObjectMetadata, bytes] | None:
        del size  # the service supports ranges relative to the end
        # The client's download method does not return the object's size.
        url = f"{self._endpoint}/download/storage/v1{self._blob(name).path}?alt=media"
        headers = {"Range": f"bytes=-{length}", "Accept-Encoding": "gzip"}
        with self._reporting(name, "cannot be read"):
            answer = self._session.get(url, headers=headers, stream=True, timeout=self._timeout)
            with answer:
                if answer.status_code == 404:
                    raise not_found(self.url, name)
                if answer.status_code == 416:
                    return None  # an empty object has no byte range to read
                if not answer.ok:
                    raise from_http_response(answer)  # type: ignore[no-untyped-call]
                stored = parse_object_headers(answer.headers)
                if stored is None or (answer.status_code != 206 and stored.size > length):
                    return None
                data = answer.raw.read(length + 1, decode_content=False)
        self._check_length(name, data, min(length, stored.size), length)
        self._check_crc32c(name, data, stored, "crc32c")
        return stored, data

    def _check_place(self) -> None:
        if self._retention is not None:
            with self._reporting("", "cannot read the bucket's retention settings"):
                check_bucket(self.url, self._bucket, self._timeout)

    def _retain(self, name: str, lock: ObjectLock, *, changes_mode: bool = False) -> None:
        blob = self._blob(name)
        with self._reporting(name, "cannot be protected from deletion"):
            retain(blob, lock.mode, lock.until)
            blob.patch(override_unlocked_retention=changes_mode, retry=None, timeout=self._timeout)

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
        blob = self._blob(name)
        if version is not None:
            generation = int(version)
        else:
            generation = 0 if exclusive else self._generation(name)
        if is_file:
            blob.storage_class = self._storage_class
        if until is not None and self._retention is not None:
            retain(blob, self._retention.mode, until)
        crc = crc32c(data)
        with self._reporting(name, "cannot be written"):
            try:
                blob.upload_from_string(
                    data,
                    content_type=_CONTENT_TYPE,
                    predefined_acl=self._acl,
                    if_generation_match=generation,
                    checksum="crc32c",
                    retry=None,
                    timeout=self._timeout,
                )
            except PreconditionFailed:
                if exclusive:
                    raise already_exists(self.url, name) from None
                if version is not None:
                    raise changed(self.url, name) from None
                self.accept_if_ours(name, len(data), crc)
                return
            stored = _stored(blob)
        self.check_stored(name, stored, len(data), crc)
        if exclusive and until is None and stored.kept_until > stored.modified:
            # Few credentials may read the bucket's policy in advance, so detect it here: this
            # object was meant to be a repository lock, but cannot be deleted.
            raise retention_blocks_lock_error(self.url)

    def save_files(self, folder: str, files: Mapping[str, Path]) -> None:
        """Upload local files as new objects in `folder`.

        The names are assumed to be unused, which saves one lookup per file. GCS still refuses to
        overwrite an existing object.
        """
        names = {f"{folder}/{name}" for name in files}
        self._new_names |= names
        try:
            super().save_files(folder, files)
        finally:
            self._new_names -= names

    def _generation(self, name: str) -> int:
        if name in self._new_names:
            return 0
        stored = self.head(name)
        return 0 if stored is None else int(stored.version)

    def _begin_upload(self, name: str, file: BinaryIO, size: int) -> Upload:
        blob = self._blob(name)
        blob.storage_class = self._storage_class
        generation = self._generation(name)
        with self._reporting(name, "cannot be written"):
            url = blob.create_resumable_upload_session(
                content_type=_CONTENT_TYPE,
                size=size,
                predefined_acl=self._acl,
                if_generation_match=generation,
                retry=None,
                timeout=self._timeout,
            )
        return SessionUpload(self, Session(str(url), self._session, self._timeout), name, size)

    def accept_if_ours(self, name: str, size: int, crc: int) -> None:
        """Check whether an upload that GCS rejected had already succeeded in an earlier attempt.

        GCS rejects an upload if the object has changed. If the stored object has this size and
        CRC-32C, the earlier attempt wrote it and only its response was lost. Otherwise another
        writer changed the object, and StorageError is raised.
        """
        stored = self.head(name)
        if stored is None or (stored.size, stored.crc32c) != (size, crc):
            raise status_failure(
                self.url, name, "was replaced by another writer during the upload", 412
            )

    def check_stored(self, name: str, stored: ObjectMetadata, size: int, crc: int) -> None:
        """Verify that an uploaded object has the expected size and CRC-32C.

        If it does not, the object is deleted and TransientError is raised.
        """
        if stored.size == size and stored.crc32c in (None, crc):
            return
        doing = "was corrupted during upload and cannot be removed"
        # If the object is gone or another writer has replaced it, there is nothing to remove.
        with self._reporting(name, doing), suppress(NotFound, PreconditionFailed):
            self._blob(name).delete(
                if_generation_match=int(stored.version), retry=None, timeout=self._timeout
            )
        raise damaged(
            self.url, name, "was corrupted during upload (crc32c mismatch) and has been removed"
        )

    def delete(self, name: str) -> None:
        with self._reporting(name, "cannot be deleted"), suppress(NotFound):
            self._blob(name).delete(retry=None, timeout=self._timeout)

    def _delete_many(self, names: Sequence[str]) -> Sequence[str] | None:
        batch = self._client.batch(raise_exception=False)
        with self._reporting(names[0], DELETED_TOGETHER):
            try:
                with batch:
                    for name in names:
                        self._blob(name).delete(retry=None, timeout=self._timeout)
            except ValueError:
                return None  # emulators do not answer the requests in a batch
            responses = zip(names, batch._responses, strict=True)
            return [name for name, answer in responses if answer.status_code not in (200, 204, 404)]

    def _delete_version(self, name: str, version: str) -> None:
        with self._reporting(name, "cannot be deleted"):
            try:
                self._blob(name).delete(
                    if_generation_match=int(version), retry=None, timeout=self._timeout
                )
            except (NotFound, PreconditionFailed):
                raise changed(self.url, name) from None

    def remove_folder(self, name: str) -> None:
        """Remove empty directories, which exist only in buckets with a hierarchical namespace."""
        url = f"{self._endpoint}/storage/v1{self._bucket.path}/folders"
        inside = {"prefix": f"{self._key(name)}/"}
        with self._reporting(name, "cannot be removed"):
            answer = self._session.get(url, params=inside, timeout=self._timeout)
            found = answer.json().get("items", ()) if _is_done(answer) else ()
            # Delete subdirectories before their parents.
            for folder in sorted((str(item["name"]) for item in found), reverse=True):
                path = f"{url}/{quote(folder, safe='')}"
                _is_done(self._session.delete(path, timeout=self._timeout))

    def _disconnect(self) -> None:
        self._client.close()

    @contextmanager
    def _reporting(self, name: str, what: str) -> Iterator[None]:
        try:
            with reporting_invalid_requests(self.url, name, what):
                yield
        except StorageError:
            raise
        except GoogleAPICallError as e:
            status = int(e.code or 0)
            retry_after = getattr(e.response, "headers", {}).get("Retry-After")
            raise self.answer_failure(
                name, what, status, error_text(e.response), retry_after
            ) from e
        except DataCorruption as e:
            raise damaged(self.url, name, "was corrupted in transit (wrong checksum)") from e
        except TransportError as e:
            raise network_failure(self.url, name, what, "the token server", e) from e
        except GoogleAuthError as e:
            # If the metadata server refuses, its response is the cause's second argument.
            if isinstance(e.__cause__, TransportError) and len(e.__cause__.args) < 2:
                what = f"{what} (this machine's token service is unavailable)"
                error = failure(self.url, name, what, "check its metadata server")
                # The library's own attempts would use up the shorter deadline for a wrong URL.
                raise TransientError(str(error), is_answer=True) from e
            if getattr(e, "retryable", False):
                raise network_failure(self.url, name, what, "the token server", e) from e
            check = "check the credentials, and that they are neither expired nor revoked"
            raise failure(self.url, name, f"{what} (no access token)", check) from e
        except (
            requests.RequestException,
            urllib3.exceptions.HTTPError,
            http.client.HTTPException,
            OSError,
        ) as e:
            raise self.network_failure(name, what, e) from e
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as e:
            # The response is not JSON, is nested too deeply, or is missing a required field.
            raise damaged(self.url, name, f"{what} (the response is malformed)") from e

    def answer_failure(
        self, name: str, what: str, status: int, message: str, retry_after: str | None = None
    ) -> StorageError:
        """Build the StorageError for a request that GCS answered with an HTTP error status.

        name         the object's name
        what         a phrase that says which operation failed, such as "cannot be written"
        message      the service's error text
        retry_after  the response's Retry-After header
        """
        text = message.lower()
        was_damaged = status == 400 and any(word in text for word in ("crc32c", "checksum", "hash"))
        check = KEPT if status == 403 and "retention policy" in text else ""
        is_key_unusable = status in (400, 403) and ("kms" in text or "encryption key" in text)
        if is_key_unusable:
            check = CHECK_KEY
        elif status == 403 and not check and what in _RIGHTS:
            check = missing_right(f"storage.objects.{_RIGHTS[what]}")
        elif status == 401:
            check = "check the credentials in GOOGLE_APPLICATION_CREDENTIALS or credentials-file"
        return status_failure(
            self.url,
            name,
            what,
            status,
            message,
            transient=was_damaged and not is_key_unusable,
            denied=is_key_unusable or status == 403,
            check=check,
            retry_after=retry_after,
        )

    def network_failure(self, name: str, what: str, error: BaseException) -> StorageError:
        """Build the error for a request that received no complete response."""
        return network_failure(self.url, name, what, self._endpoint, error)


def _written_at(blob: Any) -> float:
    """Return when the content was written. A new retention or class changes only `updated`."""
    return float((blob.time_created or blob.updated).timestamp())


def _listed(blob: Any) -> ObjectMetadata | None:
    if blob.size is None or blob.updated is None:
        return None
    return ObjectMetadata(blob.size, _written_at(blob), "", kept_until=kept_until(blob))


def _stored(blob: Any) -> ObjectMetadata:
    encoded = blob.crc32c
    return ObjectMetadata(
        size=int(blob.size),
        modified=_written_at(blob),
        version=str(int(blob.generation)),
        crc32c=None if encoded is None else decode_crc32c(encoded),
        kept_until=kept_until(blob),
        lock=parse_lock(blob.retention.retain_until_time, blob.retention.mode),
    )


def _is_done(answer: requests.Response) -> bool:
    """Return whether a request succeeded; raise GoogleAPICallError if it is worth retrying."""
    if answer.status_code in TRANSIENT_STATUSES:
        raise from_http_response(answer)  # type: ignore[no-untyped-call]
    return answer.ok


# GCS describes an object in these headers of the response to a range request:
#
# Content-Range      bytes 300-399/400
# X-Goog-Generation  1797702226217664
# X-Goog-Hash        crc32c=nEQYSw==,md5=4shl20Fivtljv6qe9qwY8A==    of the whole object
# Last-Modified      Sat, 19 Dec 2026 17:43:46 GMT


def parse_object_headers(headers: Mapping[str, str]) -> ObjectMetadata | None:
    """Read an object's size, generation, modification time and CRC-32C from response headers.

    Returns None if the size or generation is missing or malformed. Raises ValueError if another
    header cannot be parsed.
    """
    default_range = f"bytes -/{headers.get('Content-Length', '')}"
    size = re.fullmatch(r"bytes [0-9-]+/([0-9]+)", headers.get("Content-Range", default_range))
    generation = headers.get("X-Goog-Generation", "")
    if size is None or not re.fullmatch("[0-9]+", generation):
        return None
    crc = re.search(r"\bcrc32c=([A-Za-z0-9+/]{6}==)", headers.get("X-Goog-Hash", ""))
    modified = headers.get("Last-Modified")
    return ObjectMetadata(
        size=int(size[1]),
        modified=parsedate_to_datetime(modified).timestamp() if modified else 0.0,
        version=generation,
        crc32c=None if crc is None else decode_crc32c(crc[1]),
    )


# GCS has two kinds of retention:
#
#     per object   each object has its own retention period; the option retain uses this
#     per bucket   no object can be replaced or deleted, so a repository lock cannot work
#
# Source: Google Cloud Storage documentation, "Object Retention Lock" and "Bucket Lock".


def check_bucket(url: str, bucket: Any, timeout: tuple[float, float]) -> None:
    """Raise StorageError unless the bucket supports per-object retention.

    Other client exceptions propagate.
    """
    try:
        bucket.reload(retry=None, timeout=timeout)
    except NotFound:
        return  # the first write reports the missing bucket
    except Forbidden as e:
        what = (
            "permission denied to read the bucket's retention settings, which the option "
            "retain needs"
        )
        raise failure(
            url, "", what, "allow storage.buckets.get, or remove the option retain"
        ) from e
    if bucket.retention_period or bucket.default_event_based_hold:
        raise retention_blocks_lock_error(url)
    if bucket.object_retention_mode != "Enabled":
        what = "the bucket does not have object retention enabled, which the option retain needs"
        raise failure(url, "", what, "enable object retention, or remove the option retain")


def retention_blocks_lock_error(url: str) -> StorageError:
    """Build the error for a GCS bucket whose retention policy makes it unusable for backups.

    bkctl must be able to replace and delete the repository's lock file, which such a policy
    forbids.
    """
    what = (
        "the repository lock cannot be renewed or released under the bucket's own retention "
        "policy or hold"
    )
    check = (
        "remove the policy or hold, and protect backups with the option retain, such as retain=30d"
    )
    return failure(url, "", what, check)


def retain(blob: Any, mode: str, until: datetime) -> None:
    """Mark a GCS object to be protected from deletion until `until`.

    This sends no request. The setting takes effect with the next request for the object.
    """
    blob.retention.mode = "Locked" if mode == COMPLIANCE else "Unlocked"
    blob.retention.retain_until_time = until


def kept_until(blob: Any) -> float:
    """Return the Unix time until which GCS protects an object from deletion.

    The result is infinity if the object has a hold, and 0 if it is not protected.
    """
    if blob.temporary_hold or blob.event_based_hold:
        return math.inf
    known = (blob.retention_expiration_time, blob.retention.retain_until_time)
    return max((float(until.timestamp()) for until in known if until is not None), default=0.0)
