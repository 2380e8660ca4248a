"""Test --filter, and TiDB table names in keys on the command line and in output."""

from __future__ import annotations

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.examples.stores import history_of
from tests.support.console import bkctl
from tests.tidb.made import MadeTidb, Moment, index, number, partitioned, row_key
from tests.tidb.stores import START_TS, check_archive

pytestmark = pytest.mark.usefixtures("one_process")


@dataclass(frozen=True, slots=True)
class Shop:
    """A store with a few tables, and two timestamps between which the orders table is renamed."""

    path: Path
    tidb: MadeTidb
    first_ts: int
    last_ts: int
    orders: int

    def rows(self, ts: int, *prefixes: bytes) -> dict[bytes, bytes]:
        pairs = self.tidb.at(ts).pairs
        return {key: value for key, value in pairs.items() if key.startswith(prefixes)}


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Shop:
    path = tmp_path_factory.mktemp("shop") / "store"
    with TikvStore(path) as store, store.batched():
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        orders = tidb.create_table("shop", "orders", index_info=[index(1, "by_day")])
        parts = [tidb.new_id(), tidb.new_id()]
        tidb.create_table("shop", "parts", partition=partitioned(parts))
        other = tidb.create_table("test", "other")
        for handle in range(30):
            tidb.insert(orders["id"], handle, b"o" * (handle * 20), (1,))
            tidb.insert(parts[handle % 2], handle, b"p")
            tidb.insert(other["id"], handle, b"x")
        first_ts = tidb.mark()
        tidb.drop_table("shop", "orders")
        tidb.write_table("shop", {**orders, "name": {"O": "Sales", "L": "sales"}})
        tidb.insert(orders["id"], 3, b"changed")
        tidb.put(row_key(orders["id"], number(4)), None)
        last_ts = tidb.mark()
        cut = row_key(orders["id"], number(10))
        store.set_regions([(2, b"", cut, 5), (6, cut, b"", 5)])
    return Shop(path, tidb, first_ts, last_ts, orders["id"])


def backup(shop: Shop, repository: Path, *more: object) -> None:
    source = ("--db", shop.path, "--region-map", "store", "--jobs", 1, "--progress", "none")
    assert bkctl("backup", *source, "--storage", repository, *more).code == 0


