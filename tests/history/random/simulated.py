"""Stands in for TiDB: MariaDB runs the SQL, and the key versions are kept in memory."""

from __future__ import annotations

import contextlib
import json
import sqlite3
from collections import defaultdict
from datetime import datetime
from itertools import count

import msgspec
import pymysql

from bkctl.clients.sql import SqlClient, SqlServer
from bkctl.history.changes import read_changes
from bkctl.history.model import Version
from bkctl.history.output.rows import json_lines
from bkctl.history.schemas import physical_tables
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.execution.apply import UndoApplier
from bkctl.history.undo.execution.marks import MARK
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.steps import UndoPlan
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from tests.history.random.tables import DATABASE, Column, Handle, Row, Table
from tests.history.undo.world import MARK_KEY, MemoryHistory
from tests.sql_forms.watch import note
from tests.tidb import made
from tests.tidb.sql_values import TIMESTAMP, VARCHAR, signed, unsigned

_BIGINT, _PRIMARY, _ON_UPDATE = 8, 3, 1 << 13
_DIALECT = {"BEGIN PESSIMISTIC": "BEGIN", MARK: "DO 0"}
_SETTINGS = "SET sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO', time_zone = '+00:00'"


class _Connection(pymysql.Connection):
    def query(self, sql, unbuffered=False):
        if sql != _SETTINGS:
            note(sql)
        return super().query(_DIALECT.get(sql, sql), unbuffered)


class _Client(SqlClient):
    def _connect(self):
        host, port = self.server.host, self.server.port
        return _Connection(host=host, port=port, autocommit=True, init_command=_SETTINGS)


class SimulatedDatabase:
    """Has tables with integer, text, binary and ON UPDATE columns. Partitions are not simulated."""

    def __init__(self, server, tables: list[Table]) -> None:
        self._server, self._clock = server, count(460_000_000_000_000_000)
        self._infos = {each: _table_info(id, each) for id, each in enumerate(tables, 100)}
        self._stored: dict[bytes, bytes | None] = {}
        self._versions: dict[bytes, list[Version]] = defaultdict(list)
        server.rows(_SETTINGS)
        server.rows(f"CREATE DATABASE {DATABASE} COLLATE utf8mb4_bin")
        for table in tables:
            row_id = "" if table.key else "_tidb_rowid BIGINT INVISIBLE UNIQUE"
            server.rows(table.create(row_id).removesuffix(table.options))

    def now(self):
        return next(self._clock)

    begin = now

    def commit(self, id, parts):
        for part in parts.values():
            for statement in part.statements:
                self._server.rows(statement)
        touched = [self._key(table, key) for table, part in parts.items() for key in part.writes]
        self._record(id, touched)

    def rows(self, table):
        return self._server.rows(f"SELECT {table.names} FROM {table.full_name}")

    def changes(self, start_ts, end_ts, txn):
        history = self._history(start_ts, end_ts)
        return [
            json.loads(line)
            for table in physical_tables(history)
            for batch in read_changes(history, table, set() if txn is None else {txn})
            for line in json_lines(batch).splitlines()
        ]

    def undo(self, selection, overwrite, race):
        txn = selection if isinstance(selection, int) else None
        start_ts, end_ts = (txn, self.now()) if txn else selection
        with (
            contextlib.closing(sqlite3.connect(":memory:")) as scratch,
            _Client(SqlServer("127.0.0.1", self._server.port)) as sql,
        ):
            plan, request = (
                UndoPlan(scratch),
                UndoRequest(frozenset([txn] if txn else []), end_ts, overwrite),
            )
            plan_undo(self._history(start_ts, None), None, request, plan)
            race()
            UndoApplier(sql, plan, lambda rows: None).run()
            conflicts = msgspec.to_builtins(list(plan.conflicts()))
        self._record(self.begin(), [MARK_KEY])
        return {
            "left_out": plan.left_out,
            "tables": [defaultdict(int, each, table=name) for name, each in plan.counts.items()],
            "conflicts": [each | {"overwritten": each["is_overwritten"]} for each in conflicts],
        }

    def _history(self, start_ts, end_ts):
        return MemoryHistory(
            list(self._infos.values()), self._versions, start_ts, end_ts or self.now()
        )

    def _record(self, start_ts: int, touched: list[bytes]) -> None:
        """Add a version for each row that differs, and a lock for the other `touched` keys."""
        commit_ts, stored = self.now(), {}
        for table in self._infos:
            row_id = "0" if table.key else "_tidb_rowid"
            for id, *row in self._server.rows(
                f"SELECT {row_id}, {table.names} FROM {table.full_name}"
            ):
                handle = table.handle(row) if table.key else (id,)
                stored[self._key(table, handle)] = _encode_row(table, row)
        for key in {*stored, *self._stored, *touched}:
            is_same = stored.get(key) == self._stored.get(key)
            if not is_same or key in touched:
                value = None if is_same else stored.get(key)
                self._versions[key].append(Version(commit_ts, start_ts, value, is_same))
        self._stored = stored

    def _key(self, table: Table, handle: Handle) -> bytes:
        if _has_common_handle(table):
            encoded = b"".join(
                b"\3" + made.number(int(part))
                if table.columns[n].style == "number"
                else b"\1" + made.eb(part)
                for n, part in zip(table.key, handle, strict=True)
            )
        else:
            encoded = made.number(int(handle[0]))
        return made.row_key(self._infos[table].id, encoded)


def _has_common_handle(table: Table) -> bool:
    return any(table.columns[n].style != "number" for n in table.key)


def _table_info(id: int, table: Table):
    parts = [
        {"name": made.name_of(table.columns[n].name), "offset": n, "length": -1} for n in table.key
    ]
    primary = made.index(1, "PRIMARY") | {"is_primary": True, "idx_cols": parts}
    is_common = _has_common_handle(table)
    indexes = [
        made.index(n + 2, each.name)
        | {"is_unique": True, "idx_cols": [{"name": made.name_of(each.name), "offset": n}]}
        for n, each in enumerate(table.columns)
        if each.is_unique
    ]
    document = made.table_info(
        id,
        table.name,
        cols=[_column_info(n, each) for n, each in enumerate(table.columns, 1)],
        pk_is_handle=bool(table.key) and not is_common,
        is_common_handle=is_common,
        index_info=[primary, *indexes] if is_common else indexes,
    )
    return read_table(DatabaseInfo(1, DATABASE, {}), json.dumps(document).encode())


def _column_info(id: int, column: Column) -> made.Json:
    kind = TIMESTAMP if column.is_automatic else _BIGINT if column.style == "number" else VARCHAR
    flags = _PRIMARY * column.is_key | _ON_UPDATE * column.is_automatic
    info = made.column(id, column.name, flags, kind) | {"default": None}
    if kind != VARCHAR or column.style == "bytes":
        info["type"] |= {"Charset": "binary", "Collate": "binary"}
    return info


def _encode_row(table: Table, row: Row) -> bytes:
    return made.row_v2(
        {
            id: None if value is None else _encode_value(column, value)
            for id, (column, value) in enumerate(zip(table.columns, row, strict=True), 1)
            if not (column.is_key and column.style == "number")
        }
    )


def _encode_value(column: Column, value: bytes) -> bytes:
    if column.is_automatic:
        time = datetime.fromisoformat(value.decode())
        day = (time.year * 13 + time.month) << 5 | time.day
        return unsigned((day << 17 | time.hour << 12 | time.minute << 6 | time.second) << 24).row
    return signed(int(value)).row if column.style == "number" else value
