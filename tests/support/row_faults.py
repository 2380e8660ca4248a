"""Seeded faults in the rows and index entries of a real TiDB's tables, with valid checksums.

Entries are decoded here without bkctl's code, so that the expected rows are independent of it.
"""

from __future__ import annotations

import json
import random
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bkctl.codec.proto import backup_pb2
from bkctl.mvcc.format.keys import versioned_key
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import part_of
from tests.support.br.archives import BrArchive
from tests.support.console import bkctl
from tests.support.handmade_backups import put
from tests.support.real_stores import unpack
from tests.tidb.stores import pairs_of

FAULTS = ("drop", "leave", "repoint", "remove_row", "change_row", "change_entry", "add")
KINDS = (
    *("unique", "non-unique", "multi-column", "bin", "ci"),
    *("common handle", "partitioned", "global", "prefix", "expression"),
)
_PRIMARY_KEY, _HEAD = 2, 19


@dataclass(frozen=True)
class Entry:
    """An entry of the index with the definition `index`, which points to the row `row_key`.

    The row's handle is at offset `at` of the key if `in_key`, and otherwise of the value.
    """

    index: dict[str, Any]
    key: bytes
    value: bytes
    row_key: bytes
    in_key: bool
    at: int

    @property
    def name(self) -> str:
        return self.index["idx_name"]["O"]

    @property
    def indexed(self) -> bytes:
        return self.key[_HEAD : self.at if self.in_key else None]

    def pointing_to(self, row_key: bytes, is_common: bool) -> tuple[bytes, bytes]:
        """Return the entry's key and value, changed to point to `row_key` in the same partition."""
        handle, rest = row_key[11:], self.value[self.at + len(self.row_key) - 11 :]
        if self.in_key:
            return self.key[: self.at] + (handle if is_common else b"\3" + handle), self.value
        if is_common:
            return self.key, self.value[: self.at - 2] + len(handle).to_bytes(
                2, "big"
            ) + handle + rest
        return self.key, self.value[: self.at] + _flipped(handle, 0, 0x80) + rest


@dataclass
class RealTable:
    """A table with its definition, as br records it, and all of its pairs."""

    database: dict[str, Any]
    info: dict[str, Any]
    pairs: dict[bytes, bytes]
    entries: list[Entry] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.info["name"]["O"]

    def columns(self, index: dict[str, Any]) -> list[dict[str, Any]]:
        return [self.info["cols"][each["offset"]] for each in index["idx_cols"]]

    def kinds(self, index: dict[str, Any]) -> set[str]:
        """Return the categories that an index belongs to."""
        collations = [each["type"]["Collate"] for each in self.columns(index)]
        kinds = {
            "unique": index["is_unique"],
            "non-unique": not index["is_unique"],
            "multi-column": len(collations) > 1,
            "bin": any(each.endswith("_bin") for each in collations),
            "ci": any(each.endswith("_ci") for each in collations),
            "common handle": self.info["is_common_handle"],
            "partitioned": self.info["partition"] and not index["is_global"],
            "global": index["is_global"],
            "prefix": any(each["length"] > 0 for each in index["idx_cols"]),
            "expression": any(map(_is_virtual, self.columns(index))),
        }
        return {kind for kind, applies in kinds.items() if applies}


@dataclass(frozen=True)
class Injected:
    """A table's key-value pairs with a fault that makes `index` disagree with the row `row_key`.

    Other indexes may disagree only if `is_in_row`. A check may report only the rows in `involved`.
    """

    table: RealTable
    fault: str
    pairs: dict[bytes, bytes]
    index: str
    row_key: bytes
    involved: frozenset[bytes]
    is_in_row: bool


def real_tables(folder: Path, name: str = "tidb85") -> list[RealTable]:
    """Back up a real cluster of TiDB 8.5, and return its tables that have index entries."""
    stores = unpack(name, folder)
    done = bkctl("backup", "--db", *stores, "--storage", folder / "b", "--name", "b", "--jobs", 1)
    assert done.code == 0, done.stderr
    pairs, by_id = pairs_of(folder / "b", "b"), defaultdict(dict)
    for key, value in pairs:
        if (part := part_of(key)) is not None:
            by_id[part.table_id][key] = value
    meta = [pair for pair in pairs if pair[0].startswith(b"m")]
    schemas = SchemaReader(lambda start, end: (each for each in meta if start <= each[0] < end))
    infos, tables = list(schemas.all_tables()), []
    schemas.read_counters(infos)
    for each in infos:
        info = dict(schemas.table_info_with_counters(each))
        indexes = {index["id"]: index for index in info["index_info"] or ()}
        if info["is_common_handle"]:
            # REORGANIZE PARTITION writes entries for a clustered key, which TiDB never reads.
            indexes = {n: index for n, index in indexes.items() if not index["is_primary"]}
        table = RealTable(dict(each.database.document), info, {})
        for key, value in (
            pair for n in {each.id, *each.physical_ids} for pair in by_id[n].items()
        ):
            index_id = part_of(key).index_id
            if index_id is None or index_id in indexes:
                table.pairs[key] = value
            if index_id in indexes and not indexes[index_id].get("mv_index"):
                table.entries.append(_entry(info, indexes[index_id], key, value))
        assert all(entry.row_key in table.pairs for entry in table.entries), table.name
        tables += [table] if table.entries else []
    return tables


