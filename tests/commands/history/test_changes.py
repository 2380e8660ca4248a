"""Tests of `bkctl changes`."""

import io
import json

import pyarrow.parquet
import pytest

from bkctl.history.output import files
from bkctl.tidb.schema.restore_marks import LoadedTables
from tests.commands.history.conftest import HOSTILE
from tests.support.console import bkctl
from tests.tidb.made import column, number, row_key, row_v1, row_v2
from tests.tidb.stores import opened


def changes(shop, *options):
    outcome = bkctl("changes", *shop.db, "--start-ts", shop.start, *options)
    assert outcome.code == 0, outcome.stderr
    return outcome


def lines(shop, *options):
    return list(map(json.loads, changes(shop, "--format", "jsonl", *options).stdout.splitlines()))


def test_transactions_are_listed_in_commit_order_and_the_accident_is_marked(shop):
    listed = changes(shop, "--json").document["transactions"]
    assert [int(each["start_ts"]) for each in listed] == list(shop.ids.values())[1:]
    assert listed[1]["tables"] == {"shop.orders": {"inserted": 0, "updated": 30, "deleted": 0}}
    marked = [line for line in changes(shop).stdout.splitlines() if line.startswith("*")]
    assert [line.split()[2] for line in marked] == [str(shop.ids["accident"])]


def test_row_history_uses_the_schema_of_each_commit(shop):
    found = lines(shop, "shop.renamed_r3")
    assert [(each["table"], each["before"], each["after"]) for each in found] == [
        ("shop.orders", {"id": "3", shop.column: HOSTILE}, {"id": "3", shop.column: "bad"}),
        (
            "shop.orders",
            {"id": "3", shop.column: "bad", "extra": None},
            {"id": "3", shop.column: "bad", "extra": {"hex": "FF"}},
        ),
    ]


def test_filter_matches_any_name_that_a_table_had(shop):
    assert lines(shop, "--filter", "shop.orders") == lines(shop, "--filter", "shop.renamed")
    assert [each["op"] for each in lines(shop, "--filter", "shop.gone")] == ["insert"]


def test_files_have_the_same_changes_as_stdout(shop, tmp_path):
    expected = sorted((each["key"], int(each["start_ts"]), each["op"]) for each in lines(shop))
    written = changes(shop, "--format", "parquet", "--to", tmp_path / "new", "--json").document
    assert written == json.loads((tmp_path / "new" / "metadata").read_text())
    tables = [pyarrow.parquet.read_table(tmp_path / "new" / name) for name in written["files"]]
    rows = [row for table in tables for row in table.to_pylist()]
    assert sorted((row["key"], row["start_ts"], row["op"]) for row in rows) == expected
    assert [row["after.extra"] for row in rows if "after.extra" in row] == [b"\xff"]
    (deleted,) = (row for row in rows if row["start_ts"] == shop.ids["delete"])
    assert (deleted["before.id"], deleted["after.id"]) == (2, None)

    again = bkctl("changes", *shop.db, "--txn", 1, "--format", "csv", "--to", tmp_path / "new")
    assert (again.code, "not empty" in again.stderr) == (2, True)


def test_csv_on_stdout(shop):
    head, row = changes(shop, "--format", "csv", "--txn", shop.ids["insert"]).stdout.splitlines()
    assert head.endswith(f'"before.id","before.{shop.column}","after.id","after.{shop.column}"')
    assert row.startswith(f'"shop.orders","insert",{shop.ids["insert"]},')
    assert row.endswith(',\\N,\\N,31,"new"')


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ((), "specify --start-ts"),
        (("--txn", "-5m"), "not a transaction ID"),
        (("--start-ts", 9, "--end-ts", 5), "is later than --end-ts"),
        (("--start-ts", 1, "--format", "xml"), "is not one of"),
        (("--start-ts", 1, "--format", "parquet"), "requires --to"),
        (("--start-ts", 1, "--filter", "no.table"), "no table fits this filter in this time range"),
        (("--start-ts", 1, "t1"), "is not a row"),
        (("--txn", 5), "no such transaction"),
    ],
)
def test_invalid_options_are_refused(shop, options, cause):
    outcome = bkctl("changes", *shop.db, *options)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert cause in outcome.stderr


def test_configured_backup_settings_do_not_select_changes(shop, tmp_path):
    config = tmp_path / "bkctl.toml"
    config.write_text('end-ts = "1"\nfilter = ["shop.gone"]\nformat = "sql"\n')
    assert changes(shop, "--config", config, "--end-ts", shop.end).stdout == (
        changes(shop, "--end-ts", shop.end).stdout
    )


def test_column_name_that_needs_escapes(tmp_path):
    store, tidb = opened(tmp_path / "store")
    with store:
        table = tidb.create_table("test", "t", cols=[column(1, "id", 515, 8), column(2, 'a"\\b')])
        start = tidb.mark()
        tidb.insert(table["id"], 1, b"x")
    options = ("--db", tmp_path / "store", "--start-ts", start, "--format", "jsonl")
    assert bkctl("changes", *options).document["after"] == {"id": "1", 'a"\\b': "x"}


def test_table_with_an_unreadable_definition_is_not_silently_omitted(tmp_path):
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.create_table("test", "good")
        table = tidb.create_table("test", "bad", partition="unknown")
        start = tidb.mark()
        tidb.insert(table["id"], 1, b"x")
    command = ("changes", "--db", tmp_path / "store", "--start-ts", start)
    outcome = bkctl(*command)
    assert (outcome.code, "table test.bad" in outcome.stderr) == (2, True)
    assert bkctl(*command, "--filter", "test.good").code == 0


