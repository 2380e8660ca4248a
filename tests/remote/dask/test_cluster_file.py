"""Test parsing of the --cluster file, and its one-line error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.errors import UsageError
from bkctl.remote.dask.cluster_file import read_cluster
from bkctl.store.open_store import SourceOptions

GOOD = """
[stores]
4 = "/data/tikv-4"
5 = {path = "/data/tikv-5", raft-dir = "/log/5", wal-dir = "/wal/5", master-key = "/key"}

[[store]]
id = 4
worker = "spare-*"
path = "/mnt/copy-of-4"
[[store]]
id = 6
worker = "node-6"
path = "/data/6"
work-dir = "/scratch"
"""


def test_each_worker_has_paths_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "c.toml").write_text(GOOD)
    stores = {store.id: store for store in read_cluster(tmp_path / "c.toml")}
    assert list(stores) == [4, 5, 6]
    usual = SourceOptions(Path("x"), work_dir=Path("/tmp"))
    at = stores[4].options_on(usual, "tcp://10.0.0.1:1", "node-1")
    assert at == SourceOptions(Path("/data/tikv-4"), work_dir=Path("/tmp"))
    spare = stores[4].options_on(usual, "spare-2", "node-1")
    assert spare is not None
    assert spare.path == Path("/mnt/copy-of-4")
    five = stores[5].options_on(usual, "any")
    assert five is not None
    found = five.path, five.raft_dir, five.wal_dir, five.master_key
    assert found == tuple(map(Path, ("/data/tikv-5", "/log/5", "/wal/5", "/key")))
    assert stores[6].options_on(usual, "node-5") is None
    six = stores[6].options_on(usual, "node-6")
    assert six is not None
    assert six.work_dir == Path("/scratch")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "lists no stores"),
        ("[stores]\n", "lists no stores"),
        ("nonsense", "not valid TOML"),
        ("a." * 50_000 + "b = 1", "more than 64 dots"),
        ("a = " + "[" * 50_000, "not valid TOML"),
        ("a = " + "9" * 50_000, "not valid TOML"),
        ("[store]\nid = 1\n", "unknown or invalid section 'store'"),
        ("[other]\n", "unknown or invalid section 'other'"),
        ("store = [1]\n", "store 1 is not a TOML table"),
        ('[stores]\nx = "/a"\n', "invalid store ID 'x'"),
        ('[stores]\n0 = "/a"\n', "invalid store ID '0'"),
        (f'[stores]\n{"9" * 5000} = "/a"\n', "invalid store ID"),
        ("[stores]\n1 = 2\n", "must be a path, or a TOML table"),
        ('[stores]\n1 = "a"\n', "must be an absolute path"),
        ('[stores]\n1 = {paths = "/a"}\n', "unknown key 'paths'"),
        ("[stores]\n1 = {path = 3}\n", "path must be a non-empty string"),
        (
            '[stores]\n1 = {wal-dir = "/a"}\n',
            "the key 'path' (the store's data directory) is missing",
        ),
        ('[[store]]\npath = "/a"\n', "invalid store ID 'None'"),
        ('[[store]]\nid = true\npath = "/a"\n', "invalid store ID 'True'"),
    ],
)
def test_invalid_file_is_reported_in_one_line(tmp_path: Path, text: str, said: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(text)
    with pytest.raises(UsageError) as caught:
        read_cluster(path)
    assert said in str(caught.value)
    assert str(path) in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1
    assert len(str(caught.value)) < 300


def test_missing_binary_or_oversized_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    with pytest.raises(UsageError, match="cannot read"):
        read_cluster(path)
    path.write_bytes(b"\xff\xffx")
    with pytest.raises(UsageError, match="not UTF-8"):
        read_cluster(path)
    path.write_bytes(b"#" * (2 << 20))
    with pytest.raises(UsageError, match="cannot read"):
        read_cluster(path)
