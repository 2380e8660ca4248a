"""Test the relay through which workers on other hosts use a local directory."""

from __future__ import annotations

import random

import pytest

from bkctl.errors import StorageError
from bkctl.storage.base import AlreadyExistsError, NotFoundError
from bkctl.storage.relay import RELAY_VARIABLE, RelayServer
from bkctl.storage.url import open_storage, parse_storage


@pytest.fixture
def relay(monkeypatch):
    with RelayServer() as server:
        monkeypatch.setenv(RELAY_VARIABLE, server.access_at(server.port))
        yield server


@pytest.mark.parametrize("size", [0, 1, (2 << 20) + 1])
def test_a_saved_file_arrives_and_can_be_read_back(relay, tmp_path, size):
    data, source = random.Random(size).randbytes(size), tmp_path / "file"
    source.write_bytes(data)
    with open_storage(relay.offer(parse_storage(str(tmp_path / "to")), tmp_path)) as storage:
        storage.save_files("b", {"1.sst": source})
        assert (tmp_path / "to" / "b" / "1.sst").read_bytes() == data
        assert [path.name for path in tmp_path.iterdir()] == ["to"]
        assert [(info.name, info.size) for info in storage.list("b")] == [("b/1.sst", size)]
        with storage.open("b/1.sst") as reader:
            assert (reader.size, reader.read_at(1, size)) == (size, data[1:])
        assert storage.url == f"local://{tmp_path}/to"


def test_errors_keep_their_class(relay, tmp_path):
    with open_storage(relay.offer(parse_storage(str(tmp_path)), tmp_path)) as storage:
        storage.create("a", b"1")
        with pytest.raises(AlreadyExistsError):
            storage.create("a", b"2")
        storage.delete("a")
        with pytest.raises(NotFoundError):
            storage.open("a")
        with pytest.raises(StorageError):
            storage.write("../outside", b"")
    assert not (tmp_path.parent / "outside").exists()


def test_a_storage_without_a_staging_directory_is_read_only(relay, tmp_path):
    (tmp_path / "a").write_bytes(b"1")
    with open_storage(relay.offer(parse_storage(str(tmp_path)), None)) as storage:
        with pytest.raises(StorageError, match="may only read"):
            storage.delete("a")
        assert storage.read("a") == b"1"


def test_a_client_without_the_secret_is_refused(relay, tmp_path, monkeypatch):
    monkeypatch.setenv(RELAY_VARIABLE, f"{relay.port}:wrong")
    spec = relay.offer(parse_storage(str(tmp_path)), tmp_path)
    with open_storage(spec) as storage, pytest.raises(StorageError, match="was lost"):
        storage.write("a", b"1")
    assert not list(tmp_path.iterdir())