def test_updated_columns_are_listed(tmp_path):
    long = b"x" * 200
    rows = [
        row_v1({2: b"a", 3: long}),
        row_v2({2: b"b", 3: long}),
        row_v2({2: b"b", 3: long[1:] + b"y"}),
        row_v2({2: b"", 3: None}),
        row_v2({2: None}),
        row_v2({2: None, 3: None}),
        b"\x80\x00\xff",
    ]
    store, tidb = opened(tmp_path / "store")
    times = []
    with store:
        columns = [
            column(1, "id", 515, 8),
            column(2, "a") | {"offset": 1},
            column(3, "b") | {"offset": 2},
        ]
        table = tidb.create_table("test", "t", cols=columns)
        for row in rows:
            tidb.put(row_key(table["id"], number(1)), row)
            times.append(tidb.mark())
    command = ("changes", "--db", tmp_path / "store", "--start-ts")
    sound = (*command, times[0], "--end-ts", times[-2])
    listed = bkctl(*sound, "--json").document["transactions"]
    expected = [["a"], ["b"], ["a", "b"], ["a"], []]
    assert [each["updated_columns"] for each in listed] == [{"test.t": each} for each in expected]
    assert "test.t: 1 updated (a, b)\n" in bkctl(*sound).stdout
    assert "test.t: 1 updated (unknown columns)\n" in bkctl(*command, times[-2]).stdout


def test_backfill_that_copies_the_key_into_the_row_updates_no_column(tmp_path):
    store, tidb = opened(tmp_path / "store")
    with store:
        key = row_key(tidb.create_table("test", "t")["id"], number(1))
        tidb.put(key, row_v2({2: b"7"}))
        start = tidb.mark()
        tidb.put(key, row_v2({1: b"\x01", 2: b"7", 3: b"\x07"}))
    listed = bkctl("changes", "--db", tmp_path / "store", "--start-ts", start, "--json")
    assert [each["updated_columns"] for each in listed.document["transactions"]] == [{"test.t": []}]


def test_values_and_names_send_no_controls_to_a_terminal(tmp_path, monkeypatch):
    class Terminal(io.BytesIO):
        def isatty(self):
            return True

    controls = "\x1b\x9b\x7f\u202e\r\x07"
    store, tidb = opened(tmp_path / "store")
    with store:
        columns = [column(1, "id", 515, 8), column(2, f"c{controls}c")]
        table = tidb.create_table("test", f"t{controls}t", cols=columns)
        tidb.insert(table["id"], 1, b"x")
        start = tidb.mark()
        tidb.insert(table["id"], 1, controls.encode())
    command = ("changes", "--db", tmp_path / "store", "--start-ts", start)
    as_lines = bkctl(*command, "--format", "jsonl")
    assert as_lines.document["table"] == f"test.t{controls}t"
    assert controls in bkctl(*command, "--format", "csv").stdout
    terminal, write_csv = Terminal(), files.write_csv
    monkeypatch.setattr(files, "write_csv", lambda batches, _: write_csv(batches, terminal))
    bkctl(*command, "--format", "csv")
    texts = bkctl(*command).stdout, bkctl(*command, "--json").stdout, as_lines.stdout
    for text in (*texts, terminal.getvalue().decode()):
        assert "test.t" in text
        assert not set(controls) & set(text)


@pytest.fixture(scope="module")
def restored(tmp_path_factory):
    """Return a store's options, and the IDs of transactions around the restore of a table."""
    path = tmp_path_factory.mktemp("restored") / "store"
    store, tidb = opened(path)
    ids = {}

    def insert(name, table):
        key = row_key(table["id"], number(len(ids)))
        ids[name] = tidb.ts = tidb.ts + 10
        store.must_prewrite_put(key, row_v2({2: b"x"}), key, tidb.ts)
        store.must_commit(key, tidb.ts, tidb.ts + 1)
        tidb.ts += 10

    with store:
        store.set_regions([(2, b"", b"", 3)])
        tidb.create_database("shop")
        orders = tidb.create_table("shop", "orders")
        tidb.mark()
        insert("before", orders)
        items = tidb.create_table("shop", "items")
        insert("during", orders)
        insert("load", items)
        tidb.put(*LoadedTables(tidb.ts, 1, (items["id"],), is_finished=True).pair)
        insert("after", items)
    return ("--db", path), ids


@pytest.mark.parametrize(
    ("names", "code"),
    [(["before"], 0), (["after"], 0), (["before", "after"], 0), (["before", "during"], 8)],
)
def test_a_restored_table_matters_only_to_a_transaction_during_its_restore(restored, names, code):
    db, ids = restored
    txns = [word for name in names for word in ("--txn", ids[name])]
    done = bkctl("changes", *db, "--start-ts", ids["before"], *txns, "--json")
    assert (done.code, "shop.items" in done.stderr) == (code, bool(code)), done.stderr
    assert len(done.document["transactions"]) == len(names)


def test_a_transaction_that_a_restore_hides_is_explained(restored):
    db, ids = restored
    done = bkctl("changes", *db, "--txn", ids["load"])
    assert (done.code, "shop.items: changes may be missing" in done.stderr) == (2, True)
