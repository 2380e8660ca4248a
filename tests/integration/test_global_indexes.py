"""Global indexes in which br restore has left old partition IDs are rebuilt, as is advised too."""

import re

import pytest

from tests.integration.tools import br, run_bkctl
from tests.support.integration.table_restores import back_up, cluster, restore, sql

__all__ = ["cluster", "sql"]
pytestmark = pytest.mark.cluster

UNIQUE = {
    "clustered": "PRIMARY KEY (id) CLUSTERED, UNIQUE KEY g (v) GLOBAL",
    "common": "PRIMARY KEY (id, note) CLUSTERED, UNIQUE KEY g (v) GLOBAL",
    "keyed": "PRIMARY KEY (v) NONCLUSTERED GLOBAL",
    "nullable": "UNIQUE KEY g (maybe) GLOBAL",
}
NOT_UNIQUE = {
    "plain": "PRIMARY KEY (id) CLUSTERED, KEY g (note) GLOBAL",
    "heap": "KEY g (note) GLOBAL",
}
ROWS = [(n, 100 - n, n if n % 4 else None, f"n{n % 5}") for n in range(30)]


def assert_usable(sql, database, tables):
    """Read each row through its index, which the fast ADMIN CHECK TABLE does not do."""
    for name in tables:
        index = "`PRIMARY`" if name == "keyed" else "g"
        table = f"{database}.{name}"
        assert "GLOBAL" in sql.run(f"SHOW CREATE TABLE {table}")[0][1].decode()
        for place in range(3):
            query = f"SELECT * FROM {table} PARTITION (p{place}) %s ORDER BY id"
            found = sql.run(query % f"FORCE INDEX ({index})")
            assert (len(found), found) == (10, sql.run(query % "USE INDEX ()")), name
        sql.run(f"ADMIN CHECK TABLE {table}")


def rebuilt(document):
    return {each["name"] for each in document["tables"] if "global index" in str(each["notes"])}


def test_indexes_that_br_has_restored_are_rebuilt(cluster, sql, tmp_path):
    if cluster.release.version < (8, 4):
        pytest.skip("global indexes need TiDB 8.4")
    tables = UNIQUE | (NOT_UNIQUE if cluster.release.version >= (8, 5, 4) else {})
    for name, keys in tables.items():
        columns = "id INT NOT NULL, v INT NOT NULL, maybe INT, note VARCHAR(9) NOT NULL"
        sql.run(f"CREATE TABLE {name} ({columns}, {keys}) PARTITION BY HASH (id) PARTITIONS 3")
        sql.insert(name, ROWS)
    br(cluster, "backup", "db", "--db", "shop", "-s", tmp_path / "br")
    document, _ = restore(cluster, tmp_path / "br", "*", "--rename", "shop=intact")
    assert not rebuilt(document)
    assert_usable(sql, "intact", tables)

    sql.run("DROP DATABASE shop")
    br(cluster, "restore", "db", "--db", "shop", "-s", tmp_path / "br")
    back_up(cluster, tmp_path / "moved", "--filter", "shop.*")
    document, _ = restore(cluster, tmp_path / "moved", "*", "--rename", "shop=moved", "--verify")
    assert_usable(sql, "moved", tables)

    if sql.number("SELECT COUNT(v) FROM shop.clustered PARTITION (p0) FORCE INDEX (g)"):
        pytest.skip("this br gives the entries their new partition IDs")
    assert rebuilt(document) >= {"moved.clustered", "moved.common", "moved.keyed"}
    check = run_bkctl("verify", "--storage", tmp_path / "moved", "--level", "rows", exit_code=5)
    doctor = run_bkctl("doctor", *cluster.db_options, exit_code=None)
    statements = re.findall(r"(?:ALTER|SET SESSION) [^;]+;", check.stdout)
    assert [each for each in statements if each not in doctor.stdout] == []
    for each in statements:
        sql.run(each)
    assert_usable(sql, "shop", tables)
    back_up(cluster, tmp_path / "repaired", "--filter", "shop.*")
    run_bkctl("verify", "--storage", tmp_path / "repaired", "--level", "rows")
