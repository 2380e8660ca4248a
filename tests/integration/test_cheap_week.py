"""An encrypted week in a bucket is exact and quiet every night, and GC costs it few downloads.

Three stores with default settings are backed up with `--topology`. A failure does not end the
week: the test prints each night's figures, and lists all failures at the end.
"""

import json
import random
import re
import time
import traceback
from contextlib import contextmanager

import pytest

from bkctl.repository.backupmeta.names import CACHE_FOLDER
from tests.integration.cluster import Cluster, Settings
from tests.integration.faults import move_leaders
from tests.integration.hosts import hosts_of
from tests.integration.maintenance import compact, pass_gc
from tests.integration.metered_bucket import CREDENTIALS, metered_bucket
from tests.integration.sql import assert_same_rows
from tests.integration.tools import assert_checksums, rows_in, run_bkctl

pytestmark = pytest.mark.cluster

ORDERS, ORDER_REGIONS, BATCH = 48_000, 24, 4000
DOCUMENTS, DOCUMENT_REGIONS, DOCUMENT_BYTES = 240, 24, 33 << 10  # Titan takes values from 32 KiB.
IMPORTED = 2000
# By default, a store reports the whole disk, and PD adds no replica if 80% of that is in use.
SETTINGS = Settings(stores=3, defaults=True, tikv='raftstore.capacity = "20GB"')
# Every key of these tables starts so, also in TiKV's encoding.
KEY_PREFIX = b"t\x80\0\0\0\0\0\0"
VALUE, INDEXED = b"a confidential value", "secret"
REMOVED_VERSIONS = "tikv_gc_compaction_filtered"


