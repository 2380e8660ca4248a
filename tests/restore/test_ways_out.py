"""Tests that the command which a refused restore prints gets the readable data, as it is typed."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise, product
from pathlib import Path

import pytest

from bkctl.commands.restore.sql_file import save_sql
from bkctl.restore.cluster.for_tidb.pd_settings import Setting, SettingKind, SettingStatus
from bkctl.restore.tidb.progress import TableProgress
from bkctl.user_data import private
from bkctl.verdict.notice import routine
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.restore.tables import HANDLES, Made, in_use, made, restore
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import opened

__all__ = ["made"]

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once", "in_empty_directory")]


@pytest.fixture
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def followed(refused: Outcome, place: int = -1) -> Outcome:
    """Run one of the commands that a refusal has printed."""
    commands = [line for line in refused.stderr.splitlines() if "run: bkctl " in line]
    words = shlex.split(commands[place].rpartition("run: bkctl ")[2])
    return bkctl(*words, env={"BKCTL_TIDB_PASSWORD": "secret"})


def backed_up(made: Made, *options: str) -> Made:
    store = ("--db", made.repository.parent / "store", "--region-map", "store")
    with inline():
        taken = bkctl("backup", *store, "--storage", "other", *options)
    assert taken.code == 0, taken.stderr
    return made._replace(repository=Path("other"))


def cut_in_orders(made: Made) -> Made:
    """Return a backup that has the first 20 rows of `orders`, and no later table."""
    return backed_up(made, "--end-key", row_key(made.models[0]["id"], number(20)).hex())


def damaged(made: Made) -> Made:
    """Return a copy of the backup that lacks a file with 10 rows of `orders`."""
    shutil.copytree(made.repository, "damaged")
    files = Path("damaged").rglob("3_*write*.sst"), Path("damaged").rglob("*_3_*write*.sst")
    max((each for found in files for each in found), key=lambda each: each.stat().st_size).unlink()
    return made._replace(repository=Path("damaged"))


@pytest.fixture
def resettable(tmp_path: Path) -> Made:
    """Back up two tables that are not cached, each with 30 rows."""
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.create_database("shop")
        models = [
            tidb.create_table("shop", name, cache_table_status=0) for name in ("orders", "items")
        ]
        for model, handle in product(models, HANDLES):
            tidb.put(row_key(model["id"], number(handle)), row_v2({2: b"v"}))
        cuts = [b"", *(row_key(models[0]["id"], number(handle)) for handle in (0, 10)), b""]
        store.set_regions([(2 + i, *keys, 1) for i, keys in enumerate(pairwise(cuts))])
    return backed_up(Made(tmp_path / "backups", models), "--name", "all")


@contextmanager
def resetting(source: Made, *options: str) -> Iterator[Outcome]:
    """Run `restore --as-new` into a cluster that has the store's data, and keep that running."""
    shutil.copytree("store", "live/store-1")
    with Cluster(Path("live").resolve(), stores=1) as cluster:
        target = "--pd", cluster.pd_address, "--as-new", "--json"
        yield bkctl("restore", "--storage", source.repository, *target, *options)


def test_tidb_restores_the_covered_rows_and_rebuilds_their_indexes(made: Made) -> None:
    source = cut_in_orders(made)
    with in_use(made, Path.cwd()) as (cluster, tidb, sql):
        refused = restore(source, cluster, sql, "--json")
        assert (refused.code, tidb.tables) == (2, {})
        done = followed(refused)
        assert done.code == 8, done.stderr
        tables = {each["name"]: each for each in done.document["tables"]}
        assert (tables["shop.orders"]["rows"], bool(done.document["uncovered"])) == (20, True)
        assert tables["shop.by_id"]["left_out"]
        assert tidb.tables.keys() == {("shop", "orders")}
        assert any("ADD INDEX" in each or "ADD KEY" in each for each in sql.statements)


