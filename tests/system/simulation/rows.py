"""Reads the data that TiKV would see in a restored directory at a timestamp, using only RocksDB."""

from __future__ import annotations

from pathlib import Path

from rocksdict import AccessType, Options, Rdict

_MAX_TS = (1 << 64) - 1


def rows_of(path: Path, ts: int) -> dict[bytes, bytes]:
    """All keys and values as of `ts`."""
    families = {name: Options(raw_mode=True) for name in Rdict.list_cf(str(path))}
    access = AccessType.read_only(False)
    db = Rdict(str(path), Options(raw_mode=True), column_families=families, access_type=access)
    rows: dict[bytes, bytes] = {}
    decided: set[bytes] = set()
    for stored, record in db.get_column_family("write").items():
        assert isinstance(stored, bytes)
        assert isinstance(record, bytes)
        key, commit_ts = stored[:-8], _MAX_TS - int.from_bytes(stored[-8:], "big")
        if key in decided or commit_ts > ts or record[:1] not in b"PD":
            continue
        decided.add(key)
        if record[:1] == b"D":
            continue
        start_ts, at = _varint(record, 1)
        if record[at : at + 1] == b"v":
            rows[_raw(key)] = record[at + 2 : at + 2 + record[at + 1]]
        else:
            value = db.get_column_family("default")[key + (_MAX_TS - start_ts).to_bytes(8, "big")]
            assert isinstance(value, bytes)
            rows[_raw(key)] = value
    db.close()
    return rows


def _raw(stored: bytes) -> bytes:
    """Decode a data key: remove its `z` prefix and its memcomparable encoding."""
    out = b""
    for at in range(1, len(stored), 9):
        out += stored[at : at + 8 - (255 - stored[at + 8])]
    return out


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while data[at] & 0x80:
        number |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return number | data[at] << shift, at + 1
