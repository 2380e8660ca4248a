"""Test S3 access with an assumed IAM role, including the renewal of the role's credentials."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qs
from uuid import uuid4

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.storage.base import TransientError
from bkctl.storage.s3.backend import S3Storage, open_bucket
from bkctl.storage.url import parse_storage
from tests.storage.clouds import Endpoints, url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.servers import Fault, FaultProxy, Request, first

pytestmark = pytest.mark.xdist_group("object-stores")

ROLE = "arn:aws:iam::123456789012:role/backup"


@pytest.fixture(scope="module")
def server(endpoints: Endpoints) -> str:
    return endpoints["s3"]


@pytest.fixture
def proxy(server: str) -> Iterator[FaultProxy]:
    with FaultProxy(server).running() as proxy:
        yield proxy


def open_s3(proxy: FaultProxy, options: str = f"&role-arn={ROLE}&external-id=theirs") -> S3Storage:
    return open_bucket(parse_storage(url_of("s3", proxy.endpoint, uuid4().hex, options)))


def is_about_role(request: Request) -> bool:
    return b"Action=AssumeRole" in request.body


@pytest.mark.thorough
def test_objects_are_requested_with_the_role_credentials(proxy: FaultProxy) -> None:
    seen: list[Request] = []
    proxy.plan = seen.append
    with open_s3(proxy) as storage:
        storage.write("x", b"1")
        assert storage.read("x") == b"1"
    asked = [request for request in seen if is_about_role(request)]
    assert len(asked) == 1
    body = parse_qs(asked[0].body.decode())
    assert (body["RoleArn"], body["ExternalId"]) == ([ROLE], ["theirs"])
    assert "x-amz-security-token" not in asked[0].headers
    assert len(seen) > 2
    assert all("x-amz-security-token" in r.headers for r in seen if r is not asked[0])


def expiring(proxy: FaultProxy, after: timedelta) -> list[Request]:
    """Make role credentials expire after `after`, and return a growing list of their requests."""
    asked: list[Request] = []
    plain = proxy.forward

    def forward(request: Request) -> Answer:
        answer = plain(request)
        if not is_about_role(request):
            return answer
        asked.append(request)
        end = (datetime.now(UTC) + after).strftime("%Y-%m-%dT%H:%M:%SZ").encode()
        body = re.sub(rb"(?<=<Expiration>)[^<]+", end, answer.body)
        return Answer(answer.status, answer.headers, body)

    proxy.forward = forward  # type: ignore[method-assign]
    return asked


def test_credentials_that_are_about_to_expire_are_renewed(proxy: FaultProxy) -> None:
    asked = expiring(proxy, timedelta(minutes=5))
    with open_s3(proxy) as storage:
        storage.write("x", b"1")
        before = len(asked)
        storage.write("x", b"2")
        assert len(asked) > before


def test_credentials_that_arrive_too_late_are_reported(proxy: FaultProxy) -> None:
    expiring(proxy, timedelta(minutes=-5))
    with (
        open_s3(proxy) as storage,
        pytest.raises(StorageError, match=r"already expired.*set this machine's clock"),
    ):
        storage.write("x", b"1")


@pytest.mark.parametrize("status", [403, 404])
def test_a_refused_role_is_reported_and_not_as_a_missing_object(
    proxy: FaultProxy, status: int
) -> None:
    body = (
        b"<ErrorResponse><Error><Type>Sender</Type><Code>AccessDenied</Code><Message>not "
        b"authorized to perform: sts:AssumeRole</Message></Error></ErrorResponse>"
    )
    proxy.forward = (  # type: ignore[method-assign]
        lambda request: Answer(status, {"Content-Type": "text/xml"}, body)
    )
    with (
        open_s3(proxy) as storage,
        pytest.raises(StorageError, match=r"role cannot be assumed .*AccessDenied.*role-arn") as e,
    ):
        storage.stat("x")
    assert not isinstance(e.value, TransientError)


def test_a_busy_token_service_is_retried(proxy: FaultProxy) -> None:
    proxy.plan = first(Fault.STATUS_503, 1, is_about_role)
    with open_s3(proxy) as storage:
        with pytest.raises(TransientError, match="the role cannot be assumed"):
            storage.write("x", b"1")
        storage.write("x", b"1")


def test_an_external_id_without_a_role_is_refused(proxy: FaultProxy) -> None:
    with pytest.raises(UsageError, match="external-id requires the option role-arn"):
        open_s3(proxy, "&external-id=theirs")
