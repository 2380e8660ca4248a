"""Describe tables, and build the meta keys in which TiDB stores their definitions.

Source: TiDB's meta/model package, which defines the JSON field names.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np
from msgspec import Struct

from bkctl.bench.shop import encoding
from bkctl.codec.strings import ByteStrings
from bkctl.tidb.schema.table_info import NO_DEFAULT, NOT_NULL, PRIMARY, PUBLIC
from bkctl.tidb.tablecodec import hash_range, table_prefix

# MySQL's column types.
INT, BIGINT, DATETIME, VARCHAR, DECIMAL, TEXT, CHAR = 3, 8, 12, 15, 246, 252, 254
KEY_FLAGS = NOT_NULL | PRIMARY | NO_DEFAULT
"""The flags of a column of the primary key."""

_COMMON = {"charset": "utf8mb4", "collate": "utf8mb4_bin", "state": PUBLIC}


class ShopColumn(Struct, frozen=True):
    """A column. `length` is the maximum length of a text, or the digits of a number."""

    name: str
    kind: int
    length: int
    flags: int = 0


class ShopIndex(Struct, frozen=True):
    """A secondary index on the named columns."""

    columns: tuple[str, ...]
    is_unique: bool = False


class ShopTable(Struct, frozen=True):
    """A table. Its primary key, if any, is clustered, and consists of integer columns.

    The IDs of its columns and indexes are their positions, counted from 1.
    """

    id: int
    name: str
    columns: tuple[ShopColumn, ...]
    indexes: tuple[ShopIndex, ...] = ()

    @property
    def primary_key(self) -> tuple[str, ...]:
        """The names of the primary key's columns."""
        return tuple(column.name for column in self.columns if column.flags & PRIMARY)

    def column_id(self, name: str) -> int:
        """Return the ID of the column `name`."""
        return [column.name for column in self.columns].index(name) + 1


def definitions(database: str, database_id: int, tables: Sequence[ShopTable]) -> dict[bytes, bytes]:
    """Return the TiDB meta keys and values that define a database and its tables."""
    database_key = b"DB:%d" % database_id
    documents = {(b"DBs", database_key): {"id": database_id, "db_name": _name(database)} | _COMMON}
    for table in tables:
        documents[database_key, b"Table:%d" % table.id] = table_info(table)
    return {hash_range(*field)[0]: json.dumps(each).encode() for field, each in documents.items()}


def cluster_settings() -> dict[bytes, bytes]:
    """Return the key-value pairs of the table mysql.tidb, with the one setting that br checks."""
    columns = ShopColumn("VARIABLE_NAME", VARCHAR, 64), ShopColumn("VARIABLE_VALUE", VARCHAR, 1024)
    table = ShopTable(20, "tidb", columns)
    setting = {1: b"new_collation_enabled", 2: b"True"}
    row = encoding.rows({n: encoding.Texts(ByteStrings.of([text])) for n, text in setting.items()})
    key = table_prefix(table.id) + b"_r" + encoding.sortable(np.array([1])).tobytes()
    return definitions("mysql", 1, [table]) | {key: row[0]}


def table_info(table: ShopTable) -> dict[str, Any]:
    """Return the fields of a table's definition that determine how its rows are stored."""
    is_composite = len(table.primary_key) > 1
    indexes = [_index_info(table, n, index) for n, index in enumerate(table.indexes, 1)]
    if is_composite:
        primary = _index_info(table, len(indexes) + 1, ShopIndex(table.primary_key, is_unique=True))
        indexes.append(primary | {"idx_name": _name("PRIMARY"), "is_primary": True})
    return {
        "id": table.id,
        "name": _name(table.name),
        "cols": [_column_info(n, column) for n, column in enumerate(table.columns, 1)],
        "index_info": indexes,
        "partition": None,
        "pk_is_handle": len(table.primary_key) == 1,
        "is_common_handle": is_composite,
        "common_handle_version": int(is_composite),
        "max_col_id": len(table.columns),
        "max_idx_id": len(indexes),
        "version": 5,
        **_COMMON,
    }


def _column_info(column_id: int, column: ShopColumn) -> dict[str, object]:
    is_text = column.kind in (VARCHAR, TEXT, CHAR)
    return {
        "id": column_id,
        "name": _name(column.name),
        "offset": column_id - 1,
        "type": {
            "Tp": column.kind,
            "Flag": column.flags,
            "Flen": column.length,
            "Decimal": 2 if column.kind == DECIMAL else 0,
            "Charset": "utf8mb4" if is_text else "binary",
            "Collate": "utf8mb4_bin" if is_text else "binary",
        },
        "state": PUBLIC,
        "version": 2,
    }


def _index_info(table: ShopTable, index_id: int, index: ShopIndex) -> dict[str, object]:
    return {
        "id": index_id,
        "idx_name": _name(index.columns[0]),
        "idx_cols": [
            {"name": _name(name), "offset": table.column_id(name) - 1, "length": -1}
            for name in index.columns
        ],
        "state": PUBLIC,
        "index_type": 1,
        "is_unique": index.is_unique,
    }


def _name(name: str) -> dict[str, str]:
    return {"O": name, "L": name.lower()}
