"""The hosts of a topology use the coordinator's key without having its file."""

from __future__ import annotations

import json

import pytest
from google.auth.credentials import AnonymousCredentials
from google.auth.exceptions import DefaultCredentialsError

from bkctl.errors import StorageError
from bkctl.remote.topology.executor import _storage_environment
from bkctl.storage.gcs.client import open_session
from bkctl.storage.on_host import HOST_VARIABLE
from bkctl.storage.url import parse_storage

SERVICE = "https://storage.googleapis.com"


def login(name):
    secrets = {"client_secret": "dummy", "refresh_token": "dummy"}
    return json.dumps({"type": "authorized_user", "client_id": name, **secrets})


@pytest.fixture
def key(tmp_path, monkeypatch):
    path = tmp_path / "key.json"
    path.write_text(login("coordinator"))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(path))
    monkeypatch.setattr("google.auth.default", lambda **_: ("the host's role", None))
    return path


def move_to_host(url, key, monkeypatch):
    spec = parse_storage(url)
    for name, value in _storage_environment([spec]).items():
        monkeypatch.setenv(name, value)
    key.unlink()
    return spec


def test_the_default_key_is_sent_but_not_used_for_an_emulator(key, monkeypatch):
    spec = move_to_host("gs://bucket", key, monkeypatch)
    assert open_session(spec, SERVICE).credentials.client_id == "coordinator"
    assert isinstance(open_session(spec, "http://127.0.0.1:1").credentials, AnonymousCredentials)


def test_the_key_in_the_url_is_used_unless_the_host_has_its_own(key, monkeypatch):
    spec = move_to_host(f"gcs://bucket?credentials-file={key}", key, monkeypatch)
    assert open_session(spec, SERVICE).credentials.client_id == "coordinator"
    key.write_text(login("host"))
    assert open_session(spec, SERVICE).credentials.client_id == "host"


@pytest.mark.parametrize("content", ["{", "[1]", '{"credential_source": {"file": "token"}}'])
def test_a_file_that_cannot_work_on_a_host_is_not_sent(key, monkeypatch, content):
    key.write_text(content)
    spec = move_to_host("gcs://bucket", key, monkeypatch)
    assert open_session(spec, SERVICE).credentials == "the host's role"


def test_a_host_without_credentials_does_not_advise_what_is_set(key, monkeypatch):
    def find_none(**_):
        raise DefaultCredentialsError

    key.write_text('{"credential_source": {"file": "token"}}')
    spec = move_to_host("gcs://bucket", key, monkeypatch)
    monkeypatch.setattr("google.auth.default", find_none)
    monkeypatch.setenv(HOST_VARIABLE, '{"name": "tikv-1"}')
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(StorageError, match="on host tikv-1; set up credentials on that host"):
        open_session(spec, SERVICE)


def test_no_key_is_sent_for_another_storage(key):
    assert _storage_environment([parse_storage("/backups")]) == {}
