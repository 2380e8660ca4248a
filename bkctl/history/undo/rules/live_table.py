"""Asks a running TiDB about the tables that a history describes. Each answer is fetched once."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from msgspec.structs import replace

from bkctl.clients.sql import SqlClient
from bkctl.history.schemas import PhysicalTable
from bkctl.tidb.rewrite.write_rules import SERVER_ZONE_QUERY, server_zone
from bkctl.tidb.schema.ddl import quoted, type_of
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.table_info import NOT_NULL, Column
from bkctl.tidb.values.decode_column import INTEGER_TYPES, TEXTS
from bkctl.user_data import private

_WHERE = "WHERE table_schema = %s AND table_name = %s"
_COLUMNS = "column_name, column_type, is_nullable, character_maximum_length"
_TYPE_NAME = re.compile("[a-z]*")
_SHARD_BITS = re.compile(r"/\*T! SHARD_ROW_ID_BITS=(\d+)")
_TTL_IS_ON = "/*T![ttl] TTL_ENABLE='ON' */"
_ADVICE = "after the source's end; read the cluster with --pd, alone or with --log"


class LiveTables:
    """The present state of tables. A query can be slow if the cluster has many tables."""

    def __init__(self, sql: SqlClient) -> None:
        self.sql = sql
        self._answers: dict[tuple[str, ...], Sequence[tuple[Any, ...]]] = {}

    def describe_difference(self, table: PhysicalTable) -> str:
        """Return how TiDB's table differs from the newest known definition, or ""."""
        info, model = table.definitions[-1].info, table.definitions[-1].model
        source = (
            ("tidb_partition_id", "partitions") if info.partitions else ("tidb_table_id", "tables")
        )
        if (table.id,) not in self._listed(info, *source):
            return (
                f"{self.sql.server} has no table with this name and ID {table.id}: it was renamed, "
                "dropped or truncated, the user has no privileges on it, or this is another cluster"
            )
        columns = {name.lower() for name, *_ in self._listed(info, _COLUMNS, "columns")}
        if different := columns ^ {each.name.folded for each in model.columns if not each.hidden}:
            return f"the column {private(min(different))} was added or removed {_ADVICE}"
        # The entries of a new index on a virtual column may depend on the time zone.
        if any(each.is_virtual for each in model.columns):
            indexes = {name.lower() for (name,) in self._listed(info, "key_name", "tidb_indexes")}
            if added := indexes - {"primary", *(each.name.folded for each in model.indexes)}:
                return f"the index {private(min(added))} was added {_ADVICE}"
        return ""

    def column(self, info: TableInfo, column: Column) -> Column:
        """Return a column with the NOT NULL, integer size and string type that it has in TiDB."""
        kind = column.type
        family = next((each for each in (INTEGER_TYPES, TEXTS) if kind.kind in each), ())
        for name, declared, is_nullable, length in self._listed(info, _COLUMNS, "columns"):
            if name.lower() != column.name.folded:
                continue
            flags = kind.flags & ~NOT_NULL | (NOT_NULL if is_nullable == "NO" else 0)
            kind = replace(kind, flags=flags)
            for each in sorted(family):
                other = replace(kind, kind=each, length=kind.length if length is None else length)
                if _TYPE_NAME.findall(type_of(other))[0] == _TYPE_NAME.findall(declared)[0]:
                    return replace(column, type=other)
        return replace(column, type=kind)

    def shard_bits(self, info: TableInfo) -> int:
        """Return a table's SHARD_ROW_ID_BITS."""
        found = _SHARD_BITS.search(self._options(info))
        return int(found[1]) if found else 0

    def has_ttl_job(self, info: TableInfo) -> bool:
        """Return whether TiDB deletes a table's expired rows."""
        if _TTL_IS_ON not in self._options(info):
            return False
        return str(self._ask("SELECT @@global.tidb_ttl_job_enable")[0][0]) in ("1", "ON")

    def next_id(self, info: TableInfo, kinds: Sequence[str]) -> int:
        """Return the next unallocated ID of the first counter in `kinds` that the table has."""
        rows = self._ask(f"SHOW TABLE {quoted(info.database.name, info.name)} NEXT_ROW_ID")
        values = {kind: int(value) % (1 << 64) for *_, value, kind in rows}
        return next((values[kind] for kind in kinds if kind in values), 0)

    @property
    def time_zone(self) -> str:
        """The time zone of new sessions."""
        return server_zone(*self._ask(SERVER_ZONE_QUERY)[0])

    @property
    def local_time(self) -> datetime:
        """The time in the server's time zone."""
        now: datetime = self._ask("SELECT CONVERT_TZ(NOW(), @@time_zone, @@global.time_zone)")[0][0]
        return now

    def _options(self, info: TableInfo) -> str:
        """Return the line of CREATE TABLE that follows the columns and indexes."""
        text = self._ask(f"SHOW CREATE TABLE {quoted(info.database.name, info.name)}")[0][1]
        return str(text).partition("\n) ENGINE=")[2].partition("\n")[0]

    def _listed(self, info: TableInfo, column: str, view: str) -> Sequence[tuple[Any, ...]]:
        query = f"SELECT {column} FROM information_schema.{view} {_WHERE}"
        return self._ask(query, info.database.name, info.name)

    def _ask(self, query: str, *values: str) -> Sequence[tuple[Any, ...]]:
        if (key := (query, *values)) not in self._answers:
            self._answers[key] = self.sql.rows(query, *values)
        return self._answers[key]
