"""Test credentials that become available late, expire during a run, or need an extra privilege."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import parse_qs

import botocore.utils
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from google.auth.compute_engine import Credentials
from google.auth.exceptions import DefaultCredentialsError

from bkctl.errors import OutageError, StorageError
from bkctl.storage.base import Storage, map_concurrently
from tests.storage.clouds import Endpoints
from tests.storage.gcs_sessions import Answer
from tests.storage.refusals import retrying
from tests.storage.servers import FaultProxy, Request

pytestmark = pytest.mark.xdist_group("object-stores")


@pytest.fixture
def aws(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Set up a home directory without AWS credentials, and return the credentials file's path."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    (tmp_path / ".aws").mkdir()
    return tmp_path / ".aws" / "credentials"


def keys(token: str) -> str:
    named = {"aws_access_key_id": token, "aws_secret_access_key": "b", "aws_session_token": token}
    return "[default]\n" + "".join(f"{name} = {value}\n" for name, value in named.items())


def expiring(proxy: FaultProxy) -> list[str]:
    """Make the proxy reject all session tokens as expired, except those in the returned list."""
    plain, valid = proxy.forward, ["first"]

    def forward(request: Request) -> Answer:
        if request.headers.get("x-amz-security-token") in valid:
            return plain(request)
        body = b"<Error><Code>ExpiredToken</Code><Message>It has expired</Message></Error>"
        return Answer(400, {"Content-Type": "application/xml"}, body)

    proxy.forward = forward  # type: ignore[method-assign]
    return valid


def test_a_token_that_expires_during_a_run_is_reloaded(endpoints: Endpoints, aws: Path) -> None:
    with FaultProxy(endpoints["s3"]).running() as proxy:
        valid = expiring(proxy)
        aws.write_text(keys("first"))
        storage, clock = retrying(f"s3://bucket/renewed?endpoint={proxy.endpoint}")
        storage.write("x", b"1")
        valid[:] = ["second"]
        aws.write_text(keys("second"))
        assert storage.stat("x") is not None
        assert storage.read("x") == b"1"
        assert len(clock.slept) == 1


@pytest.mark.thorough
def test_all_threads_continue_with_the_new_token(endpoints: Endpoints, aws: Path) -> None:
    with FaultProxy(endpoints["s3"]).running() as proxy:
        valid = expiring(proxy)
        aws.write_text(keys("first"))
        storage, _ = retrying(f"s3://bucket/threads?endpoint={proxy.endpoint}")
        storage.write("x", b"1")
        valid[:] = ["second"]
        aws.write_text(keys("second"))
        names = [f"{number:02}" for number in range(40)]
        map_concurrently(lambda name: storage.write(name, b"1"), names)
        assert [info.name for info in storage.list()] == [*names, "x"]


def test_an_expired_token_is_reported_as_expired(endpoints: Endpoints, aws: Path) -> None:
    with FaultProxy(endpoints["s3"]).running() as proxy:
        expiring(proxy)
        aws.write_text(keys("old"))
        storage, clock = retrying(f"s3://bucket/ended?endpoint={proxy.endpoint}")
        # The answer to a HEAD has no body that would tell.
        with pytest.raises(
            StorageError, match=r"ExpiredToken.*the session token has expired; get a"
        ):
            storage.stat("x")
        assert len(clock.slept) == 1


def test_container_credentials_may_become_available_late(
    endpoints: Endpoints, aws: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    del aws
    asked: list[str] = []

    def forward(request: Request) -> Answer:
        if request.target != "/credentials":
            return plain(request)
        asked.append(request.method)
        # More often than the client itself asks again.
        if len(asked) < 8:
            return Answer(500, {}, b"not yet")
        told = {"AccessKeyId": "a", "SecretAccessKey": "b", "Token": "t"}
        told["Expiration"] = "2099-01-01T00:00:00Z"
        return Answer(200, {"Content-Type": "application/json"}, json.dumps(told).encode())

    monkeypatch.setattr(botocore.utils.ContainerMetadataFetcher, "SLEEP_TIME", 0)
    with FaultProxy(endpoints["s3"]).running() as proxy:
        plain = proxy.forward
        proxy.forward = forward  # type: ignore[method-assign]
        url = f"{proxy.endpoint}/credentials"
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", url)
        storage, clock = retrying(f"s3://bucket/late?endpoint={proxy.endpoint}")
        storage.write("x", b"1")
        assert storage.read("x") == b"1"
        assert clock.slept


@pytest.mark.parametrize(
    ("options", "scope"), [("", "devstorage.read_write"), ("&retain=1d", "devstorage.full_control")]
)
def test_the_gcs_retention_privilege_is_requested_when_needed(
    endpoints: Endpoints, tmp_path: Path, options: str, scope: str
) -> None:
    asked: list[str] = []

    def forward(request: Request) -> Answer:
        if request.target != "/token":
            return plain(request)
        claims = parse_qs(request.body.decode())["assertion"][0].split(".")[1]
        padded = claims + "=" * (-len(claims) % 4)
        asked.append(json.loads(base64.urlsafe_b64decode(padded))["scope"])
        body = json.dumps({"access_token": "t", "expires_in": 3600, "token_type": "Bearer"})
        return Answer(200, {"Content-Type": "application/json"}, body.encode())

    with FaultProxy(endpoints["gcs"]).running() as proxy:
        plain = proxy.forward
        proxy.forward = forward  # type: ignore[method-assign]
        path = account(tmp_path, f"{proxy.endpoint}/token")
        url = f"gcs://bucket/scope?endpoint={proxy.endpoint}&credentials-file={path}{options}"
        storage, _ = retrying(url)
        with storage:
            assert list_of(storage) == []
    assert [each.rpartition("/")[2] for each in asked] == [scope]


class Machine(FaultProxy):
    """A cloud machine's token service, which first fails with `failures`, and an empty bucket."""

    failures: list[int]

    def forward(self, request: Request) -> Answer:
        as_json, path = {"Content-Type": "application/json"}, request.target.partition("?")[0]
        if not path.startswith(("/computeMetadata/", "/latest/")):
            return Answer(404 if request.headers.get("authorization") else 401, as_json, b"")
        if self.failures:
            return Answer(self.failures.pop(), {}, b"")
        if path.endswith(("/api/token", "/security-credentials/")):
            return Answer(200, {}, b"name")
        told = {"email": "name", "access_token": "t", "expires_in": 3600, "Token": "t"}
        told |= {"AccessKeyId": "a", "SecretAccessKey": "b", "Expiration": "2099-01-01T00:00:00Z"}
        return Answer(200, as_json, json.dumps(told).encode())


