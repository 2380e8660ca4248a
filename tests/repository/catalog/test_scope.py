"""A backup that br took covers only its tables: in chains, `latest`, verify and prune."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.tidb.tablecodec import TablePart
from tests.support.br.table_backups import (
    ADD_INDEX,
    ADD_PARTITION,
    CREATE_TABLE,
    DROP_TABLE,
    EXCHANGE_PARTITION,
    br_backup,
    copy_real,
    ddl_job,
    row_key,
)
from tests.support.console import bkctl
from tests.support.real_stores import sql_moments

SHOP, CRM = {"shop.orders": 10, "shop.items": 11}, {"crm.people": 20}
CLUSTER = {**SHOP, **CRM, "__TiDB_BR_Temporary_mysql.user": 4}
DAY = 86_400_000 << 18


def bases(repository: Path) -> dict[str, str | None]:
    listed = bkctl("list", "--storage", repository, "--json").document["backups"]
    return {each["name"]: each["base"] for each in listed if each["kind"] == "incr"}


def state(repository: Path, name: str, key: bytes) -> str:
    return bkctl("get", key.hex(), name, "--storage", repository, "--json").document["state"]


def holes(repository: Path, name: str) -> list[str]:
    verified = bkctl("verify", name, "--storage", repository, "--level", "size", "--json")
    assert verified.code == (5 if "holes" in verified.document else 0)
    return verified.document.get("holes", [])


def kept(repository: Path, *options: object) -> set[str]:
    plan = bkctl("prune", "--storage", repository, "--dry-run", "--json", *options).document
    return {each["name"] for each in plan["backups"] if each["action"] == "keep"}


def test_each_incremental_backup_gets_the_base_of_its_database(tmp_path):
    for name, tables in (("shop", SHOP), ("crm", CRM), ("all", CLUSTER)):
        br_backup(tmp_path / name, tables, 100)
        br_backup(tmp_path / f"{name}-inc", tables, 200, 100)
    assert bases(tmp_path) == {"shop-inc": "shop", "crm-inc": "crm", "all-inc": "all"}


def test_the_backup_of_another_database_is_not_a_base(tmp_path):
    br_backup(tmp_path / "shop", SHOP, 100)
    br_backup(tmp_path / "crm-inc", CRM, 200, 100)
    br_backup(tmp_path / "all-inc", CLUSTER, 200, 100)
    assert bases(tmp_path) == {"crm-inc": None, "all-inc": None}
    assert bkctl("verify", "--all", "--storage", tmp_path, "--level", "size").code == 5
    refused = bkctl("scan", "crm-inc", "--storage", tmp_path)
    assert refused.code == 2
    assert "needs the base backup of table `crm`.`people` that ends at 100" in refused.stderr
    # By its own URL, the backup is verified without a chain.
    assert bkctl("verify", "--storage", tmp_path / "crm-inc", "--level", "size").code == 0


def test_a_chain_has_the_scope_of_its_last_backup(tmp_path):
    br_backup(tmp_path / "all", CLUSTER, 100)
    br_backup(tmp_path / "inc", SHOP, 200, 100)
    assert holes(tmp_path, "inc") == []
    assert state(tmp_path, "inc", row_key(10, 100)) == "found"
    assert state(tmp_path, "inc", row_key(10, 7)) == "not_found"
    assert state(tmp_path, "inc", row_key(20, 100)) == "not_covered"
    assert state(tmp_path, "all", b"written by a TxnKV client") == "not_covered"


def test_a_table_that_returns_to_the_scope_has_a_gap(tmp_path):
    br_backup(tmp_path / "one", SHOP, 100)
    br_backup(tmp_path / "two", {"shop.orders": 10}, 200, 100)
    br_backup(tmp_path / "three", SHOP, 300, 200)
    assert holes(tmp_path, "two") == []
    assert holes(tmp_path, "three")
    assert state(tmp_path, "three", row_key(11, 100)) == "not_covered"
    assert state(tmp_path, "three", row_key(10, 100)) == "found"


@pytest.mark.parametrize(
    ("tables", "job", "is_complete"),
    [
        ({"shop.t": (30, 31), "shop.new": 40}, ddl_job(CREATE_TABLE, 40, 40, 150), True),
        # RENAME TABLE from a database that the base does not have.
        ({"shop.t": (30, 31), "shop.moved": 40}, ddl_job(14, 40, 40, 150), False),
        ({"shop.t": (30, 31, 41)}, ddl_job(ADD_PARTITION, 30, (30, 31, 41), 150), True),
        ({"shop.t": (30, 20)}, ddl_job(EXCHANGE_PARTITION, 20, (30, 20), 150), False),
        (
            {"shop.t": (30, 31), "shop.u": (50, 51)},
            ddl_job(ADD_PARTITION, 50, (50, 51), 150),
            False,
        ),
        ({"shop.t": (30, 31)}, ddl_job(ADD_INDEX, 30, (30, 31), 150), True),
        # The backfill was running while the base was taken.
        ({"shop.t": (30, 31)}, ddl_job(ADD_INDEX, 30, (30, 31), 90), False),
    ],
)
def test_ddl_jobs_determine_whether_a_table_needs_the_base(tmp_path, tables, job, is_complete):
    br_backup(tmp_path / "base", {"shop.t": (30, 31)}, 100)
    br_backup(tmp_path / "inc", tables, 200, 100, [job])
    assert (holes(tmp_path, "inc") == []) == is_complete
    if "shop.u" in tables:
        assert state(tmp_path, "inc", row_key(51, 200)) == "not_covered"
    if job["type"] == ADD_INDEX:
        assert state(tmp_path, "inc", row_key(31, 100)) == "found"
        entry = TablePart(31, 1).prefix + b"x"
        assert state(tmp_path, "inc", entry) == ("not_found" if is_complete else "not_covered")


def test_latest_prefers_the_entire_cluster_and_says_so(tmp_path):
    br_backup(tmp_path / "all", CLUSTER, 100)
    br_backup(tmp_path / "shop", SHOP, 101)
    for command in (["show"], ["restore", "--to", tmp_path.parent / "to", "--dry-run"], ["scan"]):
        done = bkctl(*command, "--storage", tmp_path)
        assert done.code == 0, done.stderr
        assert "using backup all. Specify shop by name" in done.stderr
    assert "shop`" not in bkctl("show", "--storage", tmp_path, "--redact").stderr


def test_latest_does_not_choose_between_databases(tmp_path):
    br_backup(tmp_path / "shop", SHOP, 100)
    br_backup(tmp_path / "crm", CRM, 101)
    refused = bkctl("scan", "--storage", tmp_path)
    assert refused.code == 2
    assert "the backups are of different databases" in refused.stderr


def test_latest_names_the_tables_that_it_is_missing(tmp_path):
    br_backup(tmp_path / "shop", SHOP, 100)
    br_backup(tmp_path / "orders", {"shop.orders": 10}, 101)
    assert "does not have table `shop`.`items`" in bkctl("scan", "--storage", tmp_path).stderr


def test_prune_keeps_cluster_backups_despite_newer_database_backups(tmp_path):
    for day in range(1, 9):
        br_backup(tmp_path / f"all{day}", CLUSTER, day * DAY + 100)
        br_backup(tmp_path / f"shop{day}", SHOP, day * DAY + 200)
    expected = {f"{name}{day}" for name in ("all", "shop") for day in range(2, 9)}
    assert kept(tmp_path, "--keep-daily", 7) == expected


def test_prune_follows_renamed_truncated_and_new_tables(tmp_path):
    br_backup(tmp_path / "old", SHOP, 100)
    br_backup(tmp_path / "new", {"shop.renamed": 10, "shop.items": 12, "shop.more": 13}, 200)
    assert kept(tmp_path, "--keep-last", 1) == {"new"}


def test_prune_needs_evidence_that_a_table_was_dropped(tmp_path):
    br_backup(tmp_path / "old", SHOP, 100)
    br_backup(tmp_path / "new", {"shop.orders": 10}, 300)
    assert kept(tmp_path, "--keep-last", 1) == {"old", "new"}
    warned = bkctl("prune", "--storage", tmp_path, "--keep-last", 1).stderr
    assert "does not have table `shop`.`items`" in warned
    assert kept(tmp_path, "--keep-last", 1, "--assume-dropped") == {"new"}
    br_backup(tmp_path / "inc", {"shop.orders": 10}, 200, 100, [ddl_job(DROP_TABLE, 11, 11, 150)])
    assert kept(tmp_path, "--keep-last", 1) == {"new"}


def test_a_backup_without_tables_replaces_none(tmp_path):
    br_backup(tmp_path / "shop", SHOP, 100)
    br_backup(tmp_path / "empty", {}, 200)
    assert "shop" in kept(tmp_path, "--keep-last", 1, "--assume-dropped")


@pytest.mark.parametrize("seed", range(5))
def test_prune_keeps_the_newest_backups_of_every_table(tmp_path, seed):
    dice = random.Random(seed)
    made = {}
    for number in range(1, 11):
        made[f"b{number}"] = dict(dice.sample(sorted(CLUSTER.items()), dice.randint(1, 4)))
        br_backup(tmp_path / f"b{number}", made[f"b{number}"], number * 100)
    staying = kept(tmp_path, "--keep-last", 2)
    for table in CLUSTER:
        assert set([name for name in made if table in made[name]][-1:]) <= staying
    for name in made.keys() - staying:
        assert sum(made[name].keys() <= made[other].keys() for other in staying) >= 2


@pytest.mark.thorough
def test_real_chains_of_two_databases(tmp_path):
    copy_real(tmp_path, "br85/shop", "br85/crm", "br85/shop-inc", "br85/crm-inc")
    assert bases(tmp_path) == {"shop-inc": "shop", "crm-inc": "crm"}
    assert holes(tmp_path, "shop-inc") == holes(tmp_path, "crm-inc") == []
    assert kept(tmp_path, "--keep-last", 1) == {"shop", "crm", "shop-inc", "crm-inc"}


def test_a_table_renamed_into_a_database_is_a_hole_in_its_real_chain(tmp_path):
    copy_real(tmp_path, "shop", "crm", "shop-inc", "crm-inc")
    assert bases(tmp_path) == {"shop-inc": "shop", "crm-inc": "crm"}
    assert holes(tmp_path, "shop-inc") == []
    (hole,) = holes(tmp_path, "crm-inc")
    table_id = sql_moments()[-1]["tables"]["crm.notes"]["table_id"]
    assert f"left out keys 748{table_id:015X} to" in hole


@pytest.mark.thorough
def test_the_ddl_history_of_a_real_backup_proves_a_drop(tmp_path):
    from bkctl.repository.catalog.listing import read_catalog
    from bkctl.repository.retention.dropped_tables import DropHistory
    from bkctl.storage.local import LocalStorage

    storage = LocalStorage(copy_real(tmp_path, "crm", "later"))
    crm, full = read_catalog(storage).backups
    history = DropHistory(storage, (crm, full))
    dropped = [each.name for each in crm.facts.br_tables.tables if history.was_dropped(each, full)]
    assert (dropped, history.unreadable) == (["gone"], {})
