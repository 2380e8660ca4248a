"""A fake TiDB that writes schemas, counters, rows and indexes into a store as TiDB does.

It encodes keys and rows independently of the code under test, and records the data at every
timestamp, so that a backup can be compared with it.
"""

from __future__ import annotations

import copy
import json
import struct
from dataclasses import dataclass, field
from typing import Any

from examples.tikv_store import TikvStore

PUBLIC, WRITE_REORG = 5, 4
Json = dict[str, Any]


def eb(data: bytes) -> bytes:
    """TiDB's EncodeBytes."""
    out = b""
    while True:
        group, data = data[:8], data[8:]
        out += group.ljust(8, b"\0") + bytes([247 + len(group)])
        if len(group) < 8:
            return out


def number(value: int) -> bytes:
    """TiDB's EncodeInt."""
    return struct.pack(">Q", (value + (1 << 63)) % (1 << 64))


def meta_key(key: bytes, name: bytes) -> bytes:
    return b"m" + eb(key) + struct.pack(">Q", ord("h")) + eb(name)


def value_key(key: bytes) -> bytes:
    return b"m" + eb(key) + struct.pack(">Q", ord("s"))


def row_key(table_id: int, handle: bytes) -> bytes:
    return b"t" + number(table_id) + b"_r" + handle


def index_key(table_id: int, index_id: int, values: bytes) -> bytes:
    return b"t" + number(table_id) + b"_i" + number(index_id) + values


def row_v2(columns: dict[int, bytes | None]) -> bytes:
    """A row of format 2, with small or large ids as needed."""
    valued = sorted(each for each, value in columns.items() if value is not None)
    nulls = sorted(each for each, value in columns.items() if value is None)
    ends, data = [], b""
    for each in valued:
        data += columns[each] or b""
        ends.append(len(data))
    large = max([*columns, 0]) > 255 or len(data) > 65535
    ids, offsets = ("<%dI", "<%dI") if large else ("<%dB", "<%dH")
    head = struct.pack("<BBHH", 128, int(large), len(valued), len(nulls))
    names = struct.pack(ids % len(columns), *valued, *nulls)
    return head + names + struct.pack(offsets % len(ends), *ends) + data


def row_v1(columns: dict[int, bytes | None]) -> bytes:
    """A row of format 1."""
    out = b""
    for each, value in columns.items():
        out += b"\x08" + _varint(each)
        out += b"\0" if value is None else b"\x02" + _varint(len(value)) + value
    return out


def _varint(value: int) -> bytes:
    value, out = value * 2 if value >= 0 else -value * 2 - 1, b""
    while value > 127:
        out, value = out + bytes([value % 128 + 128]), value // 128
    return out + bytes([value])


def name_of(text: str) -> Json:
    return {"O": text, "L": text.lower()}


def column(column_id: int, name: str, flag: int = 0, kind: int = 15) -> Json:
    return {
        "id": column_id,
        "name": name_of(name),
        "offset": column_id - 1,
        "origin_default": None,
        "origin_default_bit": None,
        "default": "<a & b>" if not flag else None,
        "default_bit": None,
        "default_is_expr": False,
        "generated_expr_string": "",
        "generated_stored": False,
        "dependences": None,
        "type": {
            "Tp": kind,
            "Flag": flag,
            "Flen": 64,
            "Decimal": 0,
            "Charset": "utf8mb4",
            "Collate": "utf8mb4_bin",
            "Elems": None,
            "ElemsIsBinaryLit": None,
            "Array": False,
        },
        "state": PUBLIC,
        "comment": "",
        "hidden": False,
        "change_state_info": None,
        "version": 2,
    }


def index(index_id: int, name: str, state: int = PUBLIC, *, is_global: bool = False) -> Json:
    return {
        "id": index_id,
        "idx_name": name_of(name),
        "tbl_name": name_of(""),
        "idx_cols": [{"name": name_of("v"), "offset": 1, "length": -1}],
        "state": state,
        "backfill_state": 0,
        "comment": "",
        "index_type": 1,
        "is_unique": False,
        "is_primary": False,
        "is_invisible": False,
        "is_global": is_global,
        "mv_index": False,
    }


