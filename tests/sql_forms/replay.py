"""Runs statements on a real TiDB that lacks their tables, and tells which are wrong in themselves.

TiDB resolves functions and columns only after it has found the tables. So a query or a change of
rows gets temporary tables, which have each quoted name in the statement as a column and an index.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pymysql
from pymysql.cursors import Cursor

from tests.corpus.unistore import unistore
from tests.integration.programs import Release
from tests.sql_forms.forms import NAME

_USER = "replay"
_TABLE = re.compile(rf"\b(?:FROM|JOIN|INTO|UPDATE) (?:({NAME})\.)?({NAME})(?![.`])")
_SYSTEM = re.compile(r"\b(?:mysql|information_schema)\.", re.IGNORECASE)
_CREATED = re.compile(rf"CREATE (?:GLOBAL TEMPORARY )?TABLE (({NAME})\.{NAME})")
_PARTITIONS = re.compile(rf" PARTITION \({NAME}(?:, {NAME})*\)")
_NO_TABLE, _NOT_PARTITIONED = 1146, 1747
# The errors that concern only the objects and the values in an example.
_ABOUT_OBJECTS = {
    1007: "the database exists",
    1008: "no such database to drop",
    1049: "no such database",
    1050: "the table exists",
    1051: "no such table to drop",
    1067: "a made-up column's default does not fit its type",
    1353: "a made-up view's columns do not fit its query",
    1396: "the account exists, or does not",
    3523: "no such role",
    4139: "no such sequence",
    8111: "no such prepared statement",
    8148: "a made-up table's TTL column has no time",
    8170: "no such import job",
    8224: "no such DDL job",
    8239: "no such placement policy",
}
# The same, for TiDB's general error: nothing to recover or revoke, or an intended failure.
_GENERAL = 1105
_EXPECTED = re.compile(
    r"can not get 'tikv_gc_safe_point'|Job \d+ type is|no such grant|Unknown user|WERE NOT REVERTED"
)


@contextmanager
def running_tidb() -> Iterator[int]:
    """Start TiDB on its built-in store, and yield its port."""
    with TemporaryDirectory() as folder, unistore(Release(), Path(folder, "tidb")) as address:
        port = int(address.rpartition(":")[2])
        # Examples change the account root.
        with _session(port, "root") as cursor:
            cursor.execute(f"CREATE USER {_USER}")
            cursor.execute(f"GRANT ALL ON *.* TO {_USER} WITH GRANT OPTION")
        yield port


def objection(port: int, statement: str) -> str:
    """Run a statement in a session of its own, and return TiDB's error if that is its fault."""
    with _session(port, _USER) as cursor:
        _prepare(cursor, statement)
        try:
            cursor.execute(statement)
        except pymysql.MySQLError as error:
            code, message = error.args
            if code == _NOT_PARTITIONED and _PARTITIONS.search(statement):
                return objection(port, _PARTITIONS.sub("", statement))
            return "" if _is_about_objects(code, message) else f"{code}: {message}"
        if created := _CREATED.match(statement):
            cursor.execute(f"DROP TABLE {created[1]}")  # No example may depend on another.
    return ""


@contextmanager
def _session(port: int, user: str) -> Iterator[Cursor]:
    """Yield a session in the lenient SQL mode, whose changes of rows are never committed."""
    login = {"host": "127.0.0.1", "port": port, "user": user, "database": "test"}
    with pymysql.connect(**login, sql_mode="", ssl_disabled=True) as connection:
        yield connection.cursor()


def _prepare(cursor: Cursor, statement: str) -> None:
    """Provide what the statements before this one would have."""
    cursor.execute("SET tidb_opt_write_row_id = 1, foreign_key_checks = 0")
    for variable in re.findall(r"(?<= )@\w+", statement):
        cursor.execute(f"SET {variable} = %s", ["DO 0" if statement.startswith("PREPARE") else 0])
    if created := _CREATED.match(statement):
        cursor.execute(f"CREATE DATABASE IF NOT EXISTS {created[2]}")
    elif statement.startswith(("SELECT", "INSERT", "UPDATE", "DELETE", "SET", "DO")):
        _create_tables(cursor, statement)


def _create_tables(cursor: Cursor, statement: str) -> None:
    names = {each.lower() for each in re.findall(NAME, statement)} - {"`_tidb_rowid`"}
    parts = [f"{each} VARCHAR(99)" for each in names]
    parts += [f"KEY {each} ({each})" for each in names - {"`primary`"}]
    for database, table in _TABLE.findall(statement):
        database = database or "test"
        cursor.execute(f"CREATE DATABASE IF NOT EXISTS {database}")
        cursor.execute(
            f"CREATE TEMPORARY TABLE IF NOT EXISTS {database}.{table} ({', '.join(parts)})"
        )


def _is_about_objects(code: int, message: str) -> bool:
    if code == _NO_TABLE:
        return not _SYSTEM.search(message)
    return bool(_EXPECTED.search(message)) if code == _GENERAL else code in _ABOUT_OBJECTS
