"""Test services that differ in their write conditions, bucket policies and listings."""

from __future__ import annotations

import re
import time
from urllib.parse import unquote
from uuid import uuid4

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.storage.base import ChangedError
from tests.storage.clouds import CLOUDS, url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.lacking import refusing
from tests.storage.refusals import retrying
from tests.storage.servers import FaultProxy, answering

pytestmark = pytest.mark.xdist_group("object-stores")


@pytest.mark.thorough
@pytest.mark.parametrize("accepts_unquoted", [True, False])
def test_exchange_works_if_a_matching_etag_is_refused(endpoints, accepts_unquoted):
    rivals = []

    class Ceph(FaultProxy):
        def forward(self, request):
            if request.method != "GET" and (etag := request.headers.get("if-match")):
                if etag.startswith('"') or not accepts_unquoted:
                    if rivals:
                        self._send("PUT", request.target, {}, rivals.pop())
                    return Answer(412, {}, b"<Error><Code>PreconditionFailed</Code></Error>")
                request.headers["if-match"] = f'"{etag}"'
            return super().forward(request)

    with Ceph(endpoints["s3"]).running() as proxy:
        storage, _ = retrying(url_of("s3", proxy.endpoint, uuid4().hex, "&acl=public-read-write"))
        storage.create("lock", b"1")
        storage.exchange("lock", b"1", b"2")
        rivals.append(b"rival")
        with pytest.raises(ChangedError):
            storage.exchange("lock", b"2", b"3")
        storage.exchange("lock", b"rival", None)
        assert storage.stat("lock") is None


@pytest.mark.parametrize(
    ("kind", "service", "option", "header"),
    [
        ("s3", FaultProxy, "sse", "x-amz-server-side-encryption"),
        ("s3", refusing, "sse", "x-amz-server-side-encryption"),
        ("azblob", FaultProxy, "encryption-scope", "x-ms-encryption-scope"),
    ],
)
def test_every_upload_asks_for_encryption(endpoints, tmp_path, kind, service, option, header):
    requests = []
    with service(endpoints[kind]).running() as proxy:
        proxy.plan = requests.append
        options = f"&{option}=AES256&chunk-size=4"
        storage, _ = retrying(url_of(kind, proxy.endpoint, uuid4().hex, options))
        storage.create("lock", b"1")
        storage.exchange("lock", b"1", b"2")
        (tmp_path / "file").write_bytes(bytes(9))
        storage.save_file("file", tmp_path / "file")
    assert {each.headers.get(header) for each in requests if each.method == "PUT"} == {"AES256"}


@pytest.mark.parametrize(
    ("kind", "name_field", "other_fields"),
    [
        ("s3", "Key", ("Size", "LastModified", "ETag", "IsTruncated")),
        ("gcs", "name", ("size", "updated", "generation", "crc32c")),
        ("azblob", "Name", ("Content-Length", "Last-Modified", "Etag")),
    ],
)
def test_a_listing_needs_only_the_names(endpoints, kind, name_field, other_fields):
    class Omitting(FaultProxy):
        omitted = ""

        def forward(self, request):
            answer = super().forward(request)
            if "prefix=" not in request.target:
                return answer
            text = re.sub(f"<({self.omitted})>.*?</\\1>", "", answer.body.decode())
            text = text.replace(f'"{self.omitted}":', '"other":')
            return Answer(answer.status, answer.headers, text.encode())

    with Omitting(endpoints[kind]).running() as proxy:
        storage, _ = retrying(url_of(kind, proxy.endpoint, uuid4().hex))
        storage.write("a/b", b"123")
        for proxy.omitted in other_fields:
            (info,) = storage.list()
            assert (info.name, info.size) == ("a/b", 3)
            assert info.modified == pytest.approx(time.time(), abs=600)
        proxy.omitted = name_field
        with pytest.raises(StorageError, match="the response is malformed"):
            list(storage.list())


def test_a_truncated_listing_without_a_token_is_an_error():
    body = b"<ListBucketResult><Name>b</Name><IsTruncated>true</IsTruncated></ListBucketResult>"
    with (
        answering(200, body, "application/xml") as endpoint,
        pytest.raises(StorageError, match="malformed"),
    ):
        retrying(url_of("s3", endpoint, "a"))[0].list_folders()


def test_gcs_listings_select_their_fields(endpoints):
    requests = []
    with FaultProxy(endpoints["gcs"], requests.append).running() as proxy:
        storage, _ = retrying(url_of("gcs", proxy.endpoint, uuid4().hex))
        assert (storage.list_folders(), list(storage.list())) == ((), [])
    folders, objects = (unquote(each.target) for each in requests)
    assert "fields=nextPageToken,prefixes" in folders
    assert "fields=nextPageToken,items(name,size,updated," in objects


@pytest.mark.parametrize("kind", CLOUDS)
@pytest.mark.parametrize("endpoint", ["http://[::1", "http://127.0.0.1:port"])
def test_a_malformed_endpoint_is_refused(kind, endpoint):
    with pytest.raises(UsageError, match="the endpoint must be"):
        retrying(url_of(kind, endpoint, "a"))