@pytest.fixture(scope="module")
def chain(shop: Shop, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a repository with a full backup at `first_ts` and an incremental one at `last_ts`."""
    repository = tmp_path_factory.mktemp("chain")
    backup(shop, repository, "--end-ts", shop.first_ts, "--name", "full")
    backup(shop, repository, "--end-ts", shop.last_ts, "--name", "incr", "--incremental")
    return repository


@pytest.mark.thorough
def test_a_backup_can_be_limited_to_tables(shop: Shop, tmp_path: Path) -> None:
    limits = ("--filter", "shop.*", "--filter", "!*.p*")
    backup(shop, tmp_path, "--end-ts", shop.first_ts, "--name", "b", *limits)
    moment = shop.tidb.at(shop.first_ts)
    schemas, settings = b"m", row_key(20, b"")
    kept = shop.rows(shop.first_ts, schemas, settings, row_key(shop.orders, b"")[:9])
    databases = {name: moment.databases[name] for name in ("shop", "mysql")}
    tables = {("shop", "orders"): moment.tables["shop", "orders"]}
    check_archive(tmp_path, "b", Moment(kept, databases, tables))
    assert "limited to tables that fit shop.* !*.p*" in (tmp_path / "b/report.json").read_text()
    backup(shop, tmp_path, "--end-ts", shop.first_ts - 1, "--name", "whole")
    assert bkctl("show", "latest", "--storage", tmp_path, "--json").document["name"] == "whole"
    target = ("--to", tmp_path.parent / "restored", "--dry-run", "--json")
    document = bkctl("restore", "latest", "--storage", tmp_path, *target).document
    assert document["backups"] == ["whole"]


def test_filters_need_tables(shop: Shop, tmp_path: Path) -> None:
    source = ("--db", shop.path, "--region-map", "store", "--storage", tmp_path)
    outcome = bkctl("backup", *source, "--filter", "shop.*", "--raw")
    assert (outcome.code, "--filter" in outcome.stderr) == (2, True)
    outcome = bkctl("backup", *source, "--end-ts", shop.first_ts, "--filter", "shop.none")
    assert outcome.code == 2
    assert "no table fits" in outcome.stderr
    assert list(tmp_path.glob("*/*")) == []


@pytest.mark.thorough
def test_tables_are_restored_by_their_names_at_end_ts(
    shop: Shop, chain: Path, tmp_path: Path
) -> None:
    def restored(backup_name: str, table: str) -> dict[bytes, bytes]:
        target = tmp_path / f"{backup_name}-{table}"
        limit = ("--filter", f"shop.{table}", "--progress", "none")
        outcome = bkctl("restore", backup_name, "--storage", chain, "--to", target, *limit)
        assert outcome.code == 0, outcome.stderr
        entries = history_of(target).expected(0, shop.last_ts).entries
        return {key: value for key, _, _, value in entries}

    own = row_key(shop.orders, b"")[:9]
    assert restored("full", "orders") == shop.rows(shop.first_ts, own)
    assert restored("incr", "sales") == shop.rows(shop.last_ts, own)
    outcome = bkctl(
        "restore", "incr", "--storage", chain, "--to", tmp_path / "x", "--filter", "shop.orders"
    )
    assert outcome.code == 2
    assert "no table fits" in outcome.stderr


def test_keys_are_shown_by_the_names_of_tables(shop: Shop, chain: Path) -> None:
    source = ("ranges", "--db", shop.path, "--region-map", "store")
    assert "shop.orders_r10" in bkctl(*source, "--end-ts", shop.first_ts).stdout
    assert "shop.Sales_r10" in bkctl(*source, "--end-ts", shop.last_ts).stdout
    shown = bkctl("show", "full", "--storage", chain).stdout
    assert "shop.orders_r10" in shown
    assert "tables   shop.orders, shop.parts, test.other\n" in shown
    document = bkctl("show", "full", "--storage", chain, "--json").document
    assert document["tables"] == ["shop.orders", "shop.parts", "test.other"]


def test_rows_are_read_by_table_names_at_end_ts(shop: Shop, chain: Path) -> None:
    at = ("--storage", chain)
    row = row_key(shop.orders, number(3))
    for name, backup_name, ts in (
        ("orders", "full", shop.first_ts),
        ("sales", "incr", shop.last_ts),
    ):
        document = bkctl("get", f"shop.{name}_r3", backup_name, *at, "--json").document
        assert document["value"] == shop.rows(ts, row)[row].hex().upper()
    gone = bkctl("get", "shop.sales_r4", *at)
    assert (gone.code, "shop.Sales_r4: deleted, according to incr" in gone.stderr) == (1, True)
    for key, words in (
        ("shop.orders_r3", "not a key of any known table"),
        ("shop.parts_r3", "shop.parts/P0_r3"),
    ):
        outcome = bkctl("get", key, *at)
        assert (outcome.code, words in outcome.stderr) == (2, True)
    assert bkctl("get", "shop.Sales_r3", "--storage", chain).stdout.startswith("shop.Sales_r3\n")


def test_a_row_is_shown_by_its_columns(shop: Shop, chain: Path) -> None:
    shown = bkctl("get", f"t{shop.orders}_r3", "--storage", chain, env={"COLUMNS": "80"})
    assert shown.stdout.startswith("shop.Sales_r3\n  row\n    id  3\n    v   changed\n  size    ")
    document = bkctl("get", "shop.sales_r3", "--storage", chain, "--json").document
    assert (document["table"], document["row"]) == ("shop.Sales", {"id": "3", "v": "changed"})
    lines = bkctl("scan", "--start-key", "shop.parts", "--storage", chain).stdout.splitlines()
    assert len(lines) == 30
    assert lines[0] == "shop.parts/P0_r0  id=0 v=p"
    pairs = bkctl("scan", "--storage", chain, "--limit", 0, "--json").document["pairs"]
    rows = [(each["table"], each["row"]) for each in pairs if each["row"]]
    assert ("shop.parts/P1", {"id": "1", "v": "p"}) in rows
    assert len(rows) == 29 + 30 + 30 + 3
    bare = bkctl("get", "shop.sales_r3", "--storage", chain, "--value-only").stdout
    assert "changed" in bare
    assert "id" not in bare


def test_a_table_is_read_page_by_page(chain: Path) -> None:
    asked, found = "--start-key shop.Sales_r", []
    while asked:
        page = bkctl("scan", *asked.split(), "--storage", chain, "--limit", 8)
        found += page.stdout.splitlines()
        asked = page.stderr.partition("(continue with ")[2].rstrip(")\n")
    assert [line.split()[1] for line in found] == [f"id={n}" for n in range(30) if n != 4]


def test_all_commands_accept_keys_with_table_names(shop: Shop, chain: Path, tmp_path: Path) -> None:
    own = row_key(shop.orders, b"")[:9]
    store = ("--db", shop.path, "--region-map", "store", "--progress", "none")
    at, repository = ("--end-ts", shop.last_ts), ("--storage", tmp_path / "new")
    asked = ("--start-key", "shop.sales_r5", "--end-key", "SHOP.Sales_r12")
    (document,) = bkctl("ranges", *store[:4], *at, *asked, "--json").document["ranges"][:1]
    assert document["start_key"] == row_key(shop.orders, number(5)).hex().upper()
    assert bkctl("backup", *store, *at, *repository, *asked, "--name", "part").code == 0
    named = bkctl("backup", *store, *at, *repository, "--start-key", "shop.sales", "--name", "b")
    assert named.code == 0, named.stderr
    rows = shop.rows(shop.last_ts, own)
    for name, wanted in (("part", range(5, 12)), ("b", None)):
        pairs = bkctl("scan", name, *repository, "--limit", 0, "--json").document["pairs"]
        keys = [row_key(shop.orders, number(each)) for each in wanted or ()] or list(rows)
        assert {each["key"]: each["value"] for each in pairs} == {
            key.hex().upper(): rows[key].hex().upper() for key in keys
        }
    outcome = bkctl("get", "shop.sales_r5", "part", *repository)
    assert (outcome.code, "the data has no TiDB schemas" in outcome.stderr) == (2, True)
    to = ("--to", tmp_path / "restored")
    assert bkctl("restore", "incr", "--storage", chain, *to, "--start-key", "shop.sales").code == 0
    entries = history_of(tmp_path / "restored").expected(0, shop.last_ts).entries
    assert {key: value for key, _, _, value in entries} == rows


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (
            ("ranges", "--start-key", "shop.none"),
            "--start-key: 'shop.none' is not a key of any known table",
        ),
        (
            ("ranges", "--start-key", "shop.Sales", "--redact", "--end-key", "shop.none"),
            "key: ? is",
        ),
        (("ranges", "--start-key", "shop.parts_r3", "--redact"), "take one of them, ?"),
        (("ranges", "--start-key", "shop.Sales", "--raw"), "RawKV data has no tables"),
        (
            ("ranges", "--start-key", "shop.Sales", "--keyspace", "1"),
            "cannot be resolved in a keyspace",
        ),
        (
            ("backup", "--start-key", "shop.none"),
            "--start-key: 'shop.none' is not a key of any known table",
        ),
        (
            ("backup", "--start-key", "shop.Sales", "--part", "--name", "b"),
            "--part does not support table names",
        ),
    ],
)
def test_unresolvable_table_names_are_reported(
    shop: Shop, tmp_path: Path, arguments: tuple[str, ...], words: str
) -> None:
    more = ("--storage", tmp_path / "b") if arguments[0] == "backup" else ()
    store = ("--db", shop.path, "--region-map", "store", "--end-ts", shop.last_ts)
    outcome = bkctl(*arguments, *store, *more)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert words in outcome.stderr
    assert list(tmp_path.glob("b/*/*.sst")) == []


def test_ranges_of_some_tables(shop: Shop) -> None:
    source = ("ranges", "--db", shop.path, "--region-map", "store", "--end-ts", shop.first_ts)
    ranges = bkctl(*source, "--filter", "shop.orders", "--json").document["ranges"]
    own = row_key(shop.orders, b"")[:9].hex().upper()
    cut = row_key(shop.orders, number(10)).hex().upper()
    behind = row_key(shop.orders + 1, b"")[:9].hex().upper()
    assert [(each["start_key"], each["end_key"]) for each in ranges[-2:]] == [
        (own, cut),
        (cut, behind),
    ]
    assert bkctl("ranges", "--region-map", "x.json", "--filter", "a.b").code == 2


def test_locked_keys_are_reported_with_table_names(shop: Shop, tmp_path: Path) -> None:
    shutil.copytree(shop.path, tmp_path / "store")
    with TikvStore(tmp_path / "store") as store:
        key = row_key(shop.orders, number(44))
        store.must_prewrite_put(key, b"x", key, shop.last_ts - 1)
    source = ("--db", tmp_path / "store", "--region-map", "store", "--end-ts", shop.last_ts)
    outcome = bkctl("backup", *source, "--storage", tmp_path / "repo", "--progress", "none")
    assert outcome.code == 4
    assert f"key {key.hex().upper()} (shop.Sales_r44)" in outcome.stderr


@pytest.mark.thorough
def test_missing_keys_are_reported_with_table_names(shop: Shop, tmp_path: Path) -> None:
    cut = row_key(shop.orders, number(10))
    region_map = tmp_path / "map.json"
    document = bkctl("regions", "--db", shop.path).document
    region_map.write_text(json.dumps({**document, "count": 1, "regions": document["regions"][:1]}))
    source = ("--db", shop.path, "--region-map", region_map, "--end-ts", shop.first_ts)
    to = ("--storage", tmp_path / "repo")
    outcome = bkctl("backup", *source, *to, "--allow-gaps")
    assert outcome.code == 0, outcome.stderr
    named = f"{cut.hex().upper()} (shop.orders_r10)"
    assert named in outcome.stderr
    outcome = bkctl("restore", *to, "--to", tmp_path / "x", "--allow-gaps")
    assert named in outcome.stderr
    assert named in bkctl("verify", *to).stdout


@pytest.mark.thorough
def test_incremental_differences_are_reported_with_table_names(
    shop: Shop, chain: Path, tmp_path: Path
) -> None:
    shutil.copytree(shop.path, tmp_path / "store")
    with TikvStore(tmp_path / "store") as store:
        key = row_key(shop.orders, number(44))
        store.must_prewrite_put(key, b"x", key, shop.last_ts - 2)
        store.must_commit(key, shop.last_ts - 2, shop.last_ts - 1)
    outcome = bkctl("verify", "incr", "--storage", chain, "--against", tmp_path / "store")
    assert (outcome.code, "(shop.Sales_r44)" in outcome.stdout) == (5, True)


def test_schemas_can_be_omitted_or_required(shop: Shop, tmp_path: Path) -> None:
    backup(shop, tmp_path, "--end-ts", shop.first_ts, "--name", "without", "--no-schemas")
    assert (
        "txn (br restore txn of br 7.1 or newer)"
        in bkctl("show", "without", "--storage", tmp_path).stdout
    )
    source = ("--db", shop.path, "--region-map", "store", "--storage", tmp_path)
    outcome = bkctl("backup", *source, "--schemas", "--end-key", "6D", "--end-ts", shop.first_ts)
    assert outcome.code == 2
    assert "--schemas" in outcome.stderr


@pytest.mark.thorough
def test_a_resumed_backup_keeps_its_original_layout(shop: Shop, tmp_path: Path) -> None:
    shutil.copytree(shop.path, tmp_path / "store")
    key = row_key(shop.orders, number(44))
    with TikvStore(tmp_path / "store") as store:
        store.must_prewrite_put(key, b"x", key, shop.last_ts - 1)
    source = ("--db", tmp_path / "store", "--region-map", "store", "--end-ts", shop.last_ts)
    to = ("--storage", tmp_path / "repo", "--progress", "none")
    for name, more in (("with", ()), ("without", ("--no-schemas",))):
        assert bkctl("backup", *source, *to, "--name", name, *more).code == 4
    with TikvStore(tmp_path / "store") as store:
        store.must_rollback(key, shop.last_ts - 1)
    again = ("backup", *source, *to, "--resume", "--name")
    assert bkctl(*again, "with", "--no-schemas").code == 2
    assert bkctl(*again, "without", "--schemas").code == 2
    assert bkctl(*again, "with").code == bkctl(*again, "without").code == 0
    check_archive(tmp_path / "repo", "with", shop.tidb.at(shop.last_ts))
    assert "txn (br" in bkctl("show", "without", "--storage", tmp_path / "repo").stdout


@pytest.mark.thorough
def test_redacted_output_has_no_keys_or_table_names(
    shop: Shop, chain: Path, tmp_path: Path
) -> None:
    store = ("--db", shop.path, "--region-map", "store")
    in_chain = ("--storage", chain)
    log_file = tmp_path / "log"
    cut = row_key(shop.orders, number(10)).hex()
    to = ("--storage", tmp_path / "new", "--end-ts", shop.first_ts)
    shutil.copytree(shop.path, tmp_path / "other")
    with TikvStore(tmp_path / "other") as changed:
        for handle in (44, 45):
            key = row_key(shop.orders, number(handle))
            changed.must_prewrite_put(key, b"x", key, shop.first_ts - 2)
        changed.must_commit(key, shop.first_ts - 2, shop.first_ts - 1)
    other = ("--db", tmp_path / "other", "--region-map", "store")
    runs: list[tuple[int, tuple[object, ...]]] = [
        (0, ("ranges", *store, "--end-ts", shop.first_ts)),
        (0, ("ranges", *store, "--json")),
        (0, ("ranges", *store, "--csv")),
        (2, ("ranges", *store, "--start-key", cut, "--end-key", cut)),
        (2, ("ranges", *store, "--filter", "shop.none")),
        (0, ("regions", "--db", shop.path)),
        (0, ("backup", *store, *to, "--name", "a", "--filter", "shop.orders")),
        (0, ("backup", *store, *to, "--name", "b", "--start-key", cut, "--json")),
        (0, ("backup", *store, *to, "--name", "c", "--log-format", "json", "--on-success", "cat")),
        (0, ("list", "--storage", tmp_path / "new", "--json")),
        (0, ("prune", "--storage", tmp_path / "new", "--keep-last", 1, "--dry-run")),
        (0, ("show", "a", "--storage", tmp_path / "new")),
        (0, ("show", "full", *in_chain)),
        (0, ("show", "full", *in_chain, "--json")),
        (4, ("backup", *other, *to, "--name", "d")),
        (4, ("backup", *other, *to, "--name", "e", "--json", "--log-format", "json")),
        (
            5,
            ("verify", "full", *in_chain, "--against", tmp_path / "other", "--region-map", "store"),
        ),
        (0, ("restore", "b", "--storage", tmp_path / "new", "--to", tmp_path / "x", "--json")),
        (0, ("restore", "b", "--storage", tmp_path / "new", "--to", tmp_path / "y")),
        (5, ("merge", *in_chain, "--dry-run", "--json")),
        (8, ("merge", *in_chain, "--dry-run", "--json", "--overrule", "findings")),
    ]
    told = ""
    for code, arguments in runs:
        outcome = bkctl(*arguments, "--redact", "--log-file", log_file)
        assert outcome.code == code, (arguments, outcome.stderr)
        told += outcome.stdout + outcome.stderr
    told += log_file.read_text()
    for secret in ("7480000000000000", "orders", "Sales", "test.other", "shop.", "by_day", "_r10"):
        at = told.find(secret)
        assert at == -1, told[max(0, at - 300) : at + 100]
    assert "tables   ?, ?, ?\n" in told
    # What is stored is exact.
    assert cut.upper() in (tmp_path / "new/b/report.json").read_text()
