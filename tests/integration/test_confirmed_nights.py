"""Three real stores expose one wrong change among many, and healthy nights raise no alarm.

`BKCTL_CLUSTER_CHANGES` is the number of changes in a night with a planted bug, and
`BKCTL_CLUSTER_NIGHTS` the number of healthy nights. Each test prints its figures.
"""

import json
import os
import random
import shutil

import pytest

from bkctl.clients.release import BACKUP_PANIC
from tests.integration.cluster import PANICS, Cluster, Settings
from tests.integration.faults import move_leaders
from tests.integration.hosts import hosts_of
from tests.integration.maintenance import advance_safe_point, collect_garbage, compact
from tests.integration.tools import assert_checksums, run_bkctl
from tests.support.planted_bugs import plant_in_one_change, plant_surplus_delete
from tests.tidb.made import number, row_key

pytestmark = pytest.mark.cluster

CHANGES = int(os.environ.get("BKCTL_CLUSTER_CHANGES", "20000"))
NIGHTS = int(os.environ.get("BKCTL_CLUSTER_NIGHTS", "20"))
ROWS, BATCH = 20_000, 10_000
# Regions of 2 MB would make a large night take hours.
REGIONS = 'coprocessor.region-split-size = "24MB"\ncoprocessor.region-max-size = "36MB"'
# The sample and the rotation could find the fault by chance.
WITHOUT_CHANCE = """
from bkctl.confirm import run, sample
sample.PLACES = run._UNCHANGED_SHARE = run._CHANGED_SHARE = run._LEAST_BYTES = 0
"""


@pytest.fixture
def cluster(release, tmp_path):
    if any(first <= release.version <= last for first, last in BACKUP_PANIC.versions):
        pytest.skip("this release is not asked for the totals of changes")
    settings = Settings(stores=3, tikv=f"{PANICS}\n{REGIONS}")
    with Cluster(tmp_path / "cluster", release, settings) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
            sql.run("CREATE DATABASE shop")
            sql.run("CREATE TABLE shop.tickets (id INT PRIMARY KEY, note TEXT)")
            query = "SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"
            cluster.wait_for("TiDB's first GC safe point", lambda: sql.run(query))
        yield cluster


def fill(sql, table, rows):
    sql.run(f"CREATE TABLE shop.{table} (id BIGINT PRIMARY KEY CLUSTERED, n INT, note BLOB)")
    for first in range(0, rows, BATCH):
        ids = range(first, min(rows, first + BATCH))
        sql.insert(f"shop.{table}", [(id, id, b"note" * (10 if id % 50 else 100)) for id in ids])


def back_up(cluster, repository, *source, patch="", exit_code=0):
    """Take the next backup, and return its report and its messages."""
    how = "--storage", repository, "--incremental", "--priority", "normal", "--json"
    words = "backup", *(source or cluster.db_options), *cluster.pd_options, *how
    done = run_bkctl(*words, patch=patch, exit_code=exit_code)
    return json.loads(done.stdout), done.stderr


def assert_confirmed(report, said):
    found = report["confirmation"]
    assert (found["changes_share"], found["repaired"], found["difference"]) == (1, 0, ""), said
    assert not any("warning" in line and "TiKV" in line for line in said.splitlines()), said


def assert_exact(cluster, repository, report):
    with cluster.sql() as sql:
        assert_checksums(sql.truth(report["end_ts"]), repository)