@pytest.fixture
def machine(aws: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    """Run a token service on loopback, and make it the only one that the libraries know."""
    del aws
    with (service := Machine("http://127.0.0.1:1")).running():
        service.failures = []
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", service.endpoint)
        monkeypatch.delenv("AWS_EC2_METADATA_DISABLED")
        host = service.endpoint.removeprefix("http://")
        monkeypatch.setattr("google.auth.compute_engine._metadata._GCE_METADATA_HOST", host)
        monkeypatch.setattr("google.auth.default", lambda scopes: (Credentials(), None))
        monkeypatch.setattr("time.sleep", lambda seconds: None)
        # The endpoint of GCS itself gets the credentials without demanding them.
        monkeypatch.setattr("bkctl.storage.gcs.client._GOOGLE_HOSTS", ".127.0.0.1")
        yield service


@pytest.mark.parametrize("status", [429, 502, 503])
@pytest.mark.parametrize("scheme", ["gcs", "s3"])
def test_an_outage_of_the_token_service_is_retried(machine: Machine, scheme, status) -> None:
    machine.failures = [status] * 8
    storage, clock = retrying(f"{scheme}://bucket/p?endpoint={machine.endpoint}")
    assert storage.stat("x") is None
    assert (bool(clock.slept), machine.failures) == (True, [])


@pytest.mark.parametrize(("scheme", "cause"), [("gcs", "token service"), ("s3", "metadata serv")])
def test_a_long_outage_of_the_token_service_is_named(machine: Machine, scheme, cause) -> None:
    machine.failures = [503] * 1000
    storage, _ = retrying(f"{scheme}://bucket/p?endpoint={machine.endpoint}")
    with pytest.raises(OutageError, match=cause):
        storage.stat("x")


def test_a_machine_without_a_service_account_is_not_retried(machine: Machine) -> None:
    machine.failures = [404] * 10
    storage, clock = retrying(f"gcs://bucket/p?endpoint={machine.endpoint}")
    with pytest.raises(StorageError, match="no access token"):
        storage.stat("x")
    assert clock.slept == []


@pytest.mark.parametrize("is_in_kubernetes", [True, False])
def test_gcs_credentials_may_become_available_late_in_kubernetes(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, is_in_kubernetes: bool
) -> None:
    found = [*[DefaultCredentialsError("not yet")] * 3, (Credentials(), None)]
    monkeypatch.setattr("google.auth.default", Mock(side_effect=found))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1" if is_in_kubernetes else "")
    url = f"gcs://bucket/p?endpoint={machine.endpoint}"
    if is_in_kubernetes:
        storage, clock = retrying(url)
        assert (storage.stat("x"), len(clock.slept)) == (None, 2)
    else:
        with pytest.raises(StorageError, match="there are no credentials"):
            retrying(url)


@pytest.mark.parametrize("status", [200, 401, 403])
def test_a_private_gcs_endpoint_gets_the_default_key_only_if_it_asks(
    endpoints: Endpoints, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    sent: list[str | None] = []

    class Private(FaultProxy):
        def forward(self, request: Request) -> Answer:
            if request.target == "/token":
                return Answer(200, {}, b'{"access_token": "t", "expires_in": 3600}')
            sent.append(request.headers.get("authorization"))
            return (
                super().forward(request) if sent[-1] or status == 200 else Answer(status, {}, b"")
            )

    with Private(endpoints["gcs"]).running() as proxy:
        key = account(tmp_path, f"{proxy.endpoint}/token")
        monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(key))
        monkeypatch.setenv("GOOGLE_CLOUD_PROJECT", "tests")
        storage, _ = retrying(f"gcs://bucket/private{status}?endpoint={proxy.endpoint}/storage/v1/")
        with storage:
            storage.create("x", b"1")
            assert storage.read("x") == b"1"
    assert set(sent[1:]) == {None if status == 200 else "Bearer t"}


def list_of(storage: Storage) -> list[str]:
    return [info.name for info in storage.list("none")]


def account(folder: Path, token_uri: str) -> Path:
    """Write a service account key file that names a test's token endpoint."""
    key = rsa.generate_private_key(65537, 2048).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    document = {
        "type": "service_account",
        "client_email": "backup@tests.example",
        "private_key": key.decode(),
        "private_key_id": "1",
        "token_uri": token_uri,
    }
    path = folder / "account.json"
    path.write_text(json.dumps(document))
    return path
