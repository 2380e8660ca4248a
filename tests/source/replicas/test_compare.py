"""Test that the doctor, backup, export and verify compare replicas, and follow the majority."""

from __future__ import annotations

import pytest

from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import versioned_key
from bkctl.source.model.replica_check import Difference, ReplicaCheck
from tests.source.replicas.clusters import (
    DROPPED,
    data_key,
    make_cluster,
    records_of,
    row,
    value_of,
)
from tests.support.backup_schedule import chain_shows
from tests.support.console import bkctl
from tests.support.source.comparisons import HISTORY, LOST, ROWS, backup, doctor, losing
from tests.tidb.made import meta_key
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.thorough
def test_the_doctor_names_the_store_and_row_and_its_command_reads_the_majority(
    tmp_path, monkeypatch
):
    stores = make_cluster(tmp_path, HISTORY, losing(1))
    metrics = tmp_path / "doctor.prom"
    code, found = doctor(stores, "--storage", tmp_path / "repo", "--metrics-file", metrics)
    assert (code, [each["state"] for each in found["stores"]]) == (5, ["damaged", "ok", "ok"])
    (difference,) = found["replicas"]["differences"]
    assert (difference["region_id"], difference["tables"]) == (2, ["shop.orders"])
    assert (difference["stores"], difference["majority"]) == ([1], [2, 3])
    assert [each["row"] for each in difference["examples"]] == ["shop.orders_r25"]
    assert "bkctl_doctor_last_run_exit_code 5" in metrics.read_text()
    done = bkctl(*found["arguments"], "--name", "x")
    assert (done.code, found["expected_exit_code"]) == (0, 0)
    assert "store 1 differs from stores 2 and 3 in 1 key" in done.stderr
    assert dict(pairs_of(tmp_path / "repo", "x")) == ROWS
    monkeypatch.chdir(tmp_path)
    done = bkctl(*found["export_arguments"], "--filter", "shop.orders", "--jobs", 1, "--json")
    assert (done.code, done.document["rows"]) == (0, 40), done.stderr


@pytest.mark.thorough
def test_redaction_hides_the_rows_that_differ(tmp_path):
    stores = make_cluster(tmp_path, HISTORY, losing(1))
    for options in ((), ("--json",)):
        done = bkctl("doctor", "--db", *stores, "--jobs", 1, "--redact", *options)
        assert done.code == 5
        assert not any(each in done.stdout for each in ("orders", "r25", LOST.hex().upper()))


@pytest.mark.thorough
def test_without_a_majority_the_keys_are_uncertain_and_read_from_the_fuller_store(tmp_path):
    stores = make_cluster(tmp_path, HISTORY, losing(1))[:2]
    assert backup(stores, tmp_path, "x", "--compare-replicas").code == 3
    assert not (tmp_path / "repo" / "x" / "backupmeta").exists()
    code, found = doctor(stores, "--storage", tmp_path / "repo")
    assert (code, found["replicas"]["differences"][0]["majority"]) == (5, [])
    assert [bytes.fromhex(each["start_key"]) for each in found["uncertain"]] == [LOST]
    assert bkctl(*found["arguments"], "--name", "y").code == found["expected_exit_code"] == 8
    assert dict(pairs_of(tmp_path / "repo", "y-partial")) == ROWS


@pytest.mark.thorough
def test_later_backups_follow_the_majority_until_all_replicas_agree(tmp_path):
    stores = make_cluster(tmp_path, HISTORY, losing(1))
    repaired = make_cluster(tmp_path / "repaired", HISTORY)
    assert backup(stores, tmp_path, "first", "--compare-replicas").code == 0
    nights = (stores, True), (stores[1:], False), (stores[:2], True), (repaired, False)
    for number, (available, differs) in enumerate(nights):
        assert bkctl("status", "--storage", tmp_path / "repo").code == 5
        done = backup(available, tmp_path, f"n{number}", "--incremental")
        assert (done.code, "store 1 differs" in done.stderr) == (0, differs), done.stderr
        assert chain_shows(tmp_path / "repo", f"n{number}") == ROWS
    assert bkctl("status", "--storage", tmp_path / "repo").code == 0


