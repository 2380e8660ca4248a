"""Ask a real TiDB what its tables contain. Its answers are the truth for all integration tests."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pymysql

DATABASE = "shop"
Row = tuple[bytes | None, ...]


@dataclass(frozen=True)
class Table:
    """A table at one timestamp. `checksum` is that of ADMIN CHECKSUM, over rows and indexes."""

    definition: str
    columns: tuple[str, ...]
    rows: Counter[Row]
    checksum: tuple[int, int]
    ids: tuple[int, ...]


@dataclass(frozen=True)
class Truth:
    """All tables of a database at a timestamp."""

    ts: int
    tables: dict[str, Table]


class Session:
    """A connection in UTC that returns every value as the bytes that TiDB sends."""

    def __init__(self, port_or_socket: int | Path) -> None:
        is_socket = isinstance(port_or_socket, Path)
        self._connection = pymysql.connect(
            host="127.0.0.1",
            **{"unix_socket": str(port_or_socket)} if is_socket else {"port": port_or_socket},
            user="root",
            autocommit=True,
            use_unicode=False,
            conv=dict(pymysql.converters.encoders),
            init_command="SET time_zone = '+00:00'",
        )

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *error: object) -> None:
        self._connection.close()

    def run(self, statement: str, *values: object) -> list[Row]:
        with self._connection.cursor() as cursor:
            cursor.execute(statement, values or None)
            return list(cursor.fetchall())

    def insert(self, table: str, rows: list[tuple[object, ...]]) -> None:
        with self._connection.cursor() as cursor:
            places = ", ".join(["%s"] * len(rows[0]))
            cursor.executemany(f"INSERT INTO {table} VALUES ({places})", rows)

    def number(self, statement: str, *values: object) -> int:
        return int(self.run(statement, *values)[0][0])

    def tso(self) -> int:
        self.run("BEGIN")
        ts = self.number("SELECT @@tidb_current_ts")
        self.run("ROLLBACK")
        return ts

    def table_names(self, database: str = DATABASE) -> list[str]:
        listed = self.run(f"SHOW FULL TABLES FROM {database}")
        return [name.decode() for name, kind in listed if kind == b"BASE TABLE"]

    def truth(self, ts: int | None = None, database: str = DATABASE) -> Truth:
        """Read all tables as of a timestamp, or as of now."""
        ts = ts or self.tso()
        self.run(f"SET tidb_snapshot = '{ts}'")
        try:
            names = self.table_names(database)
            return Truth(ts, {name: self._read_table(database, name) for name in names})
        finally:
            self.run("SET tidb_snapshot = ''")

    def assert_restored(self, truth: Truth, database: str = DATABASE) -> None:
        """Assert that a database has the true rows, and indexes that match them."""
        found = self.truth(database=database)
        assert sorted(found.tables) == sorted(truth.tables)
        for name, table in truth.tables.items():
            assert_same_rows(name, found.tables[name].rows, table.rows)
            assert found.tables[name].definition == table.definition, found.tables[name].definition
            # The keys differ if the table has a new ID, but their number does not.
            assert found.tables[name].checksum[1] == table.checksum[1], name
            self.run(f"ADMIN CHECK TABLE {database}.{name}")

    def _read_table(self, database: str, name: str) -> Table:
        table = f"{database}.{name}"
        columns = tuple(
            column[0].decode()
            for column in self.run(f"SHOW COLUMNS FROM {table}")
            if b"GENERATED" not in column[5].replace(b"DEFAULT_GENERATED", b"")
        )
        rows = Counter(self.run(f"SELECT `{'`, `'.join(columns)}` FROM {table}"))
        checksum = self.run(f"ADMIN CHECKSUM TABLE {table}")[0]
        ids = self.run(
            "SELECT COALESCE(p.tidb_partition_id, t.tidb_table_id) FROM information_schema.tables t"
            " LEFT JOIN information_schema.partitions p USING (table_schema, table_name)"
            " WHERE t.table_schema = %s AND t.table_name = %s",
            database,
            name,
        )
        # A restored table continues its counters after the IDs that the source had reserved.
        definition = re.sub(
            r" AUTO_INCREMENT=\d+| /\*T!\[auto_rand_base\] AUTO_RANDOM_BASE=\d+ \*/",
            "",
            self.run(f"SHOW CREATE TABLE {table}")[0][1].decode(),
        )
        # Only versions before 8.5 show the display width of integers.
        definition = re.sub(r"(?<=int)\(\d+\)", "", definition)
        # TiDB 6.5 names the database of a referenced table, even if it is the table's own.
        definition = definition.replace(f"REFERENCES `{database}`.", "REFERENCES ")
        return Table(
            definition,
            columns,
            rows,
            (int(checksum[2]), int(checksum[3])),
            tuple(int(each[0]) for each in ids),
        )


def assert_same_rows(table: str, found: Counter[Row], expected: Counter[Row]) -> None:
    """Compare rows, and show only a few of those that differ."""
    missing, extra = list(expected - found), list(found - expected)
    is_same = not missing and not extra
    assert is_same, (
        f"{table}: {len(missing)} rows are missing, such as {missing[:2]!r:.900};"
        f" {len(extra)} are unexpected, such as {extra[:2]!r:.900}"
    )
