"""Test that restores and exports of partial and damaged backups repair, fill and list keys."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from bkctl.errors import StorageError
from bkctl.export.sources.from_chain import ChainContents
from bkctl.tidb.tablecodec import hash_range, string_key, table_prefix
from tests.restore.rows import rows_of
from tests.support.commands.damaged_backups import Made, made
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.support.repository.damaged_chains import flip_block
from tests.support.stored_report import sealed
from tests.tidb.living import LivingTidb
from tests.tidb.made import index_key, number
from tests.tidb.stores import opened

__all__ = ["made"]


pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


def into_cluster(folder: Path, *options: object) -> tuple[Outcome, dict[bytes, bytes]]:
    with Cluster(folder, stores=1) as cluster:
        state = {"XDG_STATE_HOME": str(folder)}
        outcome = bkctl("restore", *options, "--pd", cluster.pd_address, "--verify", env=state)
        return outcome, cluster.contents()


def within(pairs: dict[bytes, bytes], keys: tuple[bytes, bytes]) -> dict[bytes, bytes]:
    return {key: value for key, value in pairs.items() if keys[0] <= key < keys[1]}


def test_index_entries_of_lost_rows_are_removed(made: Made, tmp_path: Path) -> None:
    lost = made.rows("orders", 3, 6)
    outcome, contents = into_cluster(tmp_path, *made.partial(tmp_path, lost), "--partial", "--json")
    assert (outcome.code, outcome.document["status"]) == (8, "partial"), outcome.stderr
    handles = tuple(map(number, (3, 4, 5)))
    gone = {key for key in made.new if key.startswith(lost[0][:9]) and key.endswith(handles)}
    assert len(gone) == 6
    assert contents == {key: value for key, value in made.new.items() if key not in gone}
    (table,) = outcome.document["damaged_tables"]
    assert (table["name"], table["removed_index_entries"], table["sql"]) == ("shop.orders", 3, [])
    assert outcome.document["lost"][0]["tables"] == ["shop.orders"]


def test_the_rest_is_left_to_printed_statements(made: Made, tmp_path: Path) -> None:
    orders = made.tables["orders"]["id"]
    entries = index_key(orders, 1, b""), index_key(orders, 1, b"\x01v3")
    source = made.partial(tmp_path, entries, uncertain=[made.rows("emptied", 0, 2)])
    outcome, _ = into_cluster(tmp_path, *source, "--partial")
    assert outcome.code == 8
    assert [line.strip() for line in outcome.stdout.splitlines() if line.endswith(";")] == [
        "ADMIN RECOVER INDEX `shop`.`orders` `iv`;",
        "ALTER TABLE `shop`.`emptied` NOCACHE;",
        "ALTER TABLE `shop`.`emptied` ADD KEY `bkctl_rebuilt` (`v`);",
        "ALTER TABLE `shop`.`emptied` DROP INDEX `iv`;",
        "ALTER TABLE `shop`.`emptied` RENAME INDEX `bkctl_rebuilt` TO `iv`;",
        "ALTER TABLE `shop`.`emptied` CACHE;",
    ]


def test_tidb_builds_the_indexes_of_a_damaged_backup(made: Made, tmp_path: Path) -> None:
    def restore(*source: object) -> tuple[Outcome, list[bytes], list[str]]:
        folder = tmp_path / str(len(source))
        opened(folder / "store-1")[0].close()
        with Cluster(folder, stores=1) as cluster:
            tidb = LivingTidb(cluster, made.tables.values())
            with SqlServer(tidb.answer) as sql:
                target = ("--pd", cluster.pd_address, "--tidb", sql.address, "--json")
                outcome = bkctl("restore", *source, *target, "--filter", "shop.orders")
                prefix = table_prefix(tidb.tables["shop", "orders"]["id"])
                keys = [key[9:11] for key in cluster.contents() if key.startswith(prefix)]
                return outcome, keys, sql.statements

    source = made.partial(tmp_path, made.rows("orders", 3, 6))
    outcome, keys, statements = restore(*source, "--partial")
    assert (outcome.code, keys) == (8, [b"_r"] * 7)
    assert any("ADD KEY" in each for each in statements)
    assert "some rows are lost" in outcome.document["tables"][0]["notes"]

    flip_block(made.copy_with_orders(tmp_path / "damaged"), 0)
    options = ("--skip-damaged", "--fill-from", "old")
    outcome, keys, _ = restore("new", "--storage", tmp_path / "damaged", *options)
    assert (outcome.code, keys) == (8, [b"_r"] * 10)
    assert "filled from backup old" in outcome.document["older"][0]["reason"]


def test_a_damaged_backup_is_restored_into_a_cluster(made: Made, tmp_path: Path) -> None:
    made.copy_with_orders(tmp_path / "damaged").unlink()
    source = ("new", "--storage", tmp_path / "damaged", "--json")
    refused, _ = into_cluster(tmp_path / "a", *source)
    assert (refused.code, "--skip-damaged" in refused.stderr) == (5, True)
    outcome, contents = into_cluster(tmp_path / "b", *source, "--skip-damaged")
    assert (outcome.code, outcome.document["status"]) == (8, "partial")
    assert not within(contents, made.rows("orders", 0, 10))
    assert within(contents, made.rows("emptied", 0, 10))


def test_only_tables_that_still_fit_are_filled(made: Made, tmp_path: Path) -> None:
    lost = [made.rows(name, 3, 6) for name in ("orders", "emptied", "retyped")]
    source = (*made.partial(tmp_path, *lost), "--fill-from", made.repository / "old", "--json")
    restored = bkctl("restore", *source, "--partial", "--to", tmp_path / "db")
    assert restored.code == 8, restored.stderr
    expected = {k: v for k, v in made.new.items() if not any(a <= k < b for a, b in lost)}
    assert rows_of(tmp_path / "db") == expected | within(made.old, lost[0])
    assert [each["tables"] for each in restored.document["older"]] == [["shop.orders"]]
    assert len(restored.document["lost"]) == 2
    assert "truncated" in restored.stderr
    assert "column 'v' may have changed its type" in restored.stderr

    target = ("--to", tmp_path / "csv", "--format", "csv", "--filter", "shop.orders")
    exported = bkctl("export", *source, *target)
    assert exported.code == 8, exported.stderr
    assert "filled from backup old" in exported.document["damaged_rows"][0]
    assert len(next((tmp_path / "csv").glob("shop.orders.*.csv")).read_text().splitlines()) == 11


@pytest.mark.parametrize("lost_table", ["orders", "emptied"], ids=["filled", "nothing to fill"])
def test_a_filled_export_is_resumed(made: Made, tmp_path: Path, monkeypatch, lost_table) -> None:
    def fail(*arguments):
        raise StorageError("the disk is full")

    name, *storage = made.partial(tmp_path, made.rows(lost_table, 3, 6))
    command = ("export", *storage, "--fill-from", made.repository / "old", "--to", tmp_path / "csv")
    command += ("--filter", "shop.orders")
    with monkeypatch.context() as patch:
        patch.setattr(ChainContents, "run", fail)
        assert bkctl(*command, name).code == 1
    resumed = bkctl(*command, "--resume")
    assert resumed.code == (8 if lost_table == "orders" else 0), resumed.stderr
    assert len(next((tmp_path / "csv").glob("shop.orders.*.csv")).read_text().splitlines()) == 11


def test_lost_meta_keys(made: Made, tmp_path: Path) -> None:
    counter, database = string_key(b"NextGlobalID"), b"DB:%d" % made.database_id
    last = hash_range(database, b"Table:%d" % made.tables["emptied"]["id"])[0]
    definitions = hash_range(database)[0], last
    source = (*made.partial(tmp_path, (counter, counter + b"\0"), definitions), "--partial")
    refused, contents = into_cluster(tmp_path / "a", *source)
    assert (refused.code, contents) == (2, {})
    assert "--fill-from" in refused.stderr

    outcome, contents = into_cluster(
        tmp_path / "b", *source, "--fill-from", made.repository / "old"
    )
    assert outcome.code == 8
    assert "definitions of database `shop` may be outdated" in outcome.stderr
    assert int(contents[counter]) > int(made.new[counter])
    # The definition from before the TRUNCATE does not come back next to the current one.
    assert (
        within(contents, hash_range(database)).keys()
        == within(made.new, hash_range(database)).keys()
    )


def test_the_text_names_the_lost_rows(made: Made, tmp_path: Path) -> None:
    source = (*made.partial(tmp_path, made.rows("orders", 3, 6)), "--partial")
    rows = "  lost: rows of `shop`.`orders` WHERE `id` >= 3 AND `id` < 6"
    assert rows in bkctl("restore", *source, "--to", tmp_path / "db").stdout.splitlines()
    planned, _ = into_cluster(tmp_path / "a", *source, "--dry-run")
    assert (planned.code, rows in planned.stdout.splitlines()) == (8, True)
    assert bkctl("restore", *source, "--to", tmp_path / "planned", "--dry-run").code == 8
    assert "removes its dangling index keys" in planned.stdout
    assert "needs no repair" not in planned.stdout


def test_an_unfinished_index_of_a_damaged_table_needs_action(made: Made, tmp_path: Path) -> None:
    source = made.partial(tmp_path, made.rows("growing", 0, 2))
    outcome, _ = into_cluster(tmp_path, *source, "--partial")
    assert (outcome.code, "`iv` was being added" in outcome.stdout) == (8, True)
    assert "needs no repair" not in outcome.stdout


def test_statements_are_not_changed_by_escaping_and_obey_redact(made: Made, tmp_path: Path) -> None:
    odd = made.tables["odd"]["id"]
    source = (
        *made.partial(tmp_path, (index_key(odd, 1, b""), index_key(odd, 2, b""))),
        "--partial",
    )
    statement = b"ADMIN RECOVER INDEX `shop`.`odd` `i\nv`".hex()
    assert f"x'{statement}';" in into_cluster(tmp_path / "a", *source, "--dry-run")[0].stdout
    for form in ((), ("--json",)):
        shown = into_cluster(tmp_path / "a", *source, "--dry-run", "--redact", *form)[0].stdout
        assert ('"sql"' if form else "  ?;") in shown
        assert not any(each in shown for each in ("shop", statement))


def test_a_configured_skip_damaged_applies_only_to_a_directory(made: Made, tmp_path: Path) -> None:
    made.copy_with_orders(tmp_path / "damaged").unlink()
    (tmp_path / "bkctl.toml").write_text("skip_damaged = true\n")
    source = ("new", "--storage", tmp_path / "damaged", "--config", tmp_path / "bkctl.toml")
    refused, contents = into_cluster(tmp_path / "a", *source)
    assert (refused.code, contents) == (5, {})
    assert bkctl("restore", *source, "--to", tmp_path / "db").code == 8


def test_a_filled_restore_finds_its_checkpoint_again(made: Made, tmp_path: Path) -> None:
    flip_block(made.copy_with_orders(tmp_path / "damaged"), 0)
    source = ("new", "--storage", tmp_path / "damaged", "--skip-damaged", "--fill-from", "old")
    first, second = (into_cluster(tmp_path, *source, "--resume")[0].stderr for _ in range(2))
    (name,) = re.findall(r"restore-[0-9a-f]{16}", first)
    assert name in second


def test_lost_keys_without_tidb_need_no_action(made: Made, tmp_path: Path) -> None:
    outcome, _ = into_cluster(tmp_path, *made.partial(tmp_path, (b"", b"u")), "--partial")
    assert (outcome.code, "TiDB" in outcome.stderr.replace("is not TiDB's", "")) == (8, False)


def test_a_table_that_was_never_covered_is_warned_of(made: Made, tmp_path: Path) -> None:
    orders = made.tables["orders"]["id"]
    source = made.partial(tmp_path, (table_prefix(orders), table_prefix(orders + 1)))
    report = tmp_path / "rescued" / "p" / "report.json"
    document = json.loads(report.read_text())
    document["uncovered"] = document.pop("lost")
    report.write_text(sealed(document))
    outcome, _ = into_cluster(tmp_path, *source, "--partial", "--dry-run")
    assert "the backup never covered keys" in outcome.stderr


def test_a_later_backup_is_refused(made: Made, tmp_path: Path) -> None:
    source = ("old", "--storage", made.repository, "--to", tmp_path / "db")
    for older, message in (("new", "it ends at"), (made.repository, "no other complete backup")):
        outcome = bkctl("restore", *source, "--fill-from", older)
        assert (outcome.code, message in outcome.stderr) == (2, True)