@pytest.mark.thorough
def test_a_store_that_was_outvoted_is_not_backed_up_alone(tmp_path):
    stores = make_cluster(tmp_path, HISTORY, losing(1))
    assert backup(stores, tmp_path, "first", "--compare-replicas").code == 0
    part = "--part", "--end-ts", 100
    for options in part, ("--region-map", "none"):
        done = backup(stores[:1], tmp_path, "next", *options)
        assert (done.code, "wrong data on store 1" in done.stderr) == (2, True), done.stderr
    for store in (*stores[1:], stores[1]):
        assert backup([store], tmp_path, "next", *part).code == 0
    assert bkctl("seal", "next", "--storage", tmp_path / "repo").code == 0
    assert chain_shows(tmp_path / "repo", "next") == ROWS
    other_keys = "--region-map", "none", "--start-key", row(101, 0).hex()
    done = backup(stores[:1], tmp_path, "other", *other_keys)
    assert (done.code, "wrong data on store 1" in done.stderr) == (7, False)
    done = backup(stores[:1], tmp_path, "last", "--allow-minority")
    assert (done.code, "wrong data on store 1" in done.stderr) == (7, True)


def test_a_missing_value_is_found_on_a_store_that_a_backup_does_not_read(tmp_path):
    stores = make_cluster(tmp_path, HISTORY, losing(3, key=row(101, 50), ts=29, family="default"))
    done = backup(stores, tmp_path, "x", "--compare-replicas")
    assert done.code == 0
    assert "1 key differs" in str(done.document["notes"])


@pytest.mark.thorough
@pytest.mark.parametrize("second", [("default", 29), ("write", 30)])
def test_replicas_that_lost_a_value_do_not_outvote_the_intact_replica(tmp_path, second):
    def change(store_id, records):
        losing(1, key=row(101, 50), ts=29, family="default")(store_id, records)
        losing(2, key=row(101, 50), ts=second[1], family=second[0])(store_id, records)

    done = backup(make_cluster(tmp_path, HISTORY, change), tmp_path, "x", "--compare-replicas")
    assert (done.code, "stores 1 and 2 differ from store 3" in done.stderr) == (0, True)
    assert dict(pairs_of(tmp_path / "repo", "x")) == ROWS


def test_an_older_version_does_not_replace_one_whose_value_is_lost(tmp_path):
    def change(store_id, records):
        losing(1, 2, key=row(101, 50), ts=29, family="default")(store_id, records)
        losing(3, key=row(101, 50), ts=30)(store_id, records)

    stores = make_cluster(tmp_path, [(row(101, 50), 20, value_of(b"old")), *HISTORY], change)
    done = backup(stores, tmp_path, "x", "--compare-replicas")
    assert (done.code, "no majority agrees" in done.stderr) == (3, True)


@pytest.mark.thorough
def test_a_lost_lock_is_a_difference(tmp_path):
    def change(store_id, records):
        if store_id != 2:
            records["lock", data_key(LOST)] = b"D" + bytes([2 * len(LOST)]) + LOST + b"\x19\x01"

    code, found = doctor(make_cluster(tmp_path, HISTORY, change))
    (difference,) = found["replicas"]["differences"]
    locks = [each["lock_ts"] for each in difference["examples"][0]["versions"]]
    assert (code, difference["stores"], locks) == (5, [2], [25, None, 25])


def test_dropped_tables_and_collected_versions_are_no_difference(tmp_path):
    dropped = [(row(DROPPED, n), 20, b"x") for n in range(5)]
    dropped.append((row(100, 0)[:9] + b"_i" + bytes(7) + b"\x09a", 20, b"0"))
    old = [(row(100, 1), 12, b"replaced"), (row(100, 77), 12, b"deleted"), (row(100, 77), 14, None)]

    def change(store_id, records):
        for version in (*dropped, *old) if store_id == 2 else ():
            del records[next(iter(records_of(*version)))]

    code, found = doctor(make_cluster(tmp_path, [*old, *HISTORY, *dropped], change))
    assert (code, found["replicas"]["differences"]) == (0, [])
    assert "--compare-replicas" not in found["arguments"]


@pytest.mark.thorough
def test_a_table_whose_definition_no_store_can_read_does_not_count_as_dropped(tmp_path):
    def change(store_id, records):
        losing(1)(store_id, records)
        del records["default", versioned_key(meta_key(b"DB:3", b"Table:100"), 9)]

    code, found = doctor(make_cluster(tmp_path, HISTORY, change))
    assert code == 5
    assert [1] in [each["stores"] for each in found["replicas"]["differences"]]
    assert found["row_check"]["not_checked"]


def test_the_doctor_says_that_it_checked_no_rows_if_the_schemas_are_unreadable(tmp_path):
    history = [*HISTORY, (meta_key(b"DBs", b"DB:3"), 60, b"{not JSON")]
    _, found = doctor(make_cluster(tmp_path, history))
    assert found["row_check"]["not_checked"] == "TiDB's schemas could not be read"


