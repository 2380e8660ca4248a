"""TiDB's meta keys in memory, for tests that need no store."""

from __future__ import annotations

import json
from collections.abc import Iterator

from bkctl.tidb.schema.meta_reader import Document, SchemaReader
from tests.tidb.made import Json, meta_key, name_of


class StoredSchemas:
    def __init__(self, databases: dict[int, str]) -> None:
        self.pairs = {
            meta_key(b"DBs", b"DB:%d" % number): json.dumps(
                {"id": number, "db_name": name_of(name)}
            ).encode()
            for number, name in databases.items()
        }

    def put_table(self, database_id: int, info: Json) -> None:
        key = meta_key(b"DB:%d" % database_id, b"Table:%d" % info["id"])
        self.pairs[key] = json.dumps(info).encode()

    def put_counter(self, database_id: int, kind: str, table_id: int, value: int) -> None:
        self.pairs[meta_key(b"DB:%d" % database_id, f"{kind}:{table_id}".encode())] = b"%d" % value

    def reader(self) -> SchemaReader:
        def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
            return iter(sorted(each for each in self.pairs.items() if start <= each[0] < end))

        return SchemaReader(records)

    def archived(self, name: str) -> Document:
        """Return the TableInfo of a table with its counters."""
        reader = self.reader()
        reader.read_counters(reader.all_tables(keep_unreadable=True))
        return reader.table_info_with_counters(
            next(each for each in reader.all_tables() if each.name == name)
        )
