"""Tests finding the keys whose values are in missing or corrupt blob files."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.varint import encode_uvarint
from bkctl.keys import NO_KEYS, KeyRange
from bkctl.mvcc.check.lost_values import LostValues, find_lost_values
from bkctl.store.datadir.damage import ALL_DATA
from bkctl.store.datadir.layout import locate
from bkctl.store.db.database import Database
from bkctl.store.snapshot.snapshot import StoreSnapshot
from tests.store.titan.titan_store import TitanStore


def key(number: int) -> bytes:
    return b"k%04d" % number


def test_each_value_is_read_once_however_many_are_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with TitanStore(tmp_path / "store", per_file=100) as store:
        for number in range(300):
            store.default_record(key(number), 10, b"%04d" % number * 100)
            store.write_record(key(number), 11, b"P" + encode_uvarint(10))
        store.write_record(key(250), 12, b"no record")
    titandb = tmp_path / "store" / "titandb"
    (titandb / "000002.blob").unlink()
    damaged = bytearray((titandb / "000004.blob").read_bytes())
    damaged[damaged.index(b"0177" * 100)] ^= 1
    (titandb / "000004.blob").write_bytes(damaged)

    scans: list[str] = []
    scan_columns = Database.scan_columns

    def counted(self: Database, family: str, *bounds: bytes, **options: object) -> object:
        scans.append(family)
        return scan_columns(self, family, *bounds, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(Database, "scan_columns", counted)
    with StoreSnapshot(locate(tmp_path / "store"), salvages=True) as view:
        asked = LostValues(view.db_dir, view.source, ALL_DATA, NO_KEYS, 20)
        found = [keys for batch in find_lost_values(asked) for keys in batch]
    assert found == [KeyRange(key(a), key(b) + b"\0") for a, b in ((0, 99), (177, 177), (250, 250))]
    assert scans.count("default") < 6
