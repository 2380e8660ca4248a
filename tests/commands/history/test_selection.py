"""Tests that the options select every transaction that they name."""

import re

import pytest

from bkctl.codec.tso import compose, format_ts, physical_ms
from tests.support.console import bkctl
from tests.tidb.made import column, number, row_key, row_v2
from tests.tidb.stores import opened


def listed(*options):
    outcome = bkctl("changes", *options, "--json")
    assert outcome.code == 0, outcome.stderr
    return outcome.document["transactions"]


def ids(*options):
    return [int(each["start_ts"]) for each in listed(*options)]


@pytest.fixture(scope="module")
def spaced(tmp_path_factory):
    """Create a store with four transactions that commit in consecutive milliseconds.

    Return the store's options, the TSO of the full second at which the commits start, and the
    transaction IDs.
    """
    path = tmp_path_factory.mktemp("spaced") / "store"
    store, tidb = opened(path)
    with store:
        table = tidb.create_table("test", "t")
        second = (physical_ms(tidb.mark()) // 1000 + 2) * 1000
        commits = [compose(second + n, logical) for n, logical in enumerate((7, 0, 3, 0))]
        for handle, commit_ts in enumerate(commits):
            key = row_key(table["id"], number(handle))
            store.must_prewrite_put(key, row_v2({2: b"x"}), key, commit_ts - 2)
            store.must_commit(key, commit_ts - 2, commit_ts)
    return ("--db", path), compose(second), [each - 2 for each in commits]


@pytest.mark.thorough
def test_printed_times_select_their_transactions_at_both_bounds(spaced):
    db, second, txns = spaced
    times = [each["time"] for each in listed(*db, "--start-ts", second)]
    for first in range(4):
        for last in range(first, 4):
            bounds = "--start-ts", times[first], "--end-ts", times[last]
            assert ids(*db, *bounds) == txns[first : last + 1]


def test_tsos_and_whole_seconds_divide_time_without_overlap(spaced):
    db, second, txns = spaced
    whole = format_ts(second).replace(".000", "")
    assert ids(*db, "--start-ts", second - 9, "--end-ts", whole) == []
    assert ids(*db, "--start-ts", whole) == txns
    assert ids(*db, "--start-ts", txns[1] + 2, "--end-ts", txns[2] + 2) == [txns[2]]


def test_printed_safe_point_is_a_valid_start(spaced):
    db, second, txns = spaced
    assert ids(*db, "--gc-safe-point", second, "--start-ts", format_ts(second)) == txns


def test_export_at_a_printed_time_names_the_tso_that_has_its_transaction(spaced, tmp_path):
    db, second, _ = spaced

    def export(at, count):
        to = tmp_path / str(count)
        outcome = bkctl("export", *db, "--at", at, "--to", to, "--format", "csv")
        assert outcome.code == 0, outcome.stderr
        assert sum(each.read_text().count('"x"') for each in to.glob("test.t.*.csv")) == count
        return outcome.stderr

    export(re.search(r"specify --at (\d+)", export(format_ts(second), 0))[1], 1)


def test_every_id_is_selected_or_named(spaced):
    db, _, txns = spaced
    assert ids(*db, "--txn", txns[2], "--txn", txns[0]) == [txns[0], txns[2]]
    outcome = bkctl("changes", *db, "--txn", txns[0], "--txn", txns[0] + 1, "--txn", txns[3] + 1)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert f"--txn {txns[0] + 1}, {txns[3] + 1}: no such transaction" in outcome.stderr


def test_transaction_that_began_before_the_safe_point(spaced):
    db, _, txns = spaced
    assert ids(*db, "--txn", txns[1], "--gc-safe-point", txns[1] + 1) == [txns[1]]
    late = bkctl("changes", *db, "--txn", txns[1], "--txn", txns[3], "--gc-safe-point", txns[1] + 2)
    assert late.code == 2
    assert f"Transaction {txns[1]} may have been committed before" in late.stderr


def deletes(*options):
    outcome = bkctl("undo", *options)
    assert outcome.code == 0, outcome.stderr
    return outcome.stdout.count("\nDELETE ")


def test_undo_selects_what_changes_lists(spaced, tmp_path):
    db, second, txns = spaced
    times = [each["time"] for each in listed(*db, "--start-ts", second)]
    assert deletes(*db, "--start-ts", times[1], "--end-ts", times[2]) == 2
    (tmp_path / "ids").write_text(f"{txns[1]}\n{txns[2]}\n")
    selected = "--txn", txns[3], "--txn", f"@{tmp_path / 'ids'}"
    assert deletes(*db, *selected, "--gc-safe-point", txns[1] + 1) == 3


def test_undo_refuses_a_selection_of_which_a_part_is_missing(spaced):
    db, _, txns = spaced
    for options, named in (
        (("--filter", "test.t", "--filter", "test.typo"), "test.typo"),
        (("--txn", txns[3], "--end-ts", txns[2]), str(txns[3])),
    ):
        outcome = bkctl("undo", *db, "--txn", txns[0], *options)
        assert (outcome.code, outcome.stdout) == (2, "")
        assert named in outcome.stderr


def test_printed_sql_has_no_controls_and_the_exact_names(tmp_path):
    name = "a\x1b[2J\r\n\x9b\u202eb"
    store, tidb = opened(tmp_path / "store")
    with store:
        table = tidb.create_table("test", name, cols=[column(1, "id", 515, 8), column(2, name)])
        start = tidb.mark()
        tidb.insert(table["id"], 1, name.encode())
        end = tidb.mark()
    command = "undo", "--db", tmp_path / "store", "--start-ts", start, "--end-ts", end
    outcome = bkctl(*command)
    assert (outcome.stdout + outcome.stderr).replace("\n", "").isprintable()
    (statement,) = bkctl(*command, "--json").document["statements"]
    assert f"`{name}`" in statement["sql"]
    assert f"x'{statement['sql'].encode().hex()}'" in outcome.stdout
