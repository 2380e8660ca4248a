"""Emulate object stores that protect objects from deletion, as the real services do.

moto does this itself. fake-gcs-server only records an object's retention, and Azurite does not
support immutability, so proxies in front of them do the rest. They report the bucket's capabilities
and each object's retention time, and refuse to delete or replace an object before that time.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote, urlsplit

import boto3

from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.servers import FaultProxy, Request

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client

URL_OF = Callable[[str, str], str]


class GcsKeeper(FaultProxy):
    """A proxy that adds object retention to fake-gcs-server; `bucket` has the bucket's settings."""

    bucket: dict[str, Any] = {"objectRetention": {"mode": "Enabled"}}  # noqa: RUF012

    def _send(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Answer:
        # Unlike GCS, the emulator refuses to extend a locked retention, so hide the mode from it.
        answer = super()._send(method, target, headers, body.replace(b'"Locked"', b'"Hidden"'))
        return Answer(answer.status, answer.headers, answer.body.replace(b'"Hidden"', b'"Locked"'))

    def forward(self, request: Request) -> Answer:
        place = urlsplit(request.target).path
        if request.method == "GET" and place.endswith("/b/bucket"):
            return _with(super().forward(request), self.bucket)
        if request.method == "DELETE":
            until = self._kept_until(place)
        elif request.method == "POST" and (name := re.search(rb'"name": "([^"]+)"', request.body)):
            until = self._kept_until(f"/storage/v1/b/bucket/o/{quote(name[1].decode(), '')}")
        else:
            until = ""
        if until > f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S}":
            what = "is subject to bucket's retention policy or object retention"
            message = f"Object {what} and cannot be deleted or overwritten until {until}"
            body = json.dumps({"error": {"code": 403, "message": message}}).encode()
            return Answer(403, {"Content-Type": "application/json"}, body)
        answer = super().forward(request)
        if "retentionPolicy" in self.bucket and place.startswith("/upload/"):
            later = datetime.now(UTC) + timedelta(days=7)
            told = {"retentionExpirationTime": f"{later:%Y-%m-%dT%H:%M:%SZ}"}
            return _with(answer, told)
        return answer

    def _kept_until(self, place: str) -> str:
        found = super().forward(Request("GET", place, {}, lambda: b""))
        if found.status != 200:
            return ""
        return str(json.loads(found.body).get("retention", {}).get("retainUntilTime", ""))


def _with(answer: Answer, fields: dict[str, Any]) -> Answer:
    return Answer(
        answer.status, answer.headers, json.dumps(json.loads(answer.body) | fields).encode()
    )


class AzureKeeper(FaultProxy):
    """A proxy that adds immutability to Azurite; `container` has the feature headers to report."""

    container = ("x-ms-immutable-storage-with-versioning-enabled",)
    kept: dict[str, str] = {}  # noqa: RUF012 - by place, as names are never used twice
    modes: dict[str, str] = {}  # noqa: RUF012

    def forward(self, request: Request) -> Answer:
        parts = urlsplit(request.target)
        if "comp=batch" in parts.query:
            return Answer(501, {}, b"")  # it would look for what is kept in each part
        until = request.headers.get("x-ms-immutability-policy-until-date")
        if until:
            self.modes[parts.path] = request.headers["x-ms-immutability-policy-mode"]
        if "comp=immutabilityPolicies" in parts.query and until:
            self.kept[parts.path] = until
            return Answer(200, {}, b"")
        if request.method == "DELETE" and self._is_kept(parts.path):
            code = "BlobImmutableDueToPolicy"
            body = f"<Error><Code>{code}</Code><Message>is immutable</Message></Error>".encode()
            headers = {"Content-Type": "application/xml", "x-ms-error-code": code}
            return Answer(409, headers, body)
        answer = super().forward(request)
        if until and answer.status == 201:
            self.kept[parts.path] = until
        if parts.query == "restype=container":
            return Answer(
                answer.status, answer.headers | dict.fromkeys(self.container, "true"), b""
            )
        if parts.path in self.kept:
            told = {"x-ms-immutability-policy-until-date": self.kept[parts.path]}
            told["x-ms-immutability-policy-mode"] = self.modes[parts.path]
            return Answer(answer.status, answer.headers | told, answer.body)
        if "immutabilitypolicy" in unquote(parts.query):
            return Answer(answer.status, answer.headers, self._told(parts.path, answer.body))
        return answer

    def _is_kept(self, place: str) -> bool:
        until = self.kept.get(place)
        return until is not None and parsedate_to_datetime(until) > datetime.now(UTC)

    def _told(self, place: str, listing: bytes) -> bytes:
        def add(found: re.Match[str]) -> str:
            until = self.kept.get(f"{place}/{found[1]}")
            told = f"<ImmutabilityPolicyUntilDate>{until}</ImmutabilityPolicyUntilDate>"
            return found[0] + (told if until else "")

        pattern = r"<Name>([^<]+)</Name>.*?<Properties>"
        return re.sub(pattern, add, listing.decode(), flags=re.DOTALL).encode()


def is_all_kept(url: str, name: str) -> bool:
    """Return whether every file of a backup but `backup.lock` is retained for over 28 days."""
    with open_storage(parse_storage(url)) as storage:
        names = {info.name for info in storage.list(name)}
        soon = time.time() + 28 * 86400
        kept = {name for name in names if (info := storage.stat(name)) and info.kept_until > soon}
    return len(kept) > 2 and names - kept == {f"{name}/backup.lock"}


def s3_client(endpoint: str) -> S3Client:
    """Return an S3 client for the moto server at `endpoint`."""
    return boto3.client(
        "s3",
        "us-east-1",
        endpoint_url=endpoint,
        aws_access_key_id="a",
        aws_secret_access_key="b",
    )


@contextmanager
def keeping(kind: str, endpoint: str) -> Iterator[URL_OF]:
    """Provide a bucket with object retention, and yield a function that builds URLs in it."""
    if kind == "s3":
        with_lock = "with-lock"
        s3 = s3_client(endpoint)
        if with_lock not in [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]:
            s3.create_bucket(Bucket=with_lock, ObjectLockEnabledForBucket=True)
        yield lambda prefix, options: url_of(kind, endpoint, prefix, options).replace(
            "//bucket/", f"//{with_lock}/"
        )
        return
    proxy = {"gcs": GcsKeeper, "azblob": AzureKeeper}[kind](endpoint)
    with proxy.running():
        yield lambda prefix, options: url_of(kind, proxy.endpoint, prefix, options)
