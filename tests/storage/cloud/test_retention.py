"""Test deletion protection that the URL or the bucket sets, and buckets that do not support it."""

from __future__ import annotations

import time
from pathlib import Path
from uuid import uuid4

import pytest
from botocore.exceptions import ClientError

from bkctl.errors import StorageError, UsageError
from bkctl.storage.base import Storage
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.storage.keeping import AzureKeeper, GcsKeeper, keeping, s3_client
from tests.storage.servers import FaultProxy, answering
from tests.support.soak import some

pytestmark = pytest.mark.xdist_group("object-stores")

DAY = 86400
CHUNK = 5 << 20


@pytest.fixture(params=CLOUDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def opened(url: str) -> Storage:
    return open_storage(parse_storage(url))


def days_kept(storage: Storage, name: str) -> float:
    info = storage.stat(name)
    assert info is not None
    return max(0.0, (info.kept_until - time.time()) / DAY)


@pytest.mark.thorough
@pytest.mark.parametrize("mode", some("compliance", soak=("governance",)))
def test_a_retained_object_cannot_be_deleted(
    endpoints: Endpoints, kind: str, mode: str, tmp_path: Path
) -> None:
    options = f"&retain=30d&retain-mode={mode}&chunk-size={CHUNK}"
    with keeping(kind, endpoints[kind]) as url, opened(url(uuid4().hex, options)) as storage:
        assert storage.retains
        storage.create("a/lock", b"1")
        for name, size in (("small", 9), ("large", 2 * CHUNK + 9)):
            path = tmp_path / name
            path.write_bytes(bytes(size))
            storage.save_file(f"a/{name}", path)
            assert days_kept(storage, f"a/{name}") == 0
            storage.retain(f"a/{name}")
            assert days_kept(storage, f"a/{name}") == pytest.approx(30, abs=0.01)
        storage.create_retained("a/meta", b"all")
        assert days_kept(storage, "a/meta") == pytest.approx(30, abs=0.01)
        assert storage.read("a/meta") == b"all"
        # What is not kept is replaced and goes as ever.
        storage.exchange("a/lock", b"1", b"2")
        storage.write("a/lock", b"3")
        storage.exchange("a/lock", b"3", None)
        storage.create("a/lock", b"4")
        storage.delete("a/lock")
        assert [info.name for info in storage.list()] == ["a/large", "a/meta", "a/small"]
        if kind != "s3":
            assert all(info.kept_until > time.time() for info in storage.list())
            with pytest.raises(
                StorageError, match=r"a/meta: cannot be deleted .*wait until it ends"
            ):
                storage.delete("a/meta")


def test_a_version_that_object_lock_keeps_cannot_be_deleted(endpoints: Endpoints) -> None:
    with keeping("s3", endpoints["s3"]) as url, opened(url("lock", "&retain=1d")) as storage:
        storage.create_retained("meta", b"all")
        s3 = s3_client(endpoints["s3"])
        version = s3.head_object(Bucket="with-lock", Key="lock/meta")["VersionId"]
        with pytest.raises(ClientError, match="AccessDenied"):
            s3.delete_object(Bucket="with-lock", Key="lock/meta", VersionId=version)


def test_a_longer_existing_retention_is_preserved(endpoints: Endpoints, kind: str) -> None:
    prefix = uuid4().hex
    with keeping(kind, endpoints[kind]) as url:
        with opened(url(prefix, "&retain=30d")) as storage:
            storage.create_retained("meta", b"all")
        with opened(url(prefix, "&retain=40d")) as storage:
            storage.retain("meta")
            assert days_kept(storage, "meta") == pytest.approx(40, abs=0.01)


def test_a_bucket_without_retention_support_is_reported_before_writing(
    endpoints: Endpoints, kind: str
) -> None:
    with FaultProxy(endpoints[kind]).running() as proxy:
        url = url_of(kind, proxy.endpoint, uuid4().hex, "&retain=30d")
        with opened(url) as storage:
            with pytest.raises(
                StorageError, match=r"(has no|does not have) .*retain.*; enable .*, or remove"
            ) as e:
                storage.create("lock", b"1")
            assert str(e.value).startswith(storage.url)
            assert proxy.requests.keys() <= {"GET", "HEAD"}


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("s3", b"<Error><Code>AccessDenied</Code></Error>"),
        ("gcs", b'{"error": {"code": 403, "message": "no"}}'),
        ("azblob", b"<Error><Code>AuthorizationFailure</Code><Message>no</Message></Error>"),
    ],
)
def test_a_denied_query_of_bucket_settings_is_reported(kind: str, body: bytes) -> None:
    content_type = "application/json" if kind == "gcs" else "application/xml"
    with (
        answering(403, body, content_type) as endpoint,
        opened(url_of(kind, endpoint, "a", "&retain=30d")) as storage,
        pytest.raises(StorageError, match=r"permission denied to read .*retain.*remove the option"),
    ):
        storage.create("lock", b"1")


