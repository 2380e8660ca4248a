"""Builds a store with values and definitions that a careless load would silently change."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

from examples.tikv_store import TikvStore
from tests.tidb.made import Json, MadeTidb, column, index, name_of, number, row_key, row_v2
from tests.tidb.sql_json import DATE, DATETIME, OPAQUE, TIME, Special, stored_json
from tests.tidb.sql_values import BIT, DOUBLE, ENUM, FLOAT, JSON, TIMESTAMP, VARCHAR
from tests.tidb.stores import START_TS

HOSTILE = "a'b\"c`d $(touch x) \\ */ ;\n$1 é"
"""A name that is special to the shell, SQL, TOML and Lightning's file rules."""

LONG = "表" * 63 + "%"
"""With the name of its database, this name is too long for a file name."""

LONG_DATABASE = "a database with a long name"
LATIN1 = [b"\xe9\xff\\'\"", "é中".encode(), b"plain", None]
TEXTS = ['中文\\"', "\\N", "NULL", "a\r\nb\0\x1a\t ", ""]
LARGEST_FLOAT = struct.unpack("<f", b"\xff\xff\x7f\x7f")[0]
FLOATS = [
    *(LARGEST_FLOAT, -LARGEST_FLOAT, 2.0**-149, -(2.0**-149), 2.0**-126),
    *(1.234567807609214e20, 1.234567791249604e-20, 7.038530691851209e-26),
]
"""The last one becomes its neighbor if its shortest text is first parsed as a DOUBLE."""
DOUBLES = [1.2345678901234567e-15, 0.1 + 0.2, 1.7976931348623157e308, 5e-324]
PAID = "2026-10-25 00:30:00"
SEQUENCES = {
    # name: (start, increment, cycles, last allocated value, the next three values)
    "down": (50, -2, False, 46, [44, 42, 40]),
    "negative": (-50, 3, False, -45, [-44, -41, -38]),
    "at_zero": (4, -2, False, 0, [-2, -4, -6]),
    "unused": (7, 5, True, 6, [7, 12, 17]),
    "at_end": (1, 10, True, 91, [-99, -89, -79]),
    "cycled": (50, 10, True, -89, [-79, -69, -59]),
}

_BIGINT, _ID_FLAGS, _AUTO_INCREMENT = 8, 3, 512
_MIDNIGHT = 2020 << 50 | 1 << 46 | 2 << 41
_DOCUMENT = {
    "double": 10.0,
    "integer": 10,
    "*/ ' \\ \" é": [Special(DATE, struct.pack("<Q", _MIDNIGHT), "")],
    "datetime": Special(DATETIME, struct.pack("<Q", _MIDNIGHT | 3 << 36), ""),
    "time": Special(TIME, struct.pack("<qI", -5 * 10**9, 6), ""),
    "bytes": Special(OPAQUE, b"\xfd\x02\x00\xff", ""),
    "fixed": Special(OPAQUE, b"\xfe\x02\x00\xff", ""),
}


def make_awkward(path: Path) -> Path:
    """Write the store, and return its directory."""
    with TikvStore(path) as store:
        tidb = MadeTidb(store, START_TS)
        with store.batched():
            _write(tidb)
        store.set_regions([(2, b"", b"", 5)])
    return path


def _write(tidb: MadeTidb) -> None:
    for name in ("shop", HOSTILE.replace("\n", ""), LONG_DATABASE):
        tidb.create_database(name)
    paid = (((2026 * 13 + 10) << 5 | 25) << 17 | 30 << 6) << 24
    _table(
        tidb,
        "orders",
        _AUTO_INCREMENT,
        customer=(_type(VARCHAR, "gbk"), [each.encode() for each in TEXTS]),
        details=(_type(JSON), [stored_json(_DOCUMENT)]),
        paid=(_type(TIMESTAMP), [struct.pack("<Q", paid), b"\0"]),
    )
    ttl = {"column": name_of("at"), "interval_expr": "1", "interval_time_unit": 5, "enable": True}
    expiring = _table(tidb, "expiring", at=(_type(TIMESTAMP), [struct.pack("<Q", paid)]))
    _redefine(tidb, expiring, ttl_info=ttl)
    _table(tidb, "latin", v=(_type(VARCHAR, "latin1"), LATIN1))
    _table(tidb, "bits", v=(_type(BIT, Flen=8), [b"1", b"\0", b"\\", b"\xff", b"B"]))
    _table(
        tidb,
        "reals",
        f=(_type(FLOAT, Flen=12, Decimal=-1), list(map(_real, FLOATS))),
        d=(_type(DOUBLE, Flen=22, Decimal=-1), list(map(_real, DOUBLES))),
    )
    names = _type(ENUM, "utf8mb4", Elems=["2", "1", "é"])
    _table(tidb, "enums", v=(names, [b"\1", b"\0", b"\2", b"\3", None]))
    text = _type(VARCHAR, "utf8mb4")
    _table(tidb, HOSTILE, 0, HOSTILE.replace("\n", ""), **{HOSTILE: (text, [b"x"])})
    _table(tidb, "invalid", v=(text, [b"a\xffb"]))
    _table(tidb, LONG, 0, LONG_DATABASE, v=(text, [b"y"]))
    _redefine(tidb, _table(tidb, "random", v=(text, [b"z"])), auto_random_bits=5)
    key = index(1, "PRIMARY") | {"is_primary": True, "is_unique": True}
    key["idx_cols"] = [{"name": name_of("id"), "offset": 0, "length": -1}]
    _redefine(tidb, _table(tidb, "heap"), pk_is_handle=False, index_info=[key])
    for name, (start, increment, cycles, last, _) in SEQUENCES.items():
        sequence = {
            "sequence_start": start,
            "sequence_cache": True,
            "sequence_cycle": cycles,
            "sequence_min_value": -99,
            "sequence_max_value": 99,
            "sequence_increment": increment,
            "sequence_cache_value": 2,
        }
        created = tidb.create_table("shop", name, sequence=sequence, cols=None)
        tidb.count("shop", "SID", created["id"], last)
        if name == "cycled":
            tidb.count("shop", "SequenceCycle", created["id"], 1)


def _table(
    tidb: MadeTidb, name: str, id_flag: int = 0, database: str = "shop", /, **columns: Any
) -> Json:
    """Create a table with rows whose `id` starts at 0, and return its TableInfo.

    `columns` maps each further column's name to its type and its stored values.
    """
    cols = [column(1, "id", _ID_FLAGS | id_flag, _BIGINT)]
    for column_id, (column_name, (kind, _)) in enumerate(columns.items(), 2):
        made = column(column_id, column_name)
        cols.append(made | {"type": made["type"] | kind, "default": None})
    table = tidb.create_table(database, name, cols=cols, max_col_id=len(cols), comment="")
    values = [dict(enumerate(stored)) for _, stored in columns.values()]
    for row in range(max(map(len, values), default=0)):
        cells = {column_id: each.get(row) for column_id, each in enumerate(values, 2)}
        tidb.put(row_key(table["id"], number(row)), row_v2(cells))
    return table


def _redefine(tidb: MadeTidb, table: Json, **changes: Any) -> None:
    tidb.write_table("shop", table | changes)


def _type(kind: int, charset: str = "binary", **more: Any) -> Json:
    collation = charset if charset == "binary" else f"{charset}_bin"
    return {"Tp": kind, "Charset": charset, "Collate": collation, **more}


def _real(value: float) -> bytes:
    bits = int.from_bytes(struct.pack(">d", value), "big")
    return (bits | 1 << 63 if value >= 0 else ~bits % (1 << 64)).to_bytes(8, "big")