def inject(
    tables: list[RealTable], kind: str, fault: str, chance: random.Random
) -> Injected | None:
    """Put a fault into an index of a kind; return None if no such index can show that fault."""
    indexes = defaultdict(list)
    for number, table in enumerate(tables):
        for entry in table.entries:
            indexes[number, entry.name].append(entry)
    fitting = [(tables[n], own) for (n, _), own in indexes.items()]
    fitting = [(table, own) for table, own in fitting if kind in table.kinds(own[0].index)]
    for _ in range(200 if fitting else 0):
        table, entries = chance.choice(fitting)
        entry, other, pairs = chance.choice(entries), chance.choice(entries), dict(table.pairs)
        if entry.row_key[:11] != other.row_key[:11] or entry.indexed == other.indexed:
            continue
        if _apply(table, fault, pairs, entry, other):
            row_key = other.row_key if fault == "add" else entry.row_key
            involved = frozenset({row_key, other.row_key} if fault == "repoint" else {row_key})
            return Injected(table, fault, pairs, entry.name, row_key, involved, "row" in fault)
    return None


def _apply(
    table: RealTable, fault: str, pairs: dict[bytes, bytes], entry: Entry, other: Entry
) -> bool:
    columns = table.columns(entry.index)
    if fault in ("drop", "repoint", "change_entry"):
        del pairs[entry.key]
    if fault == "remove_row":
        del pairs[entry.row_key]
    if fault == "leave" or (fault == "add" and not entry.in_key):
        # The row is deleted with all of its entries but this one.
        if any(each.get("mv_index") for each in table.info["index_info"]):
            return False
        del pairs[entry.row_key]
        for each in table.entries:
            if each.row_key == entry.row_key and each is not entry:
                del pairs[each.key]
    if fault in ("repoint", "add"):
        pairs.update([entry.pointing_to(other.row_key, table.info["is_common_handle"])])
    if fault == "change_row":
        pairs[entry.row_key] = pairs[other.row_key]
        is_clustered = table.info["is_common_handle"] or table.info["pk_is_handle"]
        in_handle = is_clustered and any(each["type"]["Flag"] & _PRIMARY_KEY for each in columns)
        return not (in_handle or any(map(_is_virtual, columns)))
    if fault == "change_entry":
        flag = entry.key[_HEAD]
        key = _flipped(entry.key, _HEAD + (1 if flag == 1 else 4), 1) if flag else entry.key
        is_compared = not (_is_virtual(columns[0]) or columns[0]["type"]["Collate"].endswith("_ci"))
        is_empty = flag == 1 and entry.key[_HEAD + 9] == 0xF7
        if flag in (0, 6) or is_empty or not is_compared or key in pairs:
            return False
        pairs[key] = entry.value
    return True


def write_archive(folder: Path, table: RealTable, pairs: dict[bytes, bytes]) -> Path:
    """Write a backup of one table, as br would have taken it."""
    archive, parts = BrArchive(folder), defaultdict(list)
    for key, value in sorted(pairs.items()):
        parts[part_of(key)].append((key, value))
    for part, own in parts.items():
        keys = part.prefix, part.end
        records = [put(key, 50, value if len(value) < 256 else None) for key, value in own]
        archive.add("write", records, keys)
        if long := [(versioned_key(key, 5), value) for key, value in own if len(value) >= 256]:
            archive.add("default", long, keys)
    definitions = {"db": table.database, "table": table.info}
    archive.meta.schemas.append(
        backup_pb2.Schema(**{name: json.dumps(each).encode() for name, each in definitions.items()})
    )
    return archive.publish()


def _entry(info: dict[str, Any], index: dict[str, Any], key: bytes, value: bytes) -> Entry:
    at = _HEAD
    for _ in index["idx_cols"]:
        at = _after_datum(key, at)
    in_key, is_common, options = at < len(key), info["is_common_handle"], 1
    if is_common and value[1:2] == b"\x7d":
        options = 3
    if in_key:
        handle = key[at:] if is_common else key[-8:]
    elif is_common:
        at = options + 3
        options = at + int.from_bytes(value[at - 2 : at], "big")
        handle = value[at:options]
    else:
        at = len(value) - (value[0] if len(value) > 9 else len(value))
        handle = _flipped(value[at : at + 8], 0, 0x80)
    table_id = value[options + 1 : options + 9] if index["is_global"] else key[1:9]
    return Entry(index, key, value, b"t" + table_id + b"_r" + handle, in_key, at)


def _after_datum(key: bytes, at: int) -> int:
    flag = key[at]
    if flag == 1:
        return next(end + 1 for end in range(at + 9, len(key), 9) if key[end] != 0xFF)
    if flag == 6:
        digits = (key[at + 1] - key[at + 2], key[at + 2])
        return at + 3 + sum(each // 9 * 4 + (each % 9 + 1) // 2 for each in digits)
    return at + (9 if flag else 1)


def _is_virtual(column: dict[str, Any]) -> bool:
    return bool(column["generated_expr_string"]) and not column["generated_stored"]


def _flipped(data: bytes, at: int, bits: int) -> bytes:
    return data[:at] + bytes([data[at] ^ bits]) + data[at + 1 :]
