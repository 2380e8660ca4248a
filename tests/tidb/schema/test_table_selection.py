"""A wildcard skips the temporary tables of an unfinished restore, and no other table."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from bkctl.commands.options.selection.table_filter import table_filter
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.table_key_ranges import keys_to_back_up
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.schema.table_selection import select_tables
from tests.support.console import bkctl
from tests.support.pitr import scenes
from tests.tidb.made import meta_key, name_of, table_info

LEFTOVER = "new_restoring_1a2b3c_0"


@pytest.fixture
def killed(tmp_path, monkeypatch):
    """Run a command on a backup and a log in which a restore has created its table and died."""
    monkeypatch.chdir(tmp_path)
    names = scenes.NAMES | {scenes.NEW: LEFTOVER}
    monkeypatch.setattr(scenes, "definition", lambda id: table_info(id, names[id]))
    scene = scenes.Scene(tmp_path)
    scene.create(f"CREATE TABLE `shop`.`{LEFTOVER}` (id INT)")
    log = scene.log.finish(scenes.END_TS)
    return lambda *words: bkctl(*words, "--storage", tmp_path / "repo", "--log", log, "--jobs", 1)


@pytest.mark.parametrize("command", ["export", "restore"])
def test_a_leftover_stops_only_a_command_that_names_it(killed, command):
    words = (
        command,
        *(["latest"] if command == "restore" else []),
        "--filter",
        "shop.*",
        "--filter",
        "!shop.[fp]*",
    )
    done = killed(*words, "--to", "all")
    assert (done.code, done.stderr.count(f"skipped: shop.{LEFTOVER}")) == (0, 1), done.stderr
    done = killed(*words, "--to", "named", "--filter", f"shop.{LEFTOVER}")
    assert (done.code, "bkctl restore --tidb loaded" in done.stderr) == (2, True)


def schemas_with(name: str) -> SchemaReader:
    pairs = {
        meta_key(b"DBs", b"DB:2"): {"id": 2, "db_name": name_of("shop")},
        meta_key(b"DB:2", b"Table:5"): table_info(5, "orders"),
        meta_key(b"DB:2", b"Table:6"): table_info(6, name),
    }
    stored = [(key, json.dumps(pairs[key]).encode()) for key in sorted(pairs)]
    return SchemaReader(lambda start, end: (each for each in stored if start <= each[0] < end))


@pytest.mark.parametrize(
    ("name", "rules", "is_selected"),
    [
        (LEFTOVER, ["*.*"], False),
        (LEFTOVER, [f"SHOP.`{LEFTOVER.upper()}`", "*.*"], True),
        (LEFTOVER, ["*.*", "shop.*_restoring_*"], True),
        ("new_restoring_202401_1", ["*.*"], True),
        ("new_restoring_20240101_1", ["*.*"], True),
        ("new_restoring_facade", ["*.*"], True),
    ],
)
def test_only_a_restores_table_is_skipped(name, rules, is_selected):
    selected = select_tables(schemas_with(name).all_tables(), table_filter(rules))
    assert [each.id for each in selected] == [5, 6][: 1 + is_selected]


def test_a_table_that_has_got_its_real_name_is_not_reported():
    told = []
    definitions = [*schemas_with(LEFTOVER).all_tables(), *schemas_with("new").all_tables()]
    wanted = replace(table_filter(["shop.*"]), on_skipped=told.append)
    assert (select_tables(definitions, wanted), told) == (definitions, [])


def test_a_backup_skips_nothing():
    keys = keys_to_back_up(schemas_with(LEFTOVER), table_filter(["shop.*"]))
    assert not keys_of_ids([6]) - keys