def table_info(table_id: int, name: str, **more: Any) -> Json:
    """A TableInfo with all fields that a recent TiDB writes, and an unset one of a later TiDB."""
    info: Json = {
        "id": table_id,
        "name": name_of(name),
        "charset": "utf8mb4",
        "collate": "utf8mb4_bin",
        "cols": [column(1, "id", 515, 8), column(2, "v")],
        "index_info": None,
        "constraint_info": None,
        "fk_info": None,
        "state": PUBLIC,
        "pk_is_handle": True,
        "is_common_handle": False,
        "common_handle_version": 0,
        "comment": f"«{name}» \u2028 \U0001f600",
        "auto_inc_id": 0,
        "auto_id_cache": 0,
        "auto_rand_id": 0,
        "max_col_id": 2,
        "max_idx_id": 3,
        "max_fk_id": 0,
        "max_cst_id": 0,
        "update_timestamp": 455_555_555_555_555_555,
        "ShardRowIDBits": 0,
        "max_shard_row_id_bits": 0,
        "auto_random_bits": 0,
        "auto_random_range_bits": 0,
        "pre_split_regions": 0,
        "partition": None,
        "compression": "",
        "view": None,
        "sequence": None,
        "Lock": None,
        "version": 5,
        "tiflash_replica": None,
        "is_columnar": False,
        "temp_table_type": 0,
        "cache_table_status": 1,
        "policy_ref_info": None,
        "stats_options": None,
        "exchange_partition_info": None,
        "ttl_info": None,
        "revision": 1,
        "yet_unknown": None,
    }
    return info | more


def partitioned(ids: list[int]) -> Json:
    definitions = [
        {"id": each, "name": name_of(f"P{n}"), "less_than": [str(n)], "policy_ref_info": None}
        for n, each in enumerate(ids)
    ]
    return {"type": 1, "expr": "`id`", "columns": [], "enable": True, "definitions": definitions}


def sequence_info(**more: Any) -> Json:
    """Return a SequenceInfo; the arguments are its fields without the prefix `sequence_`."""
    fields = {"start": 1, "min_value": 1, "max_value": 100, "increment": 1, "cache_value": 0}
    fields |= {"cache": False, "cycle": False, **more}
    return {f"sequence_{name}": value for name, value in fields.items()}


@dataclass
class Moment:
    """The fake TiDB's state at one timestamp: its key-value pairs, databases and tables."""

    pairs: dict[bytes, bytes] = field(default_factory=dict)
    databases: dict[str, Json] = field(default_factory=dict)
    tables: dict[tuple[str, str], Json] = field(default_factory=dict)


