"""The history of a TiDB database, and what each command must find in it.

Nothing here comes from bkctl or from a scan: the answers follow from the list of commits.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from unittest import mock

from tests.tidb import made

DATABASE = "shop"
FIRST_TS = 460_000_000_000_000_000
_STEP = 1 << 16

Handle = int | str
Row = tuple[str | None, ...]
"""The values of a row's columns after its primary key."""


@dataclass(eq=False)
class Table:
    """A table of text columns. Partition N has the integer handles whose remainder is N."""

    name: str
    columns: list[str]
    ids: list[int]
    is_indexed: bool
    rows: dict[Handle, Row] = field(default_factory=dict)

    def row_key(self, handle: Handle) -> bytes:
        if isinstance(handle, str):
            return made.row_key(self.ids[0], b"\x01" + made.eb(handle.encode()))
        return made.row_key(self.ids[handle % len(self.ids)], made.number(handle))

    def index_key(self, handle: int, row: Row) -> bytes:
        text = b"\0" if row[0] is None else b"\x01" + made.eb(row[0].encode())
        return made.index_key(self.ids[0], 1, text + b"\x03" + made.number(handle))


class Version(NamedTuple):
    """A write record: a put (P), a delete (D), a lock (L) or a rollback (R).

    For a change of a row, `row` has its table, its handle, and the values before and after.
    """

    key: bytes
    kind: bytes
    start_ts: int
    commit_ts: int
    value: bytes = b""
    row: tuple[Table, Handle, Row | None, Row | None] | None = None


class Model:
    """A database whose methods write in the current transaction, which `commit` ends."""

    def __init__(self) -> None:
        self.versions: list[Version] = []
        self.tables: dict[str, Table] = {}
        self.ts = FIRST_TS
        self._written: set[bytes] = set()
        self._tidb = made.MadeTidb(mock.Mock(), 0)
        self._meta: dict[bytes, bytes] = {}
        self._tidb.count("mysql", "TID", 20, 1000)
        self._tidb.create_database(DATABASE)

    def commit(self) -> int:
        """End the transaction, and return a timestamp between it and the next one."""
        self._written.clear()
        self.ts += _STEP
        return self.ts - _STEP // 2

    def table(
        self,
        name: str,
        *,
        width: int = 1,
        partitions: int = 0,
        is_indexed: bool = False,
        has_text_key: bool = False,
    ) -> Table:
        """Return the table `name`, which the first call creates."""
        if name in self.tables:
            return self.tables[name]
        names = ["v", *(f"column_{n}" for n in range(2, width + 1))]
        key = made.column(1, "id", 3, 15 if has_text_key else 8)
        columns = [key, *(made.column(n, each) for n, each in enumerate(names, 2))]
        more: dict[str, Any] = {"cols": columns, "max_col_id": len(columns)}
        if is_indexed:
            more["index_info"] = [made.index(1, "by_v")]
        if has_text_key:
            part = {"name": made.name_of("id"), "offset": 0, "length": -1}
            primary = {"idx_cols": [part], "is_unique": True, "is_primary": True}
            more["index_info"] = [made.index(1, "PRIMARY") | primary]
            more |= {"pk_is_handle": False, "is_common_handle": True, "common_handle_version": 1}
        ids = [self._tidb.next_id + 1 + n for n in range(partitions)]
        if partitions:
            self._tidb.next_id += partitions
            more["partition"] = made.partitioned(ids) | {"type": 2, "num": partitions}
        info = self._tidb.create_table(DATABASE, name, **more)
        self.commit()
        for meta_key, value in self._tidb.now.pairs.items():
            if self._meta.get(meta_key) != value:
                self.write(meta_key, b"P", value)
        self._meta = dict(self._tidb.now.pairs)
        self.commit()
        self.tables[name] = Table(name, ["id", *names], ids or [info["id"]], is_indexed)
        return self.tables[name]

    def write(self, key: bytes, kind: bytes, value: bytes = b"", row: Any = None) -> None:
        """Add a write record."""
        assert key not in self._written, "a transaction writes each key once"
        self._written.add(key)
        commit_ts = self.ts if kind == b"R" else self.ts + 5
        self.versions.append(Version(key, kind, self.ts, commit_ts, value, row))

    def set_row(self, table: Table, handle: Handle, row: Row | None) -> None:
        """Insert, update or delete a row and its index entry, in a new transaction if need be."""
        key, before = table.row_key(handle), table.rows.get(handle)
        if row == before:
            return
        if key in self._written:
            self.commit()
        if row is None:
            del table.rows[handle]
            self.write(key, b"D", row=(table, handle, before, None))
        else:
            table.rows[handle] = row
            texts = {n: None if text is None else text.encode() for n, text in enumerate(row, 2)}
            if isinstance(handle, str):
                texts[1] = handle.encode()
            self.write(key, b"P", made.row_v2(texts), (table, handle, before, row))
        if table.is_indexed:
            assert isinstance(handle, int)
            if before is not None:
                self.write(table.index_key(handle, before), b"D")
            if row is not None:
                self.write(table.index_key(handle, row), b"P", b"0")

    def commits(self, start_ts: int, end_ts: int) -> Iterator[Version]:
        """Yield the puts and deletes of (start_ts, end_ts], oldest first."""
        return (v for v in self.versions if start_ts < v.commit_ts <= end_ts and v.kind in b"PD")

    def visible(self, ts: int) -> dict[bytes, Version]:
        """Return the puts that a reader sees at `ts`."""
        newest = {version.key: version for version in self.commits(0, ts)}
        return {key: version for key, version in newest.items() if version.kind == b"P"}

    def garbage(self, safe_point: int) -> Iterable[Version]:
        """Return the versions that no reader needs at or after `safe_point`."""
        needed = self.visible(safe_point)
        return (
            v for v in self.versions if v.commit_ts <= safe_point and needed.get(v.key) is not v
        )
