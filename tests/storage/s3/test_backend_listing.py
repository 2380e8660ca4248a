"""Test listings of S3 services that have only ListObjects, and not ListObjectsV2."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import parse_qsl, urlsplit

import pytest

from bkctl.errors import StorageError
from tests.storage.clouds import url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.refusals import retrying
from tests.storage.servers import Fault, FaultProxy, Request, first

NAMES = ["a-1", "a/1", "a/2", "a/3", "b", "c/1", "c/2", "d/1", "e"]


@dataclass
class OldService(FaultProxy):
    """A service that lists NAMES below `p/` in pages of two, and ignores or rejects `list-type`."""

    refusal: int = 0
    names_marker: bool = False
    says_truncated: bool = True
    follows_marker: bool = True

    def forward(self, request: Request) -> Answer:
        query = dict(parse_qsl(urlsplit(request.target).query))
        if self.refusal and "list-type" in query:
            return Answer(self.refusal, {}, b"<Error><Code>InvalidArgument</Code></Error>")
        prefix, marker = query["prefix"], query.get("marker", "") if self.follows_marker else ""
        entries = set()
        for key in (f"p/{name}" for name in NAMES if f"p/{name}".startswith(prefix)):
            end = key.find("/", len(prefix)) + 1 if "delimiter" in query else 0
            entries.add(key[: end or None])
        left = sorted(each for each in entries if each > marker)
        body = "<Name>bucket</Name>"
        if self.says_truncated:
            body += f"<IsTruncated>{str(len(left) > 2).lower()}</IsTruncated>"
        if self.names_marker and len(left) > 2:
            body += f"<NextMarker>{left[1]}</NextMarker>"
        for each in left[:2]:
            body += (
                f"<CommonPrefixes><Prefix>{each}</Prefix></CommonPrefixes>"
                if each.endswith("/")
                else f"<Contents><Key>{each}</Key><Size>1</Size>"
                "<LastModified>2024-01-01T00:00:00Z</LastModified></Contents>"
            )
        return Answer(200, {}, f"<ListBucketResult>{body}</ListBucketResult>".encode())


@pytest.mark.parametrize(
    "traits",
    [
        {},
        {"names_marker": True},
        {"names_marker": True, "says_truncated": False},
        {"refusal": 400},
        {"refusal": 501},
    ],
)
def test_every_page_is_read(traits):
    with OldService("", **traits).running() as service:
        url = url_of("s3", service.endpoint, "p")
        assert retrying(url)[0].list_folders() == ("a", "c", "d")
        storage, clock = retrying(url)
        assert [info.name for info in storage.list(after="a/2")] == NAMES[3:]
        assert storage.list_names("") == ("a", "a-1", "b", "c", "d", "e")
        assert not clock.slept
        service.plan = first(Fault.STATUS_503, 1, lambda request: "marker=" in request.target)
        assert [info.name for info in storage.list()] == NAMES
        assert len(clock.slept) == 1


def test_a_service_that_ignores_the_marker_is_reported_at_once():
    with OldService("", follows_marker=False).running() as service:
        storage, clock = retrying(url_of("s3", service.endpoint, "p"))
        with pytest.raises(StorageError, match=r"repeats a page.*ListObjectsV2"):
            list(storage.list())
    assert not clock.slept