def test_one_wrong_change_is_found_that_night(cluster, tmp_path, monkeypatch):
    base, middle = tmp_path / "base", CHANGES // 2
    with cluster.sql() as sql:
        fill(sql, "orders", CHANGES)
        compact(cluster)
        back_up(cluster, base)
        for first in range(0, CHANGES, BATCH):
            where = f"WHERE id >= {first} AND id < {first + BATCH} AND id != {middle + 3}"
            sql.run(f"UPDATE shop.orders SET n = n + 1 {where}")
        # The only delete, so that after GC its absence leaves all totals equal.
        sql.run("DELETE FROM shop.orders WHERE id = %s", middle + 1)
        sql.run("UPDATE shop.orders SET note = REPEAT('x', 400) WHERE id = %s", middle + 2)
        table_id = sql.number(
            "SELECT tidb_table_id FROM information_schema.tables"
            " WHERE table_schema = 'shop' AND table_name = 'orders'"
        )

    def is_delete_collected():
        compact(cluster)
        found = cluster.ask_tidb(f"/mvcc/key/shop/orders/{middle + 1}")
        return found and not (found["value"].get("info") or {}).get("writes")

    for stage in ("written", "compacted", "collected"):
        if stage == "compacted":
            compact(cluster)
        if stage == "collected":
            collect_garbage(cluster)
            cluster.wait_for("GC of the delete", is_delete_collected)
        for offset, fault in enumerate(("put", "delete", "value", "surplus", "none")):
            # Each attempt continues the same full backup.
            repository = shutil.copytree(base, tmp_path / "repo")
            with monkeypatch.context() as patched:
                if fault != "none":
                    key, folder = row_key(table_id, number(middle + offset)), tmp_path / fault
                    if fault == "surplus":
                        bug = plant_surplus_delete(
                            key, row_key(table_id, number(middle + 2)), folder
                        )
                    else:
                        bug = plant_in_one_change(key, folder, alters=fault == "value")
                    patched.setenv("PYTHONPATH", bug["PYTHONPATH"])
                # No leader knows of this delete any more, so only a checksum shows its absence.
                share = ("--confirm", "all") * ((stage, fault) == ("collected", "delete"))
                source = *cluster.db_options, *share
                report, said = back_up(
                    cluster, repository, *source, patch=WITHOUT_CHANCE, exit_code=None
                )
            found = report["confirmation"]
            print(f"FIGURES {stage}, fault {fault}: {report['total_kvs']} keys; {found}")
            assert report["base"]
            if fault == "none":
                assert_confirmed(report, said)
                assert stage == "collected" or not found["added_deletes"]
            else:
                assert found["repaired"] == 1
                assert "differed from TiKV's checksums or rows in shop.orders" in said
            # A slow machine may have no time to examine the other keys, which leaves a finding.
            if fault in ("delete", "surplus", "none") and not found["difference"]:
                assert_exact(cluster, repository, report)
            shutil.rmtree(repository)


def test_healthy_nights_raise_no_alarm(cluster, tmp_path):
    rng, repository = random.Random(1), tmp_path / "repo"

    def work(sql, night):
        updated, deleted, locked = (rng.sample(range(ROWS), ROWS // 100) for _ in range(3))
        sql.run("BEGIN PESSIMISTIC")
        sql.run(f"UPDATE shop.orders SET n = n + 1, note = '{night:0300}' WHERE id IN %s", updated)
        sql.run("DELETE FROM shop.orders WHERE id IN %s", deleted)
        sql.run("SELECT id FROM shop.orders WHERE id IN %s FOR UPDATE", locked)
        sql.run("COMMIT")

    def change_schemas(sql, night):
        fill(sql, f"new{night}", 2000)
        sql.run(f"ALTER TABLE shop.new{night} ADD INDEX by_n (n)")
        sql.run(f"ALTER TABLE shop.orders ADD INDEX by_n{night} (n)")

    def drop(sql, night):
        sql.run(f"ALTER TABLE shop.new{night - 1} DROP INDEX by_n")
        sql.run(f"TRUNCATE TABLE shop.new{night - 1}")
        fill(sql, "brief", 2000)
        sql.run("DROP TABLE shop.brief")

    def ingest(sql, night):
        sql.run(f"CREATE TABLE shop.imported{night} (id INT PRIMARY KEY, note TEXT)")
        if cluster.release.version >= (7, 5):
            rows = tmp_path / f"rows{night}.csv"
            rows.write_text("".join(f"{id},{id:0300}\n" for id in range(5000)))
            sql.run(f"IMPORT INTO shop.imported{night} FROM '{rows}' WITH thread = 1")

    def move(sql, night):
        sql.run("SPLIT TABLE shop.orders BY (%s)", rng.randrange(ROWS))
        move_leaders(cluster, rng.choice(cluster.store_names))

    def collect(sql, night):
        if night % 2:
            advance_safe_point(cluster)
        else:
            collect_garbage(cluster)

    events = change_schemas, drop, ingest, move, collect
    with cluster.sql() as sql, hosts_of(cluster, from_source=True) as (_, topology):
        fill(sql, "orders", ROWS)
        compact(cluster)
        back_up(cluster, repository)
        for night in range(NIGHTS):
            work(sql, night)
            (event := events[night % len(events)])(sql, night)
            if night % 3 == 0:
                compact(cluster)
            report, said = back_up(cluster, repository, *topology * (night % 4 == 3))
            read, size = report["repository_bytes_read"], report["size"]
            print(f"FIGURES night {night}, {event.__name__}: read {read}, wrote {size} bytes")
            assert_confirmed(report, said)
            assert event is collect or read <= 2 * size + 5e6
    assert_exact(cluster, repository, report)
