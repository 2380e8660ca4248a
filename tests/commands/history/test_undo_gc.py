"""Tests how `bkctl undo` holds GC back, and what it prints once GC has passed."""

import contextlib
from types import SimpleNamespace

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.commands.history import undo as command
from bkctl.errors import ClusterError, CorruptionError
from bkctl.history.sources.remains import fetch_remaining
from bkctl.history.undo.rules import live_table
from bkctl.mvcc.format.keys import attach_raw_key, versioned_key
from bkctl.mvcc.format.write import PUT
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.tidb.made import meta_key, number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("one_process")
STOP = "first stop GC with SET GLOBAL tidb_gc_enable = OFF"
APPLY = "--tidb", "127.0.0.1:1", "--apply"


@pytest.fixture(scope="module")
def late(tmp_path_factory):
    """Return a store in which GC has passed an accident, and removed a part of the old versions.

    Rows 1 to 3 were updated, and 4 to 7 deleted. Rows 2 and 5 are compacted, 3 and 6 have lost only
    their value in the default CF, and the table has lost the definition that it had then.
    """
    path = tmp_path_factory.mktemp("late") / "store"
    store, tidb = opened(path)
    with store:
        table = tidb.create_table("test", "t")
        keys = {n: row_key(table["id"], number(n)) for n in range(1, 8)}
        for n, key in keys.items():
            if n in (3, 6):
                store.write_record(key, tidb.ts + 3, bytes([PUT]) + encode_uvarint(tidb.ts + 2))
            else:
                tidb.insert(table["id"], n, b"old%d" % n * 70)
        txn = tidb.ts = tidb.mark() + 10
        for n, key in keys.items():
            if n <= 3:
                store.must_prewrite_put(key, row_v2({2: b"bad"}), keys[1], txn)
            else:
                store.must_prewrite_delete(key, keys[1], txn)
            store.must_commit(key, txn, txn + 1)
        tidb.write_table("test", table | {"comment": "altered"})
        point = tidb.mark()
        for key in (keys[2], keys[5], meta_key(b"DB:2", b"Table:%d" % table["id"])):
            store.collect_garbage(key, point)
        tidb.insert(table["id"], 9, b"recent")
    passed = "--db", path, "--gc-safe-point", point
    return SimpleNamespace(db=passed[:2], passed=passed, txn=txn, point=point, recent=tidb.ts)


@pytest.fixture
def pd(tmp_path):
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        yield SimpleNamespace(option=("--pd", cluster.pd_address), state=cluster.placement)


@pytest.fixture
def applied(monkeypatch):
    """Replace TiDB, and return the list of the plans that it gets."""
    plans = []
    tidb = SimpleNamespace(rows=lambda query: [])
    monkeypatch.setattr(command, "SqlClient", lambda *_: contextlib.nullcontext(tidb))
    monkeypatch.setattr(live_table, "LiveTables", lambda sql: None)
    monkeypatch.setattr(command, "_apply", lambda sql, plan, **_: plans.append(plan))
    return plans


def test_review_holds_gc_until_the_undo_is_complete(late, pd, applied, monkeypatch):
    undo, held = ("undo", *late.db, *pd.option, "--txn", late.recent), pd.state.service_safe_points
    review = bkctl(*undo)
    assert (review.code, "GC is held back for 60 minutes, until 20" in review.stderr) == (0, True)
    assert "\n-- GC is held back until 20" in review.stdout
    (hold,) = bkctl(*undo, "--json").document["gc_holds"]
    expected = {hold["service"]: (late.recent - 1, 3600)}
    assert held == expected

    def fail(*_, **__):
        assert held == expected
        raise ClusterError("lost")

    with monkeypatch.context() as patch:
        patch.setattr(command, "_apply", fail)
        failed = bkctl(*undo, *APPLY)
    assert (failed.code, "GC is held back" in failed.stderr, held) == (1, True, expected)
    assert (bkctl(*undo, *APPLY, "--filter", "test.t").code, held) == (0, expected)
    assert (bkctl(*undo, *APPLY).code, held, len(applied)) == (0, {}, 2)


def test_refused_review_leaves_no_hold(late, pd):
    outcome = bkctl("undo", *late.db, *pd.option, "--txn", late.recent - 1)
    assert (outcome.code, pd.state.service_safe_points) == (2, {})


