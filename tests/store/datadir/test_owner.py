"""A directory belongs to a store only if one process holds its lock and listens at its address."""

import subprocess
import sys

import pytest
from msgspec.structs import replace

from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.open_and_link import is_open
from bkctl.store.datadir.owner import find_owner, wal_size
from bkctl.store.datadir.volume import Volume

OPTIONS = "compaction_style=kCompactionStyleLevel\n"
SERVER = """
import fcntl, socket, sys
fcntl.lockf(lock := open("LOCK", "w"), fcntl.LOCK_EX)
server = socket.create_server(("127.0.0.1", 0))
print("%s:%d" % server.getsockname(), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def serve(tmp_path):
    """Return a function that starts a stand-in for TiKV, and returns its layout and address."""
    servers = []

    def start(name):
        (folder := tmp_path / name).mkdir()
        (folder / "000007.log").write_bytes(bytes(1000))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        servers.append(subprocess.Popen([sys.executable, "-c", SERVER], cwd=folder, **pipes))
        layout = StoreLayout(folder, folder, recycles_wal=False, options=OPTIONS)
        return layout, servers[-1].stdout.readline().strip()

    yield start
    for each in servers:
        each.communicate()


def test_a_copy_that_another_server_uses_is_not_the_store(serve):
    (store, address), (copy, other) = serve("store"), serve("copy")
    owner = find_owner(store, {1: other, 4: address})
    assert (owner.store_id, wal_size(store)) == (4, 1000)
    assert find_owner(copy, {4: address}) is None
    assert find_owner(store, {4: address.replace("127.0.0.1", "127.0.0.2")}) is None


def test_a_flush_needs_free_space_and_level_compaction(serve, monkeypatch):
    store, address = serve("store")
    monkeypatch.setattr(Volume, "free", lambda self: self.capacity)
    owner = find_owner(store, {4: address})
    assert (owner.has_levels, owner.has_room) == (True, True)
    universal = replace(store, options=OPTIONS + "compaction_style=kCompactionStyleUniversal\n")
    assert not find_owner(universal, {4: address}).has_levels
    monkeypatch.setattr(Volume, "free", lambda self: self.reserve)
    assert not find_owner(store, {4: address}).has_room


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_a_running_store_is_recognized_on_any_system(serve, tmp_path, monkeypatch, platform):
    store, _ = serve("store")
    (tmp_path / "LOCK").touch()
    monkeypatch.setattr(sys, "platform", platform)
    assert (is_open(store.db_dir), is_open(tmp_path)) == (True, False)