class Shop:
    """The application's tables, and what happens to them and to the cluster by day."""

    def __init__(self, cluster):
        self.cluster, self._rng = cluster, random.Random(1)
        self._orders, self._next_order = list(range(ORDERS)), ORDERS

    def load(self):
        with self.cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
            sql.run("SET tidb_wait_split_region_finish = OFF")
            sql.run("CREATE DATABASE shop")
            sql.run(
                "CREATE TABLE shop.orders (id BIGINT PRIMARY KEY, customer VARCHAR(20), n INT,"
                " note BLOB, KEY by_customer (customer))"
            )
            sql.run("CREATE TABLE shop.documents (id BIGINT PRIMARY KEY, body MEDIUMBLOB)")
            for table, rows, regions in (
                ("orders", ORDERS, ORDER_REGIONS),
                ("documents", DOCUMENTS, DOCUMENT_REGIONS),
            ):
                sql.run(f"SPLIT TABLE shop.{table} BY {_points(0, rows, rows // regions)}")
            for first in range(0, ORDERS, BATCH):
                sql.insert("shop.orders", [self._order(id) for id in range(first, first + BATCH)])
            sql.insert("shop.documents", [self._document(id) for id in range(DOCUMENTS)])
            # Without a first safe point, `tidb_snapshot` is refused.
            query = "SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"
            self.cluster.wait_for("TiDB's first GC safe point", lambda: sql.run(query))

    def work(self):
        """Change 1% of the orders, evenly scattered, and replace and delete a document."""
        rng, count = self._rng, ORDERS // 100
        rng.shuffle(self._orders)
        deleted, updated = self._orders[: count // 10], self._orders[count // 10 : count]
        added = range(self._next_order, self._next_order + len(deleted))
        self._orders[: len(deleted)], self._next_order = added, added.stop
        with self.cluster.sql() as sql:
            change = "customer = CONCAT(customer, 'x'), n = n + 1"
            sql.run(f"UPDATE shop.orders SET {change} WHERE id IN %s", updated)
            sql.run("DELETE FROM shop.orders WHERE id IN %s", deleted)
            sql.insert("shop.orders", [self._order(id) for id in added])
            replaced, removed = rng.sample(range(DOCUMENTS), 2)
            sql.run("REPLACE INTO shop.documents VALUES (%s, %s)", *self._document(replaced))
            sql.run("DELETE FROM shop.documents WHERE id = %s", removed)

    def compact(self):
        compact(self.cluster)
        for store in self.cluster.stores:
            assert any(store.rglob("*.blob")), f"{store.name} has no values in Titan"

    def collect_garbage(self):
        before = self.cluster.tikv_metric(REMOVED_VERSIONS)
        pass_gc(self.cluster)
        # TiKV removes a delete only in a compaction after the one that removed the older versions.
        for _ in range(2):
            self.compact()
        assert self.cluster.tikv_metric(REMOVED_VERSIONS) > before, "GC has removed nothing"

    def split_regions(self):
        step = ORDERS // 4
        with self.cluster.sql() as sql:
            sql.run("SET tidb_wait_split_region_finish = OFF")
            assert sql.number(f"SPLIT TABLE shop.orders BY {_points(777, ORDERS, step)}") > 0
            sql.run("SPLIT TABLE shop.orders INDEX by_customer BY (%s)", f"{INDEXED}5")

    def move_regions(self):
        """Have the last store receive three Regions anew, as Raft snapshots, and lead them."""
        cluster, name = self.cluster, self.cluster.store_names[-1]
        with cluster.sql() as sql:
            orders, documents = (
                [int(row[0]) for row in sql.run(f"SHOW TABLE shop.{table} REGIONS")]
                for table in ("orders", "documents")
            )
        regions = *orders[3:5], documents[3]
        for region in regions:
            _replace_replica(cluster, region, cluster.store_id(name))
        move_leaders(cluster, name, regions)

    def add_index(self):
        with self.cluster.sql() as sql:
            sql.run("ALTER TABLE shop.orders ADD INDEX by_n (n)")

    def import_table(self):
        path = self.cluster.home / "imported.csv"
        notes = (self._rng.randbytes(self._rng.choice((20, 200))).hex() for _ in range(IMPORTED))
        path.write_text("".join(f"{id},{note}\n" for id, note in enumerate(notes)))
        with self.cluster.sql() as sql:
            sql.run("CREATE TABLE shop.imported (id BIGINT PRIMARY KEY, note TEXT)")
            sql.run(f"IMPORT INTO shop.imported FROM '{path}' WITH thread = 1")
            assert sql.number("SELECT COUNT(*) FROM shop.imported") == IMPORTED

    def change_imported_rows(self):
        with self.cluster.sql() as sql:
            sql.run("UPDATE shop.imported SET note = REVERSE(note) WHERE id % 100 = 1")
            sql.run("DELETE FROM shop.imported WHERE id % 500 = 2")

    def _order(self, id):
        """Return a row that fits into the write CF, or for every fifth ID one that does not."""
        note = VALUE + self._rng.randbytes(180 if id % 5 else 600)
        return id, f"{INDEXED}{self._rng.randrange(10**6):06}", id % 1000, note

    def _document(self, id):
        return id, VALUE + self._rng.randbytes(DOCUMENT_BYTES)


def _points(start, stop, step):
    return ", ".join(f"({each})" for each in range(start, stop, step))


def _replace_replica(cluster, region, store):
    """Remove a Region's replica from a store, and wait until PD has added a new one there."""

    def voter():
        found = cluster.ask_pd(f"region/id/{region}") or {}
        peers = () if found.get("pending_peers") else found.get("peers", ())
        return next((e["id"] for e in peers if e["store_id"] == store and not e.get("role")), None)

    def is_replaced():
        if (now := voter()) == old:
            operator = {"name": "remove-peer", "region_id": region, "store_id": store}
            cluster.tell_pd("operators", operator)
        return now not in (old, None)

    cluster.wait_for("the old replica", voter)
    old = voter()
    cluster.wait_for("the new replica", is_replaced)


class Week:
    """Runs and checks the nights, and collects their `figures` and `failures`."""

    def __init__(self, cluster, topology, bucket, home):
        self._cluster, self._topology, self._bucket, self._home = cluster, topology, bucket, home
        self.figures, self.failures = [], []
        self._night, self._newest, self._full_size = 0, "", 0

    def lose_cache(self):
        assert self._bucket.delete_folder(CACHE_FOLDER), "there was no cache"

    def run_night(self, *events, is_cheap=False):
        """Let the day's events happen, and then take a backup and check it."""
        self._night += 1
        started_at, report = time.monotonic(), None
        for event in events:
            with self._step(event.__name__):
                event()
        day = f"{', '.join(e.__name__ for e in events)}: {time.monotonic() - started_at:.0f} s"
        with self._step("backup"):
            report, downloaded = self._back_up(day)
        if report:
            with self._step("chain"):
                base, self._newest = self._newest, report["name"]
                assert (report["status"], report["base"]) == ("ok", base)
            with self._step("confirmation"):
                found = report["confirmation"]
                assert (found["repaired"], found["difference"]) == (0, ""), found
                assert found["changes_share" if base else "share"] == 1, found
            with self._step("download"):
                assert not is_cheap or downloaded < self._full_size / 4
            self._compare_with_sql(report["end_ts"])
        with self._step("plaintext"):
            self._assert_no_plaintext()

    def verify(self):
        with self._step("verify"):
            self._run("verify", "latest", "--level", "deep")

    def _back_up(self, day):
        """Return the report of the next backup, and the bytes that the bucket has sent for it."""
        before, started_at = self._bucket.downloaded, time.monotonic()
        report = self._run("backup", *self._topology, *self._cluster.pd_options, "--incremental")
        downloaded = self._bucket.downloaded - before
        self._full_size = self._full_size or report["size"]
        self.figures.append(
            f"night {self._night} ({day}): {time.monotonic() - started_at:.0f} s,"
            f" {report['total_kvs']:,} pairs in {report['size']:,} bytes;"
            f" downloaded {downloaded:,} bytes ({downloaded / self._full_size:.1%} of the full"
            f" backup); reported {report['repository_bytes_read']:,}, of which the confirmation"
            f" read {report.get('confirmation', {}).get('bytes_read', 0):,}"
        )
        print(self.figures[-1], flush=True)
        return report, downloaded

    def _compare_with_sql(self, ts):
        truth, folder = None, self._home / f"export-{self._night}"
        with self._step("SQL"), self._cluster.sql() as sql:
            truth = sql.truth(ts)
        if truth is None:
            return
        with self._step("rows"):
            self._run("export", "latest", "--to", folder, "--format", "csv", "--filter", "shop.*")
            exported = rows_in(folder)
            assert sorted(exported) == sorted(truth.tables)
            for name, rows in exported.items():
                assert_same_rows(name, rows, truth.tables[name].rows)
        with self._step("checksums of rows and indexes"):
            assert_checksums(truth, self._bucket.url)

    def _assert_no_plaintext(self):
        secrets = {
            "a key": KEY_PREFIX,
            "a key in hexadecimal": KEY_PREFIX.hex().encode(),
            "an indexed value": INDEXED.encode(),
            "a value": VALUE,
            "a definition": b"by_customer",
        }
        assert self._bucket.search(secrets) == []

    def _run(self, *words):
        """Run a command on the repository, and return its result even if it has warned."""
        done = run_bkctl(*words, "--storage", self._bucket.url, "--json", exit_code=None)
        with self._step(f"messages of {words[0]}"):
            assert done.returncode == 0, done.stderr[-2000:]
            assert not (said := re.findall(r"(?m)^.*warning: .*", done.stderr)), "\n".join(said)
        return json.loads(done.stdout)

    @contextmanager
    def _step(self, name):
        """Record a failure of the block. Only the failure of a server ends the week."""
        try:
            yield
        except Exception:  # noqa: BLE001 - the test fails with it at the end
            self.failures.append(f"night {self._night}, {name}: {traceback.format_exc(-2)}")
            print(self.failures[-1], flush=True)
            self._cluster.assert_healthy()


@pytest.fixture
def cluster(release, tmp_path):
    if release.version < (7, 6):
        pytest.skip("Titan is the default from 7.6")
    with Cluster(tmp_path / "cluster", release, SETTINGS) as cluster:
        cluster.start()
        # On a busy machine, PD can mark a store as slow, and then moves all leaders away from it.
        cluster.remove_scheduler("evict-slow-store-scheduler")
        yield cluster


@pytest.fixture
def week(cluster, tmp_path, monkeypatch):
    (key := tmp_path / "backup.key").touch(mode=0o600)
    key.write_text(random.Random(2).randbytes(32).hex() + "\n")
    crypter = {"BKCTL_CRYPTER_METHOD": "aes256-ctr", "BKCTL_CRYPTER_KEY_FILE": str(key)}
    for name, value in (CREDENTIALS | crypter).items():
        monkeypatch.setenv(name, value)
    with metered_bucket() as bucket, hosts_of(cluster) as (_, topology):
        yield Week(cluster, topology, bucket, tmp_path)


def test_an_encrypted_week_in_a_bucket(cluster, week):
    shop = Shop(cluster)
    shop.load()
    week.run_night(shop.compact)
    week.run_night(shop.work, shop.collect_garbage, is_cheap=True)
    week.run_night(shop.work, shop.add_index, shop.import_table)
    week.run_night(shop.work, shop.split_regions, shop.move_regions)
    week.run_night(shop.work, shop.change_imported_rows, shop.collect_garbage)
    week.run_night(shop.work, shop.collect_garbage, week.lose_cache)
    week.run_night(shop.work, shop.collect_garbage, is_cheap=True)
    week.verify()
    print(*week.figures, sep="\n")
    if week.failures:
        pytest.fail("\n".join((*week.figures, "", *week.failures)), pytrace=False)