def test_an_s3_bucket_that_locks_every_object_is_writable(
    endpoints: Endpoints, tmp_path: Path
) -> None:
    s3 = s3_client(endpoints["s3"])
    s3.create_bucket(Bucket="locks-all", ObjectLockEnabledForBucket=True)
    s3.put_object_lock_configuration(
        Bucket="locks-all",
        ObjectLockConfiguration={
            "ObjectLockEnabled": "Enabled",
            "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 3}},
        },
    )
    url = url_of("s3", endpoints["s3"], "a").replace("//bucket/", "//locks-all/")
    with opened(f"{url}&chunk-size={CHUNK}") as storage:
        storage.create("lock", b"1")
        storage.exchange("lock", b"1", b"2")
        storage.exchange("lock", b"2", None)
        for size in (9, 2 * CHUNK):
            path = tmp_path / "file"
            path.write_bytes(bytes(size))
            storage.save_file("file", path)
            if size < CHUNK:  # moto locks no object in parts by itself
                assert days_kept(storage, "file") == pytest.approx(3, abs=0.01)
        assert [info.name for info in storage.list()] == ["file"]
    with (
        opened(f"{url}&retain=30d") as storage,
        pytest.raises(StorageError, match=r"add the option retain-mode=compliance"),
    ):
        storage.create("lock", b"1")


@pytest.mark.parametrize("options", ["", "&retain=30d"])
def test_a_bucket_that_prevents_releasing_repository_locks_is_reported(
    endpoints: Endpoints, options: str
) -> None:
    match = r"lock cannot be .* own .*; remove the policy or hold, .* retain=30d"
    gcs = GcsKeeper(endpoints["gcs"])
    gcs.bucket = {"retentionPolicy": {"retentionPeriod": "604800"}}
    azure = AzureKeeper(endpoints["azblob"])
    azure.container = ("x-ms-has-immutability-policy",)
    for kind, proxy in (("gcs", gcs), ("azblob", azure)):
        with (
            proxy.running(),
            opened(url_of(kind, proxy.endpoint, uuid4().hex, options)) as storage,
            pytest.raises(StorageError, match=match),
        ):
            storage.create("lock", b"1")


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ("retain=30", "retain: '30' is not a valid duration"),
        ("retain=", "invalid storage URL option retain"),
        ("retain=0d", "between 1s and 36500d"),
        ("retain=99999d", "between 1s and 36500d"),
        ("retain=30d&retain-mode=strict", "must be governance or compliance"),
        ("retain-mode=compliance", "retain-mode requires the option retain"),
    ],
)
def test_invalid_retention_options_are_refused(kind: str, options: str, match: str) -> None:
    with pytest.raises(UsageError, match=match):
        opened(url_of(kind, "http://127.0.0.1:1", "a", f"&{options}"))
