"""Test cloud services whose certificate is signed by a private CA."""

from __future__ import annotations

from pathlib import Path
from uuid import uuid4

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.storage.cloud.options import CA_VARIABLES
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.storage.refusals import retrying
from tests.support.storage.private_ca import authority, encrypted

__all__ = ["authority"]


pytestmark = pytest.mark.xdist_group("object-stores")


@pytest.mark.parametrize("kind", CLOUDS)
def test_a_private_ca_is_configured_the_same_way_for_every_cloud(
    kind: str, endpoints: Endpoints, authority: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in CA_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    with encrypted(endpoints[kind], authority) as proxy:
        url = url_of(kind, proxy.endpoint, uuid4().hex)
        storage, clock = retrying(url)
        with pytest.raises(StorageError, match=r"not trusted.*for a private CA .*ca=FILE"):
            storage.stat("x")
        assert clock.slept == []
        with open_storage(parse_storage(f"{url}&ca={authority}/ca.pem")) as storage:
            storage.write("x", b"1")
            assert storage.read("x") == b"1"
        monkeypatch.setenv("SSL_CERT_FILE", f"{authority}/ca.pem")
        with open_storage(parse_storage(url)) as storage:
            assert storage.read("x") == b"1"


def test_a_missing_ca_file_is_reported() -> None:
    with pytest.raises(UsageError, match="/none in the option ca does not exist"):
        open_storage(parse_storage("s3://bucket/p?ca=/none"))


def test_azure_content_requests_carry_the_customer_key(
    endpoints: Endpoints, authority: Path, tmp_path: Path
) -> None:
    with encrypted(endpoints["azblob"], authority) as proxy:
        seen = []
        proxy.plan = seen.append
        key = "0123456789abcdef" * 2
        options = f"&ca={authority}/ca.pem&encryption-key={key}&chunk-size=1MiB"
        url = url_of("azblob", proxy.endpoint, uuid4().hex, options)
        storage, _ = retrying(url)
        with storage:
            storage.write("x", b"1")
            assert storage.read("x") == b"1"
            path = tmp_path / "file"
            path.write_bytes(bytes(2 << 20))
            storage.save_file("y", path)
            assert storage.open_end("y", 10, 2 << 20).read_at((2 << 20) - 10, 10) == bytes(10)
    assert len(seen) >= 7
    told = {request.headers.get("x-ms-encryption-key-sha256") for request in seen}
    assert len(told) == 1
    assert None not in told


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("&encryption-key=short", "must have 32 bytes, not 5"),
        (f"&encryption-key={'k' * 32}", "requires an https:// endpoint"),
        (f"&encryption-key={'k' * 32}&encryption-scope=s", "not both"),
    ],
)
def test_a_key_that_cannot_be_used_is_refused(options: str, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        open_storage(parse_storage(url_of("azblob", "http://127.0.0.1:1", "p", options)))
