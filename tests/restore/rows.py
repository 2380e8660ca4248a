"""Reads the visible data of a restored directory, using only RocksDB."""

from __future__ import annotations

from pathlib import Path

from rocksdict import AccessType, Options, Rdict

from bkctl.codec.memcomparable import decode

MAX_TS = (1 << 64) - 1


def rows_of(path: Path) -> dict[bytes, bytes]:
    """Return the newest visible value of each key in a restored RocksDB directory."""
    families = {name: Options(raw_mode=True) for name in Rdict.list_cf(str(path))}
    access = AccessType.read_only(False)
    db = Rdict(str(path), Options(raw_mode=True), column_families=families, access_type=access)
    rows: dict[bytes, bytes] = {}
    last = b""
    for data_key, record in db.get_column_family("write").items():
        assert isinstance(data_key, bytes)
        assert isinstance(record, bytes)
        if data_key[:-8] == last:
            continue
        last = data_key[:-8]
        if record[:1] != b"P":
            continue
        start_ts, at = _varint(record, 1)
        if record[at : at + 1] == b"v":
            rows[decode(last[1:])] = record[at + 2 : at + 2 + record[at + 1]]
        else:
            value = db.get_column_family("default")[last + (start_ts ^ MAX_TS).to_bytes(8, "big")]
            assert isinstance(value, bytes)
            rows[decode(last[1:])] = value
    db.close()
    return rows


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while data[at] & 0x80:
        number |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return number | data[at] << shift, at + 1