def test_a_table_that_was_dropped_after_the_backups_timestamp_is_compared(tmp_path):
    history = [*HISTORY, (meta_key(b"DB:3", b"Table:100"), 60, None)]
    stores = make_cluster(tmp_path, history, losing(1))
    options = "--compare-replicas", "--end-ts", 50, "--gc-safe-point", 5
    assert backup(stores, tmp_path, "x", *options).code == 0
    assert dict(pairs_of(tmp_path / "repo", "x")) == ROWS


@pytest.mark.thorough
@pytest.mark.parametrize("compacts", [False, True])
def test_a_lagging_replica_catches_up_or_is_listed_as_not_compared(tmp_path, compacts):
    def lag(store_id, region_id):
        return int((store_id, region_id) == (3, 3))

    code, found = doctor(make_cluster(tmp_path, HISTORY, lag=lag, compacts=compacts))
    assert (code, found["replicas"]["differences"]) == (0, [])
    assert [each["region_id"] for each in found["replicas"]["not_compared"]] == [3] * compacts


@pytest.mark.thorough
@pytest.mark.parametrize(("handle", "ts", "majority"), [(5, 20, [2, 3]), (51, 40, [])])
def test_a_replica_that_stays_behind_confirms_only_the_newest_version(
    tmp_path, handle, ts, majority
):
    def lag(store_id, region_id):
        return int((store_id, region_id) == (3, 3))

    change = losing(1, key=row(101, handle), ts=ts)
    _, found = doctor(make_cluster(tmp_path, HISTORY, change, lag=lag, compacts=True))
    assert [each["majority"] for each in found["replicas"]["differences"]] == [majority]


@pytest.mark.thorough
def test_verify_uses_all_stores_and_an_incremental_backup_corrects_the_chain(tmp_path):
    def change(store_id, records):
        if store_id == 1:
            records |= records_of(row(100, 3), 20, value_of(b"changed"))
            records |= records_of(row(101, 99), 20, value_of(b"added"))
        losing(1)(store_id, records)

    stores = make_cluster(tmp_path, HISTORY, change)
    assert backup(stores, tmp_path, "a", "--end-ts", 100).code == 0
    verify = "verify", "--storage", tmp_path / "repo", "--against", tmp_path / "tikv*", "--json"
    found = bkctl(*verify, "--jobs", 1)
    assert (found.code, found.document["differences"]["total"]) == (5, 3)
    (finding,) = tmp_path.glob("repo/.bkctl-checks/backup-a-*.findings")
    finding.unlink()  # It would make the next backup a full one.
    options = "--incremental", "--compare-replicas", "--end-ts", 200
    assert backup(stores, tmp_path, "b", *options).code == 0
    found = bkctl(*verify, "--jobs", 1)
    assert (found.code, found.document["differences"]["total"]) == (5, 0)
    assert found.document["replicas"]["differing_keys"] == 3
    assert bkctl("merge", "--storage", tmp_path / "repo", "--name", "c", "--jobs", 1).code == 0
    assert dict(pairs_of(tmp_path / "repo", "c")) == ROWS


def test_rawkv_replicas_are_compared(tmp_path):
    def change(store_id, records):
        records |= {("default", b"za"): b"1", ("default", b"zb"): b"2" if store_id > 1 else b"3"}

    stores = make_cluster(tmp_path, [], change)
    done = backup(stores, tmp_path, "x", "--raw", "--compare-replicas")
    assert (done.code, "store 1 differs" in done.stderr) == (0, True), done.stderr
    found = bkctl("scan", "--storage", tmp_path / "repo", "--json")
    assert "32" in found.stdout
    assert "33" not in found.stdout


def test_a_store_without_the_region_is_not_in_doubt_for_lack_of_a_majority():
    keys = KeyRange(b"a", b"b")
    check = ReplicaCheck(1, differences=(Difference(2, keys, 1, (1, 2), ()),))
    assert [each.keys for each in check.doubts(3, ALL_KEYS)] == [keys]
    assert not list(check.doubts(4, KeySet((KeyRange(b"b", b""),))))


def test_replicas_are_not_compared_with_only_one_store(tmp_path):
    done = backup(make_cluster(tmp_path, HISTORY)[:1], tmp_path, "x", "--compare-replicas")
    assert (done.code, "needs several stores" in done.stderr) == (2, True)