def test_allow_gaps_changes_nothing_without_gaps(made: Made) -> None:
    with in_use(made, Path.cwd()) as (cluster, _, sql):
        done = restore(made, cluster, sql, "--allow-gaps", "--filter", "shop.orders", "--json")
        assert (done.code, done.document["tables"][0]["rows"]) == (0, len(HANDLES))


def test_tidb_salvages_a_damaged_table_and_renames_an_existing_one(made: Made) -> None:
    copy = made.models[0] | {"name": {"O": "orders_old", "L": "orders_old"}}
    with in_use(made._replace(models=[*made.models, copy]), Path.cwd()) as (cluster, tidb, sql):
        refused = restore(damaged(made), cluster, sql, "--filter", "shop.orders")
        assert refused.code == 5
        done = followed(refused)
        assert (done.code, "shop.orders, 20 rows" in done.stdout) == (8, True), done.stderr
        refused = restore(made, cluster, sql, "--filter", "shop.orders")
        done = followed(refused, 0)
        assert (refused.code, done.code) == (2, 0), done.stderr
        assert tidb.tables.keys() == {("shop", "orders"), ("shop", "orders_old")}


@pytest.mark.parametrize(("options", "code"), [((), 5), (("--skip-damaged",), 2)])
def test_as_new_advises_an_export_of_a_damaged_backup(resettable: Made, options, code: int) -> None:
    with resetting(damaged(resettable), "--filter", "shop.orders", *options) as refused:
        assert refused.code == code, refused.stderr
    done = followed(refused)
    assert (done.code, done.document["rows"]) == (8, 20), done.stderr


def test_as_new_leaves_a_table_with_a_gap_unchanged(resettable: Made) -> None:
    shutil.rmtree(resettable.repository)
    source = backed_up(
        resettable, "--end-key", row_key(resettable.models[1]["id"], number(9)).hex()
    )
    with resetting(source, "--filter", "shop.*") as refused:
        assert refused.code == 2
        done = followed(refused, 0)
        assert (done.code, done.document["tables"]) == (8, ["shop.orders"]), done.stderr
    done = followed(refused)
    assert (done.code, done.document["rows"]) == (8, 39), done.stderr


@pytest.mark.parametrize("rule", ["shop.itmes", "mysql.*"])
def test_as_new_refuses_a_rule_that_resets_nothing(resettable: Made, rule: str) -> None:
    with resetting(resettable, "--filter", "shop.orders", "--filter", rule) as refused:
        assert (refused.code, f"no table is selected by {rule};" in refused.stderr) == (2, True)


def test_update_advises_a_new_directory_for_a_damaged_backup(made: Made) -> None:
    refused = bkctl("restore", "--storage", damaged(made).repository, "--to", "db", "--update")
    assert (refused.code, followed(refused).code) == (5, 8)
    assert (Path("db").exists(), Path("db-salvaged/CURRENT").exists()) == (False, True)


def test_redact_hides_the_names_of_a_damaged_table(made: Made) -> None:
    options = "--filter", "shop.orders", "--redact"
    source = damaged(made)
    with in_use(made, Path.cwd()) as (cluster, _, sql):
        for more, code in (
            ((), 5),
            (("--skip-damaged", "--dry-run", "--json"), 8),
            (("--skip-damaged",), 8),
            (("--skip-damaged",), 2),
        ):
            done = restore(source, cluster, sql, *options, *more)
            assert done.code == code, done.stderr
            assert not [
                name for name in ("shop", "orders", "'iv'") if name in done.stdout + done.stderr
            ]


def test_checkpoints_and_saved_sql_have_the_plain_names() -> None:
    record, name = TableProgress(), private("shop.orders")
    record.keep_notes([f"a note on {name}", routine(f"a note on {name}")])
    assert record.notes == ("a note on shop.orders",)
    off = Setting(
        SettingKind.TTL, name, SettingStatus.DISABLED, "in keyspace 1", (private("SQL;"),)
    )
    path = save_sql([*off.left_sql()], "run").ttl
    assert path is not None
    assert path.read_text() == "-- shop.orders: in keyspace 1\nSQL;\n"
