"""Compare undo with TiDB for each change of a type that keeps the column. This needs no TiKV."""

from contextlib import suppress

import pytest

from bkctl.clients.sql import SqlClient, SqlServer, StatementRejectedError
from bkctl.tidb.rewrite.write_rules import STRICT_MODE, TIDB_SETTINGS
from tests.corpus.unistore import copy_commits, unistore
from tests.support.console import bkctl

INTEGERS = "tinyint", "smallint", "mediumint", "int", "bigint"
LIMITS = [str(2**bits + n) for bits in (7, 8, 15, 16, 23, 24, 31, 32, 63, 64) for n in (-1, 0, 1)]
STRINGS = ["", "ab", "ab ", "abc", "abc ", "a\t", "a\0", "ééé", "éééé", "😀", "'\\\n"]
STRINGS += ["a" * 255, "é" * 128]
FAMILIES = {
    "signed": ([*INTEGERS, "int NOT NULL"], [*LIMITS, *(f"-{each}" for each in LIMITS)]),
    "unsigned": ([f"{each} unsigned" for each in INTEGERS], LIMITS),
    "text": (
        [
            *("char(3)", "char(255)", "varchar(3)", "varchar(255)", "tinytext", "text"),
            *("varchar(3) DEFAULT 'd'", "varchar(3) CHARSET utf8", "char(3) CHARSET latin1"),
        ],
        STRINGS,
    ),
    "binary": (["binary(3)", "binary(255)", "varbinary(3)", "varbinary(255)", "tinyblob"], STRINGS),
    "real": (
        ["float", "float(12,1)", "double", "double(24,2)"],
        ["0.1", "0.25", "0.125", "1e22", "2e22"],
    ),
}


@pytest.fixture
def sql(release, tmp_path):
    with (
        unistore(release, tmp_path / "tidb", "split-table = false") as address,
        SqlClient(SqlServer.at(address)) as client,
    ):
        client.rows(f"SET sql_mode = '{STRICT_MODE}', {TIDB_SETTINGS}")
        client.rows("USE test")
        yield client


def now(sql):
    with sql.transaction() as transaction:
        return int(transaction.rows("SELECT @@tidb_current_ts")[0][0])


def stored(sql, table):
    rows = sql.rows(f"SELECT id, BINARY c FROM {table}")
    return {id: None if value is None else value.decode() for id, value in rows}


def insert(sql, table, values):
    for id, value in values:
        with suppress(StatementRejectedError):
            sql.rows(f"INSERT INTO {table} VALUES (%s, %s)", id, value)


def keeps_column(sql, table, kind):
    """Modify the column, and return whether TiDB did so without rewriting the rows."""
    try:
        sql.rows(f"ALTER TABLE {table} MODIFY c {kind}")
    except StatementRejectedError:
        return False
    return sql.rows("ADMIN SHOW DDL JOBS 1")[0][7] == 0


@pytest.mark.parametrize("family", FAMILIES)
def test_undo_restores_exactly_the_values_that_the_column_still_holds(sql, tmp_path, family):
    kinds, values = FAMILIES[family]
    tables = {
        f"t{n}_{m}": (a, b) for n, a in enumerate(kinds) for m, b in enumerate(kinds) if a != b
    }
    before, held = {}, {}
    for table, (old, new) in tables.items():
        for name, kind in (table, old), (f"{table}_new", new):
            sql.rows(f"CREATE TABLE {name} (id int PRIMARY KEY, c {kind})")
        insert(sql, table, enumerate([None, *values]))
        before[table] = stored(sql, table)
        insert(sql, f"{table}_new", before[table].items())
        held[table] = dict(before[table].items() & stored(sql, f"{table}_new").items())
    start = now(sql)
    for table in tables:
        sql.rows(f"UPDATE {table} SET c = '1'")
    end = now(sql)
    kept = [table for table, (_, new) in tables.items() if keeps_column(sql, table, new)]
    assert kept
    damaged = {table: stored(sql, table) for table in kept}
    filters = [word for table in kept for word in ("--filter", f"test.{table}")]
    command = "undo", "--db", tmp_path / "db", "--priority", "normal", *filters, "--json"
    command += "--start-ts", start, "--end-ts", end
    sql.rows("INSERT INTO mysql.tidb VALUES ('later', '', '')")
    copy_commits(tmp_path / "tidb" / "data", tmp_path / "db")
    review = bkctl(*command)
    applied = bkctl(*command, "--tidb", f"{sql.server.host}:{sql.server.port}", "--apply")
    assert applied.document["conflicts"] == review.document["conflicts"]
    conflicts = {(each["table"], each["row"]) for each in review.document["conflicts"]}
    for table in kept:
        left = {id for id in before[table] if (f"test.{table}", f"`id` = {id}") in conflicts}
        unfit = before[table].keys() - held[table].keys()
        assert left == unfit, tables[table]
        expected = {id: (damaged if id in left else before)[table][id] for id in before[table]}
        assert stored(sql, table) == expected, tables[table]
