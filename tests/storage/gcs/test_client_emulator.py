"""STORAGE_EMULATOR_HOST selects an emulator, and no test can reach a metadata server."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from google.auth.compute_engine import _metadata

from bkctl.errors import UsageError
from bkctl.storage.gcs.backend import open_bucket
from bkctl.storage.url import parse_storage
from tests.storage.clouds import Endpoints
from tests.storage.servers import free_port

pytestmark = pytest.mark.xdist_group("object-stores")


@pytest.fixture(autouse=True)
def credentials_must_not_be_searched(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail before any request if bkctl is about to use the real service."""
    monkeypatch.setattr("google.auth.default", lambda **_: pytest.fail("searched for credentials"))


@pytest.mark.parametrize("form", ["{}", "http://{}", "http://{}/", "http://{}/storage/v1/"])
def test_requests_go_to_the_emulator(
    form: str, endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    server = endpoints["gcs"]
    url = f"gcs://bucket/emulator-{tmp_path.name}"
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", form.format(server.removeprefix("http://")))
    with open_bucket(parse_storage(f"{url}?credentials-file={tmp_path}/unused.json")) as storage:
        storage.write("object", b"content")
    # The endpoint option takes precedence over the variable.
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", f"127.0.0.1:{free_port()}")
    with open_bucket(parse_storage(f"{url}?endpoint={server}")) as storage:
        assert storage.read("object") == b"content"


@pytest.mark.parametrize(
    "value", ["ftp://127.0.0.1", "http://", "127.0.0.1:port", "http://[::1", "a:HIDDEN@127.0.0.1"]
)
def test_an_invalid_address_is_refused(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", value)
    with pytest.raises(UsageError, match="STORAGE_EMULATOR_HOST is not a valid address") as raised:
        open_bucket(parse_storage("gcs://bucket"))
    assert "HIDDEN" not in str(raised.value)


def test_metadata_servers_are_disabled_for_the_whole_suite() -> None:
    assert os.environ["AWS_EC2_METADATA_DISABLED"] == "true"
    assert not _metadata.is_on_gce(lambda **_: pytest.fail("asked the metadata server"))  # type: ignore[no-untyped-call]
