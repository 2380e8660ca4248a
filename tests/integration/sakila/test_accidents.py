"""After each undo, the tables are as if only the application had written, except for listed rows.

Run pytest with `-s` to see the counts.
"""

import os
import re
from collections import Counter
from pathlib import Path

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.sakila.accidents import ACCIDENTS
from tests.integration.sakila.application import Application
from tests.integration.sakila.database import identity, load, read
from tests.support.console import bkctl

pytestmark = pytest.mark.cluster


def test_ordinary_accidents_are_undone(release, tmp_path):
    checkout = os.environ.get("BKCTL_CLUSTER_SAKILA") or pytest.skip("needs BKCTL_CLUSTER_SAKILA")
    if release.version < (6, 6):
        pytest.skip("this version does not enforce foreign keys")
    total = Counter()
    with Cluster(tmp_path, release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql, cluster.sql() as other:
            load(sql, Path(checkout))
            other.run("USE sakila")
            for seed, (name, accident) in enumerate(ACCIDENTS.items()):
                counts = play(cluster, sql, accident, Application(other, seed))
                print(f"{name}: {dict(counts)}")
                total.update(counts)
    print(dict(total))
    assert not total["wrong"]
    assert total["left"] <= total["free"] / 100
    assert min(total["real conflicts"], total["kept writes"]) > 0


def play(cluster, sql, accident, application):
    """Make an accident, undo it while the application runs, and return the counts of rows."""
    tables = accident.tables.split()

    def state():
        return {who: row for table in tables for who, row in read(sql, table).items()}

    before, txn, after = state(), commit(sql, accident), state()
    for _ in range(60):
        application.transact()
    with application:
        if accident.ddl:
            sql.run(accident.ddl)
        done = bkctl(
            "undo", "--pd", cluster.pd, "--txn", txn, "--tidb", cluster.tidb, "--apply", "--json"
        )
    assert done.code in (0, 8), done.stderr
    assert {each["table"] for each in done.document["tables"]} == {f"sakila.{t}" for t in tables}
    listed = {
        identity(each["table"].removeprefix("sakila."), re.findall(r"= (\d+)", each["row"]))
        for each in done.document["conflicts"]
    }
    assert bool(listed) == bool(done.code), done.stderr
    found, counts = state(), Counter(commits=application.commits)
    written = {who: values for who, values in application.written.items() if who[0] in tables}
    for who in before | after | found | written:
        rows = [each.get(who, {}) for each in (before, after, written, found)]
        verdicts = list(judge(*rows, is_listed=who in listed))
        if "wrong" in verdicts:
            print("wrong:", *rows, sep="\n  ")
        counts.update(verdicts)
    return counts


def commit(sql, accident):
    """Run an accident, and return its transaction's ID."""
    first = accident.tables.split()[0]
    if "{old}" in accident.statements:
        columns = (b" ".join(each[:2]).decode() for each in sql.run(f"SHOW COLUMNS FROM {first}"))
        sql.run(f"CREATE TEMPORARY TABLE exported ({', '.join(columns)})")
        sql.run(f"INSERT INTO exported SELECT * FROM {first} WHERE {first}_id <= 300")
    sql.run("BEGIN")
    txn = sql.number("SELECT @@tidb_current_ts")
    for statement in accident.statements.format(old="exported").split(";"):
        sql.run(statement)
    sql.run("COMMIT")
    sql.run("DROP TEMPORARY TABLE IF EXISTS exported")
    return txn


def judge(before, after, written, found, *, is_listed):
    """Yield the categories of a row's undo result, such as "wrong" or "real conflicts".

    `before` and `after` are the row around the accident, `written` has the application's writes,
    and `found` is the row after the undo. A row that does not exist has no columns.
    """
    changed = {name for name, _ in before.items() ^ after.items()} - {"last_update"}
    if written and found:
        written = {"last_update": found["last_update"]} | written
    right, damaged = before | written, after | written
    is_between = found in (right, damaged) or (
        found and found.items() <= right.items() | damaged.items()
    )
    if found != right and not (is_listed and is_between):
        yield "wrong"
    if changed & written.keys():
        yield "real conflicts"
    elif changed:
        yield "free"
        if found != right:
            yield "left"
        elif written:
            yield "kept writes"
