"""Queries on a store snapshot other than scans."""

from __future__ import annotations

from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from bkctl.errors import CorruptionError, TempSpaceError
from bkctl.store.db.database import Database


def make(path: Path) -> Path:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    db = Rdict(str(path), options)
    for number in range(1000):
        db[b"%04d" % number] = b"value" * 20
    db.flush()
    for number in range(400, 500):
        del db[b"%04d" % number]
    db.close()
    return path


@pytest.mark.parametrize(
    ("lower", "upper", "last"),
    [
        (b"", b"\xff", b"0999"),
        (b"0100", b"0200", b"0199"),
        (b"0100", b"0500", b"0399"),
        (b"0400", b"0500", None),
        (b"0300", b"0300\x00", b"0300"),
        (b"1000", b"\xff", None),
    ],
)
def test_the_last_key_of_a_range(
    tmp_path: Path, lower: bytes, upper: bytes, last: bytes | None
) -> None:
    path = make(tmp_path / "db")
    database = Database(path, path)
    try:
        assert database.last_key("default", lower, upper) == last
    finally:
        database.close()


def test_corruption_is_not_mistaken_for_the_end_of_a_range(tmp_path: Path) -> None:
    path = make(tmp_path / "db")
    table = max(path.glob("*.sst"), key=lambda path: path.stat().st_size)
    content = bytearray(table.read_bytes())
    for place in range(100, len(content) // 2, 100):
        content[place] ^= 0xFF
    table.write_bytes(content)
    database = Database(path, path)
    try:
        with pytest.raises(CorruptionError, match="db"):
            database.last_key("default", b"0100", b"0200")
    finally:
        database.close()


@pytest.mark.parametrize("kind", [IndexError, MemoryError])
def test_only_an_error_of_rocksdb_is_corruption(tmp_path, monkeypatch, kind):
    with pytest.raises(CorruptionError, match="RocksDB cannot read"):
        Database(tmp_path, tmp_path)
    Rdict(str(tmp_path)).close()

    def fail(**_):
        raise kind

    monkeypatch.setattr("bkctl.store.db.database.rocksdb_options", fail)
    with pytest.raises(kind):
        Database(tmp_path, tmp_path)


def test_a_work_directory_that_is_not_utf_8_is_not_corruption(tmp_path):
    with pytest.raises(TempSpaceError, match="not valid UTF-8"):
        Database(tmp_path / "\udcff", tmp_path)
