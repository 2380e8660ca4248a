"""`bkctl ranges` estimates sizes, and names the refusals of a backup with the same options."""

import pytest

from bkctl.errors import StoreReadError
from bkctl.store.snapshot.probe_process import SnapshotInspector
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.export.store_data import REGIONS
from tests.tidb.made import MadeTidb, number, row_key, row_v1
from tests.tidb.stores import START_TS


@pytest.fixture(scope="module")
def collected(tmp_path_factory):
    path = tmp_path_factory.mktemp("collected") / "store"
    with TikvStore(path) as store:
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        tidb.insert(tidb.create_table("shop", "orders")["id"], 1, b"row")
        point = row_v1({1: b"tikv_gc_safe_point", 2: b"20260101-00:00:00 +0000", 3: None})
        tidb.put(row_key(20, number(9)), point)
        store.set_regions(REGIONS)
    return path


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("options", "code", "cause"),
    [
        ((), 0, ""),
        (("--filter", "shop.*"), 0, ""),
        (("--end-ts", "2025-12-31T00:00:00Z"), 2, "is later than --end-ts"),
        (("--start-ts", "2025-12-31T00:00:00Z"), 2, "is later than the start timestamp"),
        (("--store-id", 77, "--region-map", "none", "--raw", "--start-ts", 5), 2, "no timestamps"),
    ],
)
def test_the_dry_run_names_the_refusal_of_a_backup(collected, tmp_path, options, code, cause):
    planned = bkctl("ranges", "--db", collected, *options, "--json")
    taken = bkctl("backup", "--db", collected, *options, "--storage", tmp_path, "--jobs", 1)
    assert (planned.code, taken.code) == (0, code), planned.stderr + taken.stderr
    assert ("problems" in planned.document) == bool(cause)
    assert cause in planned.stderr
    assert cause in taken.stderr


def test_keys_that_the_store_does_not_lead_are_named(sample_store):
    given = "--db", sample_store.path, "--region-map", sample_store.region_map, "--store-id", 77
    done = bkctl("ranges", *given)
    assert (done.code, "refused without --allow-gaps" in done.stderr) == (0, True)


@pytest.mark.parametrize("most", [0, 1000])
def test_the_sizes_are_near_those_of_the_files(sample_store, monkeypatch, most):
    monkeypatch.setattr("bkctl.backup.dry_run._MOST_MEASURED_RANGES", most)
    ranges = bkctl("ranges", "--db", sample_store.path, "--json").document["ranges"]
    stored = sum(file.stat().st_size for file in sample_store.path.rglob("*.sst"))
    assert stored / 2 < sum(each["approximate_bytes"] for each in ranges) < stored * 5


def test_a_safe_point_that_pd_does_not_have_yet_is_named(collected, monkeypatch):
    monkeypatch.setattr(
        "bkctl.clients.pd_http.safe_point.fetch_gc_safe_point", lambda *_, advice: 1
    )
    early = "--end-ts", "2025-12-31T00:00:00Z"
    done = bkctl("ranges", "--db", collected, "--pd", "127.0.0.1:1", *early)
    assert (done.code, "is later than --end-ts" in done.stderr) == (0, True), done.stderr


@pytest.mark.parametrize(
    ("read", "options"), [("size", ()), ("records", ()), ("records", ("--pd", "127.0.0.1:1"))]
)
def test_a_failing_disk_does_not_cost_the_plan(collected, monkeypatch, read, options):
    plain = getattr(SnapshotInspector, read)

    def failing(self, family, *bounds):
        if family == "write":
            raise StoreReadError("Input/output error")
        return plain(self, family, *bounds)

    monkeypatch.setattr(
        "bkctl.clients.pd_http.safe_point.fetch_gc_safe_point", lambda *_, advice: 1
    )
    monkeypatch.setattr(SnapshotInspector, read, failing)
    done = bkctl("ranges", "--db", collected, "--json", *options)
    assert done.code == 0, done.stderr
    assert done.document["ranges"]
    assert "Input/output error" in done.document["problems"][0]["message"]
