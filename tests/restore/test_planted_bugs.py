"""`restore --verify` exits with 5 for bugs in planning, rewriting and loading."""

import pytest
from msgspec.structs import replace

from bkctl.clients.release import INGEST_RACE
from bkctl.codec.strings import ByteStrings
from bkctl.keys import NO_KEYS, KeyRange
from bkctl.restore import plan
from bkctl.restore.cluster import load
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.tidb.loading import load as table_load
from bkctl.restore.tidb.loading import rewrite_worker
from bkctl.restore.tidb.loading import verify as table_verify
from bkctl.restore.tidb.objects import backed_up_tables
from bkctl.tidb.rewrite import id_mapping
from bkctl.tidb.rewrite.rewrite_rows import RowIds
from examples.make_store import END_TS, MID_TS
from tests.restore.into_cluster import restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change, StoreData
from tests.support.restore.bugs import plant
from tests.support.restore.tables import in_use, made
from tests.support.restore.tables import restore as restore_tables
from tests.tidb.made import row_v2

__all__ = ["made"]
pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]


def without_last_range(files):
    return [each for each in files if each.keys != files[-1].keys]


def narrowed(parts):
    return [replace(e, window=(b"z", b"z\0"), part=KeyRange(b"", b"\0")) for e in parts]


OF_CLUSTERS = {
    "a range is not planned": (plan, "_plan_files", lambda r: (without_last_range(r[0]), *r[1:])),
    "the newest backup is not planned": (plan, "keys_to_take", lambda r: (*r[:-1], NO_KEYS)),
    "files are cut too short": (plan, "plan_parts", narrowed),
    "a job is lost": (load, "in_jobs", lambda jobs: list(jobs)[1:]),
}
OF_TABLES = {
    "a table is not chosen": (backed_up_tables, "choose_tables", lambda found: found[1:]),
    "a partition is not moved": (backed_up_tables, "moved_parts", lambda parts: parts[:-1]),
    "an index is not moved": (id_mapping, "_stored_indexes", lambda found: list(found)[1:]),
    "a slice is lost": (table_load, "_spans", lambda spans: list(spans)[1:]),
    "columns keep their IDs": (id_mapping, "_row_ids", lambda rewriter: None),
    "a default is not filled in": (id_mapping, "_needs_fill", lambda needs: False),
    "rows exchange values": (RowIds, "renumber", lambda rows: ByteStrings.of(rows.tolist()[::-1])),
}


@pytest.mark.parametrize("at", [MID_TS, END_TS], ids=["full", "chain"])
@pytest.mark.parametrize("bug", OF_CLUSTERS)
def test_a_bug_in_a_restore_of_keys(archive, tmp_path, monkeypatch, bug, at):
    plant(monkeypatch, *OF_CLUSTERS[bug])
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(archive, cluster, tmp_path, "--verify", "--json", "--at", at)
    assert (done.code, done.document["status"]) == (5, "different")


def test_an_error_that_cancels_in_the_checksum(made, tmp_path, monkeypatch):
    ingest, old, new = StoreData.ingest, row_v2({2: b"p"}), row_v2({2: b"q"})

    def spoiling(self, family, paths):
        ingest(self, family, paths)
        rows = [pair for pair in self.scan("write", b"zt", b"zu") if old in pair[1]][:2]
        if len(rows) == 2 and rows[0][0][:12] == rows[1][0][:12]:
            self.write([Change("write", key, value.replace(old, new)) for key, value in rows])

    monkeypatch.setattr(StoreData, "ingest", spoiling)
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(made, cluster, tmp_path, "--verify", "--json")
    assert done.code == 5
    assert all(each["expected"] == each["found"] for each in done.document["differences"])


@pytest.mark.parametrize("is_logged", [False, True], ids=["ingestion", "transactions"])
@pytest.mark.parametrize("bug", [None, *OF_TABLES])
def test_a_bug_in_a_restore_of_tables(made, tmp_path, monkeypatch, bug, is_logged):
    monkeypatch.setattr(table_verify, "_SAMPLED_PAIRS", 2)
    if bug:
        plant(monkeypatch, *OF_TABLES[bug])
    else:
        monkeypatch.delattr(table_verify.Comparison, "read_back")
    if is_logged:
        monkeypatch.setattr(type(INGEST_RACE), "version_among", lambda self, stores: "8.5.3")
        monkeypatch.delattr(Loader, "load_all")
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        done = restore_tables(made, cluster, sql, "--verify")
        is_named = {("shop", "orders"), ("shop", "by_id")} <= tidb.tables.keys()
    assert (done.code, is_named) == ((5, False) if bug else (0, True)), done.stdout + done.stderr
    assert bug or "120 key-value pairs, matching" in done.stdout


@pytest.mark.parametrize(
    "spoil",
    [
        lambda batch: batch.slice(0, max(4, len(batch) - 1)),
        lambda batch: replace(batch, values=ByteStrings.of(batch.values.tolist()[::-1])),
        lambda batch: replace(batch, values=ByteStrings.of([*batch.values.tolist()[:-1], b"?"])),
    ],
    ids=["the last pair is lost", "values are exchanged", "the last value is changed"],
)
def test_a_bug_between_the_rewriter_and_tikv(made, tmp_path, monkeypatch, spoil):
    write = rewrite_worker._write
    monkeypatch.setattr(table_verify, "_SAMPLED_PAIRS", 2)
    monkeypatch.setattr(
        rewrite_worker, "_write", lambda host, job, batches: write(host, job, map(spoil, batches))
    )
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore_tables(made, cluster, sql, "--filter", "shop.orders")
    assert (done.code, "differ from the backup" in done.stdout + done.stderr) == (5, True)


@pytest.mark.parametrize("option", ["--verify", "--no-verify"])
def test_a_table_that_is_truncated_after_its_load(made, tmp_path, monkeypatch, option):
    with in_use(made, tmp_path) as (cluster, tidb, sql):

        def truncate(_):
            (name,) = tidb.tables
            tidb._forget(*name)
            tidb._create_table(*name)

        plant(monkeypatch, table_load.TableLoader, "load", truncate)
        done = restore_tables(made, cluster, sql, "--filter", "shop.orders", option)
    assert (done.code, "truncated or replaced" in done.stdout + done.stderr) == (5, True)
    checks = [e for e in sql.statements if e.startswith(("ADMIN CHECK", "SELECT COUNT"))]
    assert len(checks) == (option == "--verify")
