"""Test the one-line errors for S3 buckets, credentials, privileges, endpoints and options."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from botocore.awsrequest import AWSPreparedRequest

from bkctl.errors import StorageError, UsageError
from bkctl.storage.s3.backend import open_bucket
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import Endpoints
from tests.storage.refusals import refused, retrying
from tests.storage.servers import (
    Fault,
    FaultProxy,
    answering,
    first,
    free_port,
)

pytestmark = pytest.mark.xdist_group("object-stores")

CHUNK = 5 << 20
KEYS = "access-key=AK&secret-access-key=HIDDEN&region=us-east-1"


@pytest.fixture(scope="module")
def server(endpoints: Endpoints) -> str:
    return endpoints["s3"]


@pytest.fixture
def proxy(server: str) -> Iterator[FaultProxy]:
    with FaultProxy(server).running() as proxy:
        yield proxy


@pytest.mark.thorough
def test_a_wrong_bucket_is_reported(server: str) -> None:
    storage, clock = retrying(f"s3://bukket/p?endpoint={server}&{KEYS}")
    refused(storage, r"s3://bukket/p.*no such bucket, status 404: NoSuchBucket.*check the bucket")
    assert clock.slept == []


@pytest.mark.parametrize(
    ("status", "code", "match"),
    [
        (403, "AccessDenied", "permission denied, status 403.*these credentials have s3:"),
        (403, "InvalidAccessKeyId", "InvalidAccessKeyId.*check the access key"),
        (403, "RequestTimeTooSkewed", "set this machine's clock"),
        (400, "AuthorizationHeaderMalformed", "check the region option"),
        (501, "NotImplemented", "status 501.*use another endpoint"),
    ],
)
def test_rejected_credentials_and_missing_privileges_are_reported(
    status: int, code: str, match: str
) -> None:
    body = f"<Error><Code>{code}</Code><Message>No\nway</Message></Error>".encode()
    with answering(status, body, "application/xml") as endpoint:
        storage, clock = retrying(f"s3://bucket/p?endpoint={endpoint}&{KEYS}")
        refused(storage, match)
    assert clock.slept == []


def test_a_denied_kms_key_is_not_taken_for_a_missing_right_of_s3() -> None:
    body = b"<Error><Code>AccessDenied</Code><Message>may not kms:Decrypt</Message></Error>"
    with answering(403, body, "application/xml") as endpoint:
        storage, _ = retrying(f"s3://bucket/p?endpoint={endpoint}&{KEYS}")
        refused(storage, "these credentials have kms:GenerateDataKey and kms:Decrypt")


@pytest.mark.parametrize("status", [301, 302, 307])
@pytest.mark.parametrize("code", ["", "PermanentRedirect", "TemporaryRedirect"])
def test_an_endpoint_that_redirects_for_ever_is_reported(status: int, code: str) -> None:
    body = f"<Error><Code>{code}</Code><Message>on</Message></Error>".encode() if code else b""
    with answering(status, body, "application/xml") as endpoint:
        storage, clock = retrying(f"s3://bucket/p?endpoint={endpoint}&{KEYS}")
        refused(storage, f"the request is refused, status {status}.*check the")
        with pytest.raises(StorageError, match=f"status {status}"):
            storage.stat("report")
    assert clock.slept == []


@pytest.mark.parametrize("code", ["SlowDown", "RequestTimeout", "BadDigest"])
def test_transient_errors_are_retried(code: str) -> None:
    body = f"<Error><Code>{code}</Code></Error>".encode()
    with answering(400, body, "application/xml") as endpoint:
        storage, clock = retrying(f"s3://bucket/p?endpoint={endpoint}&{KEYS}")
        with pytest.raises(StorageError, match=f"{code}.*gave up after"):
            list(storage.list())
    assert len(clock.slept) >= 5


def test_an_endpoint_that_does_not_answer_is_reported() -> None:
    storage, clock = retrying(f"s3://bucket/p?endpoint=http://127.0.0.1:{free_port()}&{KEYS}")
    with pytest.raises(StorageError, match=r"127.0.0.1:\d+: connection refused\); check.*gave up"):
        list(storage.list())
    assert 10 < sum(clock.slept) <= 30


@pytest.mark.thorough
def test_an_endpoint_that_stalls_is_reported(proxy: FaultProxy) -> None:
    proxy.plan = first(Fault.STALL, 1000, lambda request: True)
    storage, _ = retrying(f"s3://bucket/p?endpoint={proxy.endpoint}&{KEYS}&timeout=0.05")
    with pytest.raises(StorageError, match=r"timed out\); check the endpoint"):
        storage.stat("x")


@pytest.mark.usefixtures("no_host_names")
def test_an_unknown_host_is_reported() -> None:
    storage, _ = retrying(f"s3://bucket/p?endpoint=http://nowhere.invalid&{KEYS}")
    with pytest.raises(StorageError, match=r"nowhere.invalid: host name not found\); check"):
        storage.stat("x")


@pytest.fixture
def no_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.mark.usefixtures("no_environment")
def test_missing_credentials_are_reported(server: str) -> None:
    storage, clock = retrying(f"s3://bucket/p?endpoint={server}")
    refused(storage, "there are no credentials.*AWS_ACCESS_KEY_ID")
    assert clock.slept == []


@pytest.mark.usefixtures("no_environment")
def test_credentials_come_from_the_environment_or_a_profile(
    server: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / ".aws").mkdir()
    keys = "aws_access_key_id = a\naws_secret_access_key = b\n"
    (tmp_path / ".aws" / "credentials").write_text(f"[backup]\n{keys}")
    with open_storage(parse_storage(f"s3://bucket/p?endpoint={server}&profile=backup")) as storage:
        storage.write("x", b"1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "b")
    with open_storage(parse_storage(f"s3://bucket/p?endpoint={server}")) as storage:
        assert storage.read("x") == b"1"


@pytest.mark.usefixtures("no_environment")
@pytest.mark.parametrize(
    ("options", "error", "match"),
    [
        ("profile=none", StorageError, "profile does not exist; check"),
        (
            "access-key=HIDDEN",
            UsageError,
            "access-key and secret-access-key must be specified together",
        ),
        ("endpoint=host:80", UsageError, "endpoint must be"),
        ("force-path-style=maybe", UsageError, "force-path-style must be true or false"),
        ("chunk-size=0", UsageError, "chunk-size must be"),
    ],
)
def test_invalid_options_are_refused(
    options: str, error: type[StorageError] | type[UsageError], match: str
) -> None:
    with pytest.raises(error, match=match) as e:
        open_storage(parse_storage(f"s3://bucket?{options}"))
    assert "HIDDEN" not in str(e.value)


class SentError(Exception):
    pass


@pytest.mark.parametrize(
    ("options", "address"),
    [
        ("", "https://bucket.s3.eu-west-1.amazonaws.com/x"),
        ("&force-path-style=true", "https://s3.eu-west-1.amazonaws.com/bucket/x"),
        ("&endpoint=https://minio.example", "https://minio.example/bucket/x"),
        ("&use-accelerate-endpoint=true", "https://bucket.s3-accelerate.amazonaws.com/x"),
        (
            "&endpoint=https://oss-cn-hangzhou.aliyuncs.com",
            "https://bucket.oss-cn-hangzhou.aliyuncs.com/x",
        ),
        ("&provider=tencent&endpoint=https://cos.example", "https://bucket.cos.example/x"),
        ("&endpoint=https://a.example&force-path-style=false", "https://bucket.a.example/x"),
    ],
)
def test_the_bucket_addressing_style_matches_the_service(options: str, address: str) -> None:
    def stop(request: AWSPreparedRequest, **_: object) -> None:
        raise SentError(request.url)

    url = f"s3://bucket?access-key=a&secret-access-key=b&region=eu-west-1{options}"
    with open_bucket(parse_storage(url)) as storage:
        storage.client.meta.events.register("before-send.s3", stop)
        with pytest.raises(SentError) as e:
            storage.client.head_object(Bucket="bucket", Key="x")
    assert str(e.value) == address