def test_review_without_pd_says_how_to_stop_gc(late):
    outcome = bkctl("undo", *late.db, "--txn", late.recent, "--json")
    assert (outcome.code, outcome.document["gc_holds"], STOP in outcome.stderr) == (0, [], True)


def test_refusals_near_the_safe_point_begin_with_how_to_stop_gc(late, pd, applied):
    pd.state.safe_point = late.point
    times = "--start-ts", late.txn, "--end-ts", late.recent + 1
    for options in (
        ("changes", *late.passed, "--start-ts", late.txn),
        ("changes", *late.passed, "--txn", late.txn),
        ("undo", *pd.option, *times),
        ("undo", *late.passed, *times, *APPLY, "--overwrite"),
        ("undo", *late.passed, "--txn", late.txn, "--txn", late.recent, *APPLY),
        ("undo", *late.passed, "--txn", late.txn - 1),
        ("undo", *late.passed, "--txn", late.recent, "--filter", "test.typo"),
    ):
        outcome = bkctl(*options)
        assert (outcome.code, outcome.stdout, applied) == (2, "", []), options
        first = next(line for line in outcome.stderr.splitlines() if "looking for" not in line)
        assert f": {STOP}" in first, options


@pytest.mark.parametrize("options", [(), ("--overwrite", "--all-or-nothing")])
def test_remaining_rows_are_uncertain_and_none_is_deleted(late, options):
    outcome = bkctl("undo", *late.passed, "--txn", late.txn, "--json", *options)
    assert outcome.code == 8, outcome.stderr
    plan = outcome.document
    assert (plan["statements"], plan["left_out"]) == ([], [])
    found = [each["sql"] for each in plan["uncertain_statements"]]
    assert [(sql.split()[0], sql.split("'")[1]) for sql in found] == [
        ("UPDATE", "old1" * 70),
        ("INSERT", "old4" * 70),
        ("INSERT", "old7" * 70),
    ]
    assert [each["row"] for each in plan["conflicts"]] == ["`id` = 2", "`id` = 3"]
    assert "the values of 1 deleted row" in plan["remaining_damage"][0]["reason"]


def test_uncertain_script_has_only_comments_and_names_the_transaction(late, pd):
    pd.state.safe_point = late.point
    outcome = bkctl("undo", *late.db, *pd.option, "--start-ts", late.txn, "--end-ts", late.txn + 1)
    assert outcome.code == 8, outcome.stderr
    assert all(line.startswith("-- ") for line in outcome.stdout.splitlines())
    assert outcome.stdout.count("\n-- uncertain: INSERT ") == 2
    assert f"--txn {late.txn} has changed at least 3 rows" in outcome.stderr
    assert list(pd.state.service_safe_points.values()) == [(late.point, 3600)]


def test_a_value_that_is_missing_after_the_safe_point_was_not_collected(tmp_path):
    store, tidb = opened(tmp_path / "store")
    with store:
        table = tidb.create_table("test", "t")["id"]
        tidb.insert(table, 1, b"old")
        start = tidb.mark()
        tidb.insert(table, 1, b"bad")
        point = tidb.mark()
        later = bytes([PUT]) + encode_uvarint(point + 1)
        store.write_record(row_key(table, number(1)), point + 2, later)
    times = "--start-ts", start, "--end-ts", point
    outcome = bkctl("undo", "--db", tmp_path / "store", "--gc-safe-point", point, *times)
    assert (outcome.code, outcome.stdout) == (1, "")
    assert "is missing from the default column family" in outcome.stderr


def test_an_unreadable_value_was_not_collected():
    def fetch(keys):
        raise attach_raw_key(CorruptionError("a corrupt blob record"), keys[0])

    with pytest.raises(CorruptionError, match="a corrupt blob record"):
        list(fetch_remaining(fetch, 20, ByteStrings.of([versioned_key(b"k", 10)])))


def test_time_range_without_remains_is_not_exact(late):
    outcome = bkctl("undo", *late.passed, "--start-ts", late.txn + 1, "--end-ts", late.txn + 2)
    assert (outcome.code, "uncertain" in outcome.stderr) == (8, True)