class MadeTidb:
    """A fake TiDB that writes into a store; `at` returns its state at a timestamp."""

    def __init__(
        self,
        store: TikvStore,
        ts: int,
        collations: str | None = "True",
        *,
        clustered: bool = False,
        first_id: int = 100,
    ) -> None:
        self.store, self.ts = store, ts
        self.now = Moment()
        self.moments: list[tuple[int, Moment]] = []
        self.next_id = first_id
        self._write_next_id()
        self.create_database("mysql", 1)
        self._make_mysql_tidb(collations, clustered=clustered)
        self.create_database("test", 2)

    def put(self, raw_key: bytes, value: bytes | None) -> None:
        """Commit a put of one key, or a delete if `value` is None."""
        self.ts += 10
        if value is None:
            self.store.must_prewrite_delete(raw_key, raw_key, self.ts)
            self.now.pairs.pop(raw_key, None)
        else:
            self.store.must_prewrite_put(raw_key, value, raw_key, self.ts)
            self.now.pairs[raw_key] = value
        self.store.must_commit(raw_key, self.ts, self.ts + 1)

    def mark(self) -> int:
        """Record the current state, and return a timestamp at which all writes are visible."""
        self.ts += 10
        moment = Moment(
            dict(self.now.pairs), dict(self.now.databases), copy.deepcopy(self.now.tables)
        )
        self.moments.append((self.ts, moment))
        return self.ts

    def at(self, ts: int) -> Moment:
        return dict(self.moments)[ts]

    def new_id(self) -> int:
        self.next_id += 1
        self._write_next_id()
        return self.next_id

    def _write_next_id(self) -> None:
        self.put(value_key(b"NextGlobalID"), b"%d" % self.next_id)

    def create_database(self, name: str, database_id: int = 0) -> None:
        database_id = database_id or self.new_id()
        info = {
            "id": database_id,
            "db_name": name_of(name),
            "charset": "utf8mb4",
            "collate": "utf8mb4_bin",
            "state": PUBLIC,
            "policy_ref_info": None,
        }
        self.now.databases[name] = info
        self.put(meta_key(b"DBs", b"DB:%d" % database_id), _json(info))

    def drop_database(self, name: str) -> None:
        for database, table in list(self.now.tables):
            if database == name:
                self.drop_table(database, table)
        database_id = self.now.databases.pop(name)["id"]
        self.put(meta_key(b"DBs", b"DB:%d" % database_id), None)

    def write_table(self, database: str, info: Json) -> None:
        """Create a table, or change its TableInfo."""
        self.now.tables[database, info["name"]["O"]] = info
        self.put(self._table_key(database, info), _json(info))

    def create_table(self, database: str, name: str, **more: Any) -> Json:
        info = table_info(self.new_id(), name, **more)
        self.write_table(database, info)
        return info

    def drop_table(self, database: str, name: str) -> None:
        """Drop a table; its rows stay until they are collected."""
        info = self.now.tables.pop((database, name))
        self.put(self._table_key(database, info), None)

    def count(self, database: str, kind: str, table_id: int, value: int) -> None:
        """Set a counter of a table: TID, IID, TARID or SID."""
        key = b"DB:%d" % self.now.databases[database]["id"]
        self.put(meta_key(key, f"{kind}:{table_id}".encode()), str(value).encode())

    def insert(
        self, table_id: int, handle: int, value: bytes, indexes: tuple[int, ...] = ()
    ) -> None:
        self.put(row_key(table_id, number(handle)), row_v2({2: value}))
        for each in indexes:
            entry = b"\x01" + eb(value[:20]) + b"\x03" + number(handle)
            self.put(index_key(table_id, each, entry), b"0")

    def _table_key(self, database: str, info: Json) -> bytes:
        key = b"DB:%d" % self.now.databases[database]["id"]
        return meta_key(key, b"Table:%d" % info["id"])

    def _make_mysql_tidb(self, collations: str | None, *, clustered: bool) -> None:
        """Create the settings table mysql.tidb, with a clustered key or with row IDs."""
        names = ("VARIABLE_NAME", "VARIABLE_VALUE", "COMMENT")
        info = table_info(
            20,
            "tidb",
            cols=[column(number_, name) for number_, name in enumerate(names, 1)],
            pk_is_handle=False,
            is_common_handle=clustered,
        )
        self.write_table("mysql", info)
        settings: dict[str, str] = {"bootstrapped": "True", "tidb_server_version": "180"}
        if collations is not None:
            settings["new_collation_enabled"] = collations
        for handle, (name, value) in enumerate(settings.items(), 1):
            row: dict[int, bytes | None] = {2: value.encode(), 3: None}
            if clustered:
                self.put(row_key(20, b"\x01" + eb(name.encode())), row_v2(row))
            else:
                self.put(row_key(20, number(handle)), row_v1({1: name.encode(), **row}))


def _json(document: Json) -> bytes:
    """Serialize a document as Go's JSON encoder does."""
    text = json.dumps(document, separators=(",", ":"), ensure_ascii=False)
    for character in "<>&\u2028":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return text.encode()
