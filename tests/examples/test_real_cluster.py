"""The recorded data is small, and says nothing about the machine that recorded it."""

import socket

import pytest
import zstandard
from rocksdict import DBCompressionType

from examples.real_cluster import REAL, main
from tests.integration.record.check import MAX_BYTES, machine_traces, size_of
from tests.integration.record.files import pack
from tests.sst.rocks import write_sst


def test_the_data_is_within_its_size_limit():
    assert 0 < size_of(REAL) <= MAX_BYTES


@pytest.mark.thorough
@pytest.mark.parametrize("name", sorted(path.name for path in REAL.iterdir() if path.is_dir()))
def test_the_data_has_no_traces_of_a_machine(name):
    assert machine_traces(REAL / name) == []


def test_traces_are_found_in_compressed_files(tmp_path):
    store = tmp_path / "tikv1"
    store.mkdir()
    value = b"/home me/ann /home/ann " * 50
    write_sst(store / "1.sst", [(b"key", value)], compression=DBCompressionType.zstd())
    assert b"/home/ann" not in (store / "1.sst").read_bytes()
    (store / "2.log").write_bytes(zstandard.compress(b"") + zstandard.compress(b"host:db7, pid:1"))
    (store / "last_tikv.toml").write_text('a = "/srv/tikv/shop"\nb = "/builds/tikv"')
    pack(tmp_path / "stores.tar.zst", [store])
    assert set(machine_traces(tmp_path, ["builds"])) == {
        "1.sst: /home/ann",
        f"1.sst: {socket.gethostname()}",
        "2.log: db7",
        "last_tikv.toml: /builds/tikv",
    }


@pytest.mark.parametrize("action", ["unpack", "damage", "compare"])
def test_another_directory_is_refused(tmp_path, capsys, action):
    with pytest.raises(SystemExit, match="2"):
        main([action, str(tmp_path)])
    assert str(tmp_path) in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
