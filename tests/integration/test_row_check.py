"""`verify --level rows` agrees with `ADMIN CHECK TABLE` after a restore of the same backup."""

import json
import random

import pymysql
import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import br, run_bkctl
from tests.support.oracles import require_shared
from tests.support.row_faults import FAULTS, KINDS, inject, real_tables, write_archive

pytestmark = pytest.mark.cluster

# TiDB's errors for wrong counts, a missing or differing row, and a differing value.
INCONSISTENT = {8003, 8223, 8134, 8133}
DUPLICATE_ENTRY = 1062


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    require_shared()
    with Cluster(tmp_path_factory.mktemp("cluster"), release, Settings()) as started:
        started.start()
        yield started


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    # Only `shop` has a prefix index in a table that meets the conditions below.
    found = [
        table
        for name in ("tidb85", "shop")
        for table in real_tables(tmp_path_factory.mktemp(name), name)
    ]
    return [
        table
        for table in found
        if table.database["db_name"]["L"] != "mysql"
        # TiDB before 8.5.4 cannot create these.
        and not any(e["is_global"] and not e["is_unique"] for e in table.info["index_info"])
        # After different counts, ADMIN CHECK TABLE examines the wrong index of such a table.
        and not any(e.get("mv_index") for e in table.info["index_info"])
    ]


def restore(cluster, storage, *options):
    target = ("--pd", cluster.pd, "--tidb", cluster.tidb)
    return run_bkctl("restore", "--storage", storage, *target, *options, exit_code=None).returncode


def error_of(cluster, statement):
    with cluster.sql() as sql:
        try:
            sql.run(statement)
        except pymysql.MySQLError as e:
            return e.args[0]
    return None


@pytest.mark.parametrize("tool", ["bkctl", "br"])
def test_the_statement_for_a_stale_counter_lets_inserts_continue(cluster, tool):
    if tool == "br" and cluster.release.version < (8, 5):
        pytest.skip("an older br does not support this backup of TiDB 8.5")
    storage = require_shared() / "br85" / "full"
    if tool == "bkctl":
        assert restore(cluster, storage, "--filter", "shop.moved_one") == 0
    else:
        table = ("--db", "shop", "--table", "moved_one", "--check-requirements=false")
        br(cluster, "restore", "table", *table, "-s", storage)
        assert error_of(cluster, "INSERT INTO shop.moved_one (v) VALUES (0)") == DUPLICATE_ENTRY
        said = run_bkctl("verify", "--storage", storage, "--level", "rows").stdout
        assert error_of(cluster, said.partition("after a restore, run: ")[2].split(";")[0]) is None
    with cluster.sql() as sql:
        highest = sql.number("SELECT MAX(id) FROM shop.moved_one")
        sql.run("INSERT INTO shop.moved_one (v) VALUES (0)")
        assert sql.number("SELECT LAST_INSERT_ID()") > highest
        sql.run("DROP DATABASE shop")


@pytest.mark.parametrize("seed", range(len(KINDS) + 3))
def test_the_verdict_is_that_of_admin_check_table(cluster, tables, tmp_path, seed):
    is_faulty, chance = seed < len(KINDS), random.Random(seed)
    kind = KINDS[seed if is_faulty else seed * 3 % len(KINDS)]
    made = inject(tables, kind, FAULTS[seed % len(FAULTS)], chance)
    made = made or inject(tables, kind, "drop", chance)
    table = made.table
    if cluster.release.version < (8, 4) and any(e["is_global"] for e in table.info["index_info"]):
        pytest.skip("TiDB before 8.4 cannot create a global index")
    print(made.fault if is_faulty else "no fault", kind, table.name, made.index)
    storage = write_archive(tmp_path / "b", table, made.pairs if is_faulty else table.pairs)
    done = run_bkctl("verify", "--storage", storage, "--level", "rows", "--json", exit_code=None)
    code = restore(cluster, storage, "--rename", f"{table.database['db_name']['O']}=sample{seed}")
    with cluster.sql() as sql:
        # A table that fails the restore's own check keeps its temporary name.
        (name,) = sql.table_names(f"sample{seed}")
        jobs = sql.run(f"ADMIN SHOW DDL JOBS 20 WHERE db_name = 'sample{seed}'")
    # TiDB 8.5.7 can give a global index another format. It is then built from the intact rows.
    is_rebuilt = kind == "global" and any(job[3].startswith(b"add index") for job in jobs)
    stays_faulty = is_faulty and not is_rebuilt
    error = error_of(cluster, f"ADMIN CHECK TABLE sample{seed}.`{name}`")
    assert bool(code) == stays_faulty
    assert error in (INCONSISTENT if stays_faulty else {None})
    assert json.loads(done.stdout)["status"] == ("inconsistent" if is_faulty else "ok")
