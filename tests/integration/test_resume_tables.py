"""`restore --tidb --resume` continues after any statement, and notices changed temporary tables."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.clients.sql import SqlServer
from bkctl.errors import ClusterError
from bkctl.maintain.fetch.download import FetchSettings
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.plan import RestoreRequest
from bkctl.restore.tidb.model import TablesRequest
from bkctl.restore.tidb.run import restore_tables
from bkctl.restore.tidb.session import RestoreSession
from bkctl.storage.url import parse_storage
from bkctl.tidb.rewrite.rename_rules import Renames
from bkctl.tidb.table_filter import TableFilter
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl
from tests.support.inline_execution import at_once

__all__ = ["at_once"]

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("at_once")]

_SCHEMA = (
    "SET GLOBAL tidb_enable_auto_analyze = OFF",
    "SET GLOBAL tidb_gc_life_time = '24h'",
    "CREATE DATABASE shop",
    "USE shop",
    "CREATE SEQUENCE numbers START 2 INCREMENT 2 MAXVALUE 5 NOCACHE CYCLE",
    "SELECT NEXTVAL(numbers), NEXTVAL(numbers), NEXTVAL(numbers)",
    """CREATE TABLE parents (id INT AUTO_INCREMENT, a INT NOT NULL, b VARCHAR(9),
       PRIMARY KEY (id) NONCLUSTERED, UNIQUE KEY (a) INVISIBLE, KEY lowered ((LOWER(b))))""",
    """CREATE TABLE children (id INT PRIMARY KEY, parent INT, note TEXT, KEY (parent),
       CONSTRAINT fk FOREIGN KEY (parent) REFERENCES parents (id))""",
    "CREATE TABLE parted (id INT PRIMARY KEY, n INT) PARTITION BY HASH (id) PARTITIONS 2",
    "CREATE VIEW named AS SELECT b FROM shop.parents WHERE b <> ''",
    "INSERT INTO parents (a, b) VALUES (1, 'A'), (2, 'b')",
    "INSERT INTO children VALUES (1, 2, REPEAT('x', 300))",
    "INSERT INTO parted VALUES (1, 1), (2, 2), (3, 3)",
)


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            for statement in _SCHEMA:
                sql.run(statement)
            query = "SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"
            cluster.wait_for("TiDB's first GC safe point", lambda: sql.run(query))
        options = ("--pd", cluster.pd, "--storage", cluster.home / "backups")
        bkctl("backup", *cluster.db_options, *options)
        yield cluster


def request_for(cluster, tables: str, database: str) -> TablesRequest:
    storage = parse_storage(str(cluster.home / "backups"))
    what = RestoreRequest(
        BackupChoice(storage),
        Path(),
        tables=TableFilter.parse([tables]),
        fetching=FetchSettings(jobs=1),
    )
    renames = Renames.parse([f"shop={database}"])
    return TablesRequest(ClusterRequest(what, cluster.pd), SqlServer.at(cluster.tidb), renames)


def resumed(request: TablesRequest) -> TablesRequest:
    return replace(request, into=replace(request.into, resume=True))


def fail_once_after(monkeypatch, *beginnings: str) -> set[str]:
    """Make each statement that starts with one of `beginnings` fail once, after taking effect.

    Return a set that collects the statements that have failed.
    """
    seen, rows = set(), RestoreSession.rows

    def rows_and_fail(session, statement, *values):
        found = rows(session, statement, *values)
        if statement.startswith(beginnings) and statement not in seen:
            seen.add(statement)
            raise ClusterError("interrupted")
        return found

    monkeypatch.setattr(RestoreSession, "rows", rows_and_fail)
    return seen


def test_a_restore_is_resumed_after_each_statement(cluster, monkeypatch):
    with cluster.sql() as sql:
        (parents,) = sql.truth().tables["parents"].ids
    rebuilt = frozenset((parents, index) for index in (1, 2, 3))
    first, second = (
        replace(request_for(cluster, "shop.*", name), empty_indexes=rebuilt)
        for name in ("first", "second")
    )
    expected, warnings, result = restore_tables(first, print), [], None
    seen = fail_once_after(monkeypatch, "CREATE", "ALTER", "DO", "DROP", "RENAME", "ADMIN CHECK")
    while result is None:
        try:
            result = restore_tables(resumed(second) if seen else second, warnings.append)
        except ClusterError as e:
            assert str(e) == "interrupted"  # noqa: PT017 - the last run succeeds
    print(*sorted(seen), sep="\n")
    assert not [each for each in warnings if "loaded again" in str(each)]
    assert any("RENAME INDEX" in each for each in seen)
    assert [replace(each, new_name="") for each in result.tables] == [
        replace(each, new_name="") for each in expected.tables
    ]
    assert not result.left_out
    assert not result.is_different
    with cluster.sql() as sql:
        sql.assert_restored(sql.truth(database="first"), "second")
        for query in ("SELECT NEXTVAL({}.numbers)", "SELECT * FROM {}.named ORDER BY b"):
            assert sql.run(query.format("second")) == sql.run(query.format("shop"))


_CHANGES = {
    "UPDATE {} SET n = 7 WHERE id = 2": "was written to",
    "DELETE FROM {} WHERE id = 3": "was written to",
    "TRUNCATE TABLE {}": "was truncated",
    "ALTER TABLE {} TRUNCATE PARTITION p1": "was altered",
    "ALTER TABLE {} ADD INDEX (n)": "was altered",
    "DROP TABLE {}": "was dropped",
}


@pytest.mark.parametrize("change", _CHANGES)
def test_a_changed_temporary_table_is_loaded_again(cluster, monkeypatch, change):
    request, warnings = request_for(cluster, "shop.parted", "changed"), []
    request = replace(request, into=replace(request.into, read_back=True))
    with cluster.sql() as sql:
        sql.run("DROP DATABASE IF EXISTS changed")
        with monkeypatch.context() as patch, pytest.raises(ClusterError, match="interrupted"):  # noqa: PT012
            fail_once_after(patch, "ADMIN CHECK")
            restore_tables(request, print)
        (temporary,) = sql.table_names("changed")
        sql.run(change.format(f"changed.{temporary}"))
        restore_tables(resumed(request), warnings.append)
        assert _CHANGES[change] in str(warnings[0])
        truth = sql.truth()
        sql.assert_restored(type(truth)(truth.ts, {"parted": truth.tables["parted"]}), "changed")
