"""One unusual table does not stop backup, export, get, scan or restore --tidb for the others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bkctl.codec.tso import to_datetime
from tests.export.exported import export, tables_in
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.support.tidb.unusual_tables import Backup, foreign_key, target
from tests.tidb.made import (
    MadeTidb,
    column,
    index,
    index_key,
    name_of,
    number,
    partitioned,
    row_key,
    row_v2,
    sequence_info,
    table_info,
)
from tests.tidb.stored_schemas import StoredSchemas
from tests.tidb.stores import START_TS, opened

pytestmark = pytest.mark.usefixtures("at_once")

KEY = column(1, "id", 515, 8)
HIGH = 10**19
BACKUP_DAY = f"{to_datetime(START_TS):%Y-%m-%d}"


def write_tables(tidb: MadeTidb) -> None:
    today = column(3, "day", kind=10) | {
        "origin_default": "CURRENT_DATE",
        "default": "CURRENT_DATE",
    }
    check = {"constraint_name": name_of("positive"), "expr_string": "`id` > 0", "state": 5}
    tables: dict[str, dict[str, Any]] = {
        "plain": {"cache_table_status": 0},
        "newer": {"softdelete_info": {"retention": "7d"}},
        "today": {"cols": [KEY, column(2, "v"), today], "max_col_id": 3},
        "child": {"fk_info": [foreign_key("unenforced", 0), foreign_key("enforced", 1)]},
        "checked": {"constraint_info": [check]},
        "near": {"affinity": {"level": "table"}},
        "checked_too": {"constraint_info": [check]},
        "high": {"cols": [column(1, "id", 515 | 32, 8), column(2, "v")]},
        "drifted": {"cols": [column(1, "id", 515, 3)], "fk_info": [foreign_key("other", 1)]},
    }
    tidb.create_database("shop")
    for name, more in tables.items():
        tidb.insert(tidb.create_table("shop", name, **more)["id"], 1, b"one")
    tidb.count("shop", "TID", tidb.now.tables["shop", "high"]["id"], HIGH - (1 << 64))
    down = tidb.create_table("shop", "down", sequence=sequence_info(start=100, increment=-1))
    tidb.count("shop", "SID", down["id"], 60)
    tidb.create_table("shop", "seen", view={"view_select": "SELECT 1 FROM `shop`.`newer`"})
    parts = partitioned([tidb.new_id(), tidb.new_id()])
    version_1 = index(1, "g", is_global=True) | {"global_index_version": 1}
    parted = tidb.create_table("shop", "parted", partition=parts, index_info=[version_1])
    for each in parts["definitions"]:
        partition = b"\x7e" + number(each["id"])
        tidb.put(row_key(each["id"], number(1)), row_v2({2: b"p"}))
        key = index_key(parted["id"], 1, b"\0" + partition + b"\x03" + number(1))
        tidb.put(key, b"\0" + partition)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Backup:
    directory = tmp_path_factory.mktemp("unusual")
    store, tidb = opened(directory / "store")
    with store:
        write_tables(tidb)
        end_ts = tidb.mark()
    with inline():
        backup(directory / "store", directory / "backups", end_ts=end_ts, name="all")
    models = {name: info for (db, name), info in tidb.now.tables.items() if db == "shop"}
    return Backup(directory / "backups", models)


def test_export_names_the_table_that_it_leaves_out(made: Backup, tmp_path: Path) -> None:
    done = export(tmp_path, "--storage", made.repository, "--json", code=8)
    assert "table shop.newer is not exported" in done.stderr
    assert done.document["status"] == "partial"
    assert [each["table"] for each in done.document["left_out_tables"]] == ["newer"]
    assert "softdelete_info" in (tmp_path / "left-out-tables.txt").read_text()
    assert (tmp_path / "metadata").exists()
    assert not list(tmp_path.glob("shop.newer*"))
    rows = tables_in(tmp_path)
    assert rows["shop", "plain"] == [(b"1", b"one")]
    assert rows["shop", "today"] == [(b"1", b"one", BACKUP_DAY.encode())]
    export(tmp_path / "planned", "--storage", made.repository, "--dry-run", code=8)


def test_exported_definitions_keep_their_meaning(made: Backup, tmp_path: Path) -> None:
    filters = ("--filter", "shop.*", "--filter", "!shop.newer")
    done = export(tmp_path, "--storage", made.repository, "--format", "sql", *filters)
    child = (tmp_path / "shop.child-schema.sql").read_text()
    assert "CONSTRAINT `enforced`" in child
    assert "unenforced" not in child
    assert "ALTER TABLE `shop`.`child` ADD CONSTRAINT `unenforced`" in done.stderr
    assert "FOREIGN KEY" not in (tmp_path / "shop.drifted-schema.sql").read_text()
    assert "foreign key 'other' is left out, because its columns" in done.stderr
    assert f"AUTO_INCREMENT={HIGH + 1}" in (tmp_path / "shop.high-schema.sql").read_text()
    assert "`positive` CHECK" in (tmp_path / "shop.checked-schema.sql").read_text()
    assert "`checked_too_chk_1` CHECK" in (tmp_path / "shop.checked_too-schema.sql").read_text()


def test_export_and_restore_say_that_affinity_is_not_set(made: Backup, tmp_path: Path) -> None:
    results = [export(tmp_path / "out", "--storage", made.repository, "--filter", "shop.near")]
    with target(made, tmp_path, near=made.models["near"] | {"affinity": None}) as into:
        results += [into.restore("near", options=each) for each in (("--dry-run",), ())]
    for done in results:
        assert "the AFFINITY option is not set" in done.stdout + done.stderr


def test_restore_warns_of_an_unknown_major_version(made: Backup, tmp_path: Path) -> None:
    with target(made, tmp_path, "10.1.0") as into:
        for options in (("--dry-run",), ()):
            done = into.restore("plain", options=options)
            assert done.stderr.count("warning: this bkctl does not know TiKV 10.1,") == 1


def test_scan_shows_an_unknown_table_as_it_is_stored(made: Backup) -> None:
    done = bkctl("scan", "--storage", made.repository, "--start-key", "74", "--end-key", "75")
    assert done.code == 0, done.stderr
    assert "its stored bytes are shown: table shop.newer: the table's metadata has" in done.stderr
    assert BACKUP_DAY in done.stdout


def test_an_unreadable_table_info_is_named_and_the_others_are_read() -> None:
    stored = StoredSchemas({2: "shop"})
    stored.put_table(2, table_info(7, "odd", index_info="none"))
    stored.put_table(2, table_info(8, "unnamed") | {"name": 1})
    stored.put_table(2, table_info(9, "plain"))
    tables = stored.reader().all_tables(keep_unreadable=True)
    found = [(each.name, bool(each.problem)) for each in tables]
    assert found == [("odd", True), ("Table:8", True), ("plain", False)]


def test_a_table_with_an_unreadable_table_info_is_not_taken_for_absent(tmp_path: Path) -> None:
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.insert(tidb.create_table("test", "odd", index_info="none")["id"], 1, b"one")
        end_ts = tidb.mark()
    with inline():
        backup(tmp_path / "store", tmp_path / "backups", end_ts=end_ts, name="all")
    repository = "--storage", tmp_path / "backups"
    done = bkctl("scan", *repository, "--start-key", "74", "--end-key", "75")
    assert (done.code, "does not exist" in done.stderr) == (0, False)
    assert "not a valid TableInfo" in done.stderr
    log = LogWriter(tmp_path / "log", end_ts - 1).without_filter().finish(end_ts + 10)
    done = bkctl("restore", *repository, "--log", log, "--to", tmp_path / "restored")
    assert "table test.odd was not checked for rows that the log lacks" in done.stderr
    assert done.code == 8
    done = bkctl("scan", *repository, "--log", log, "--start-key", "6D", "--end-key", "6E")
    assert (done.code, "was not checked" in done.stderr) == (0, False), done.stderr


def test_restore_names_each_table_that_it_leaves_out(made: Backup, tmp_path: Path) -> None:
    with target(made, tmp_path, checked=None) as into:
        into.restore("plain", "newer", options=("--dry-run",), code=8)
        assert "cannot restore table shop.newer" in into.restore("newer", code=2).stderr
        done = into.restore("plain", "newer", "checked", "seen", options=("--json",), code=8)
        assert done.document["status"] == "partial"
        reasons = {each["name"]: each["left_out"] for each in done.document["tables"]}
        assert reasons["shop.plain"] == ""
        assert "softdelete_info" in reasons["shop.newer"]
        assert "TiDB rejects its definition" in reasons["shop.checked"]
        assert "TiDB rejects the view" in reasons["shop.seen"]
        assert done.stderr.count(": not restored: ") == 3
        assert into.tidb.tables.keys() == {("shop", "plain")}


def test_a_table_that_fails_its_check_does_not_stop_the_others(
    made: Backup, tmp_path: Path
) -> None:
    uncounted = made.models["high"] | {"auto_id_cache": 1}  # The stand-in sets another counter.
    with target(made, tmp_path, high=uncounted) as into:
        done = into.restore("plain", "high", code=5)
        assert f"next AUTO_INCREMENT value would be 1 instead of {HIGH + 1}" in done.stdout
        high, plain = sorted(name for _, name in into.tidb.tables)
        assert (high.startswith("high_restoring_"), plain) == (True, "plain")
        assert done.stderr.endswith(f"objects with: DROP TABLE `shop`.`{high}`\n")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("enforces", "added", "note"),
    [
        (True, ["enforced"], "'unenforced' to shop.plain is left out: it was never enforced"),
        (False, ["unenforced", "enforced"], "'enforced' to shop.plain is not enforced"),
    ],
)
def test_restore_does_not_enable_an_unenforced_foreign_key(
    made: Backup, tmp_path: Path, enforces: bool, added: list[str], note: str
) -> None:
    with target(made, tmp_path) as into:
        into.tidb.enforces_foreign_keys = enforces
        assert note in into.restore("plain", "child", code=0 if enforces else 8).stdout
        assert [each.split("`")[5] for each in into.sent("FOREIGN KEY")] == added


@pytest.mark.thorough
@pytest.mark.parametrize(("problem", "code"), [("", 0), ("an index entry is missing", 5)])
def test_the_ordinary_check_decides_if_the_fast_check_cannot_run(
    made: Backup, tmp_path: Path, problem: str, code: int
) -> None:
    with target(made, tmp_path) as into:
        into.tidb.is_fast_check_broken, into.tidb.problem = True, problem
        assert problem in into.restore("plain", options=("--verify",), code=code).stdout
        assert len(into.sent("ADMIN CHECK TABLE")) == 2


def test_a_descending_sequence_continues_or_is_left_out(made: Backup, tmp_path: Path) -> None:
    with target(made, tmp_path) as into:
        into.tidb.ignores_restart = True
        assert "would continue after 101 instead of 60" in into.restore("down", code=2).stderr
        assert not into.tidb.tables
        into.tidb.ignores_restart = False
        into.restore("down")
        assert into.sent("ALTER SEQUENCE")[-1].endswith("RESTART WITH 59")


def test_counters_are_raised_where_create_table_does_not_suffice(
    made: Backup, tmp_path: Path
) -> None:
    with target(made, tmp_path) as into:
        into.restore("high")
        into.tidb.highest_id = 500
        into.restore("plain")
        options = [each.split()[-1] for each in into.sent("ALTER TABLE")]
        assert options == [f"AUTO_INCREMENT={HIGH + 1}", "AUTO_INCREMENT=501"]


def test_a_check_constraint_is_renamed_if_its_name_is_taken(made: Backup, tmp_path: Path) -> None:
    with target(made, tmp_path, old=made.models["checked"] | {"name": name_of("old")}) as into:
        into.tidb.check_names = ["positive", "old_chk_1"]
        done = into.restore("checked", options=("--rename", "shop.checked=shop.old"))
        assert "CHECK constraint 'positive' is named 'old_chk_2'" in done.stdout
        assert "CONSTRAINT `old_chk_2` CHECK" in into.sent("CREATE TABLE")[-1]


def test_a_discarded_check_constraint_needs_attention(made: Backup, tmp_path: Path) -> None:
    with target(made, tmp_path, checked=made.models["checked"] | {"constraint_info": None}) as into:
        into.tidb.check_setting = None
        done = into.restore("checked", code=8)
    assert "older than 7.2, and will discard the CHECK constraints of shop.checked" in done.stderr
    assert "ALTER TABLE `shop`.`checked` ADD CONSTRAINT `positive` CHECK (`id` > 0)" in done.stderr


@pytest.mark.thorough
def test_nothing_is_loaded_while_tidb_discards_checks(made: Backup, tmp_path: Path) -> None:
    with target(made, tmp_path, checked=made.models["checked"] | {"constraint_info": None}) as into:
        into.tidb.check_setting = "OFF"
        for options in ((), ("--dry-run",)):
            refused = into.restore("checked", "plain", options=options, code=2)
            assert "Run SET GLOBAL tidb_enable_check_constraint = ON;" in refused.stderr
            assert "--overrule check-constraints" in refused.stderr
        assert not into.sent("CREATE")
        into.restore("plain")
        done = into.restore("checked", options=("--overrule", "check-constraints"), code=8)
    assert "ADD CONSTRAINT `positive`" in done.stderr


def test_routine_notes_do_not_lengthen_the_summary(
    made: Backup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.commands.restore.to_tidb._MAX_SHOWN", 0)
    monkeypatch.setattr("bkctl.restore.tidb.complete_tables.MOST_ANALYZED_BYTES", 0)
    with target(made, tmp_path) as into:
        summary = into.restore("plain", "today").stdout
    assert ("shop.plain" in summary, "shop.today" in summary) == (False, True), summary
    assert "and 1 more, 1 with routine notes" in summary


def test_older_rows_get_the_date_of_the_backup(made: Backup, tmp_path: Path) -> None:
    with target(made, tmp_path) as into:
        assert f"have {BACKUP_DAY} (UTC)" in into.restore("today").stdout
        day = to_datetime(START_TS)
        packed = ((day.year * 13 + day.month) << 5 | day.day) << 41
        key = row_key(into.tidb.tables["shop", "today"]["id"], number(1))
        assert into.cluster.contents()[key] == row_v2({2: b"one", 3: packed.to_bytes(8, "little")})


@pytest.mark.parametrize("target_version", [0, 1])
def test_a_global_index_with_partition_ids_in_its_keys_is_rebuilt(
    made: Backup, tmp_path: Path, target_version: int
) -> None:
    created = index(1, "g", is_global=True) | {"global_index_version": target_version}
    with target(made, tmp_path, parted=made.models["parted"] | {"index_info": [created]}) as into:
        assert "2 rows" in into.restore("parted").stdout
        prefix = index_key(into.tidb.tables["shop", "parted"]["id"], 1, b"")
        assert not [key for key in into.cluster.contents() if key.startswith(prefix)]
        add, drop, rename = into.sent("ALTER TABLE")
        assert drop.endswith("DROP INDEX `g`")
        assert add.endswith("ADD KEY `bkctl_rebuilt` (`v`) GLOBAL")
        assert rename.endswith("RENAME INDEX `bkctl_rebuilt` TO `g`")
        assert into.sql.statements.index(add) < into.sql.statements.index(
            into.sent("ADMIN CHECK")[0]
        )
