"""Test the one-line errors for Azure containers, credentials, privileges and options."""

from __future__ import annotations

import base64
import os
import sys
from datetime import UTC, datetime, timedelta

import pytest
from azure.storage.blob import ContainerSasPermissions, generate_container_sas

from bkctl.errors import StorageError, UsageError
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import AZURE_ACCOUNT, AZURE_KEY, Endpoints, url_of
from tests.storage.refusals import refused, retrying
from tests.storage.servers import Fault, FaultProxy, answering, first, free_port

pytestmark = pytest.mark.xdist_group("object-stores")

KEY = base64.b64encode(b"HIDDEN").decode()


@pytest.fixture(scope="module")
def server(endpoints: Endpoints) -> str:
    return endpoints["azblob"]


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("AZURE_")]:
        monkeypatch.delenv(name)


def test_a_wrong_container_is_reported(server: str) -> None:
    storage, clock = retrying(url_of("azblob", server, "p").replace("bucket", "bukket"))
    refused(storage, r"azblob://bukket/p.*status 404: ContainerNotFound.*check the container's")
    assert clock.slept == []


def test_a_wrong_key_is_reported(server: str) -> None:
    storage, clock = retrying(url_of("azblob", server, "p").replace(AZURE_KEY, KEY))
    refused(storage, "permission denied, status 403.*check the account's name and key")
    assert clock.slept == []


@pytest.mark.parametrize(
    ("status", "code", "match"),
    [
        (
            403,
            "AuthenticationFailed",
            "AuthenticationFailed No[)]; check the account's name and key",
        ),
        (403, "AuthorizationPermissionMismatch", "role Storage Blob Data Contributor"),
        (409, "BlobImmutableDueToPolicy", "a retention policy or legal hold protects the object"),
        (307, "", "the request is refused, status 307"),
        (200, "", "the response is malformed.*gave up"),
    ],
)
def test_rejected_credentials_and_missing_privileges_are_reported(
    status: int, code: str, match: str
) -> None:
    body = f"<Error><Code>{code}</Code><Message>No\nway</Message></Error>".encode() if code else b""
    with answering(status, body, "application/xml") as endpoint:
        storage, _ = retrying(url_of("azblob", endpoint, "p").replace(AZURE_KEY, KEY))
        with pytest.raises(StorageError, match=match) as e:
            list(storage.list())
        assert str(e.value).isprintable()


def test_transient_errors_are_retried() -> None:
    body = b"<Error><Code>ServerBusy</Code><Message>Wait</Message></Error>"
    with answering(400, body, "application/xml") as endpoint:
        storage, clock = retrying(url_of("azblob", endpoint, "p"))
        with pytest.raises(StorageError, match=r"ServerBusy.*gave up after"):
            list(storage.list())
    assert len(clock.slept) >= 5


def test_an_endpoint_that_does_not_answer_is_reported() -> None:
    storage, clock = retrying(url_of("azblob", f"http://127.0.0.1:{free_port()}", "p"))
    with pytest.raises(StorageError, match=r"127.0.0.1:\d+: connection refused\); check.*gave up"):
        list(storage.list())
    assert 10 < sum(clock.slept) <= 30


def test_an_endpoint_that_stalls_is_reported(server: str) -> None:
    with FaultProxy(server, first(Fault.STALL, 1000, lambda request: True)).running() as proxy:
        storage, _ = retrying(url_of("azblob", proxy.endpoint, "p", "&timeout=0.2"))
        with pytest.raises(StorageError, match=r"timed out\); check the endpoint"):
            storage.stat("x")


@pytest.mark.usefixtures("no_host_names")
def test_an_unknown_host_is_reported() -> None:
    storage, _ = retrying(url_of("azblob", "http://nowhere.invalid", "p"))
    with pytest.raises(StorageError, match=r"nowhere.invalid: host name not found\); check"):
        storage.stat("x")


def sas_token() -> str:
    return generate_container_sas(
        AZURE_ACCOUNT,
        "bucket",
        account_key=AZURE_KEY,
        permission=ContainerSasPermissions(read=True, write=True, list=True, delete=True),
        expiry=datetime.now(UTC) + timedelta(hours=1),
    )


def test_a_sas_token_is_enough_and_is_not_shown(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"azblob://bucket/sas?endpoint={server}/{AZURE_ACCOUNT}"
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", f"?{sas_token()}")
    with open_storage(parse_storage(url)) as storage:
        storage.write("x", b"1")
        assert storage.read("x") == b"1"
        assert "sig=" not in storage.url
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", sas_token().replace("sig=", "sig=HIDDEN"))
    storage, _ = retrying(url)
    refused(storage, "status 403")


def test_account_and_key_come_from_the_environment(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT", AZURE_ACCOUNT)
    monkeypatch.setenv("AZURE_STORAGE_KEY", AZURE_KEY)
    with open_storage(
        parse_storage(f"azure://bucket/env?endpoint={server}/{AZURE_ACCOUNT}")
    ) as storage:
        storage.write("x", b"1")
        assert storage.read("x") == b"1"


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ("", "no valid storage account is named; set the option account-name"),
        ("account-name=a.b/c", "no valid storage account is named"),
        ("endpoint=http://host/a", "neither an account key nor a SAS token"),
        (f"endpoint=http://host/a&account-key={KEY}", "an account key requires an account name"),
        ("account-name=a&account-key=HIDDEN!", "the account key is not valid base64"),
        (
            "endpoint=https://host?sig=HIDDEN",
            "the endpoint must not contain '[?]'; pass a SAS token in the option",
        ),
        ("account-name=a&access-tier=Archive", "access-tier must be Hot, Cool or Cold"),
        ("account-name=a&timeout=0", "timeout must be"),
    ],
)
def test_invalid_options_are_refused(options: str, match: str) -> None:
    with pytest.raises(UsageError, match=match) as e:
        open_storage(parse_storage(f"azblob://bucket?{options}"))
    assert "HIDDEN" not in str(e.value)
    assert KEY not in str(e.value)


def test_a_missing_client_library_is_reported_with_the_extra_to_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "bkctl.storage.azure.backend", None)
    with pytest.raises(UsageError, match="-m pip install 'azure-storage-blob>="):
        open_storage(parse_storage("azblob://bucket/p?account-name=a"))


def test_unavailable_credentials_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    # Of all places where azure-identity looks, one that answers at once.
    monkeypatch.setenv("AZURE_TOKEN_CREDENTIALS", "EnvironmentCredential")
    storage, clock = retrying("azblob://bucket/p?account-name=a&endpoint=https://127.0.0.1:1")
    with pytest.raises(StorageError, match=r"there are no usable credentials.*set the option"):
        list(storage.list())
    assert clock.slept == []
