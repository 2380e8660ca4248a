"""A backup of tables is compared with a store only within its scope."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import TablePart, string_key
from bkctl.verify.against.comparison_plan import backup_scope
from tests.support.br.archives import BrArchive, schema
from tests.support.br.table_backups import br_backup, copy_real, row_key
from tests.support.console import bkctl
from tests.support.real_stores import unpack
from tests.support.soak import some


def test_br_saves_only_the_rows_and_public_indexes_of_its_tables(tmp_path):
    br_backup(tmp_path / "full", {"shop.orders": 5, "shop.parts": (7, 8)}, 10)
    backup_dir = BackupDir(LocalStorage(tmp_path), "full")
    meta = backup_dir.read_meta()
    for each in (meta, replace(meta, files=())):
        scope = backup_scope(backup_dir, each, None)
        assert row_key(5, 99) in scope
        assert row_key(8, 1) in scope
        assert row_key(6, 1) not in scope
        assert TablePart(5, 3).prefix + b"1" not in scope
        assert string_key(b"NextGlobalID") not in scope


@pytest.fixture(scope="module")
def against(tmp_path_factory):
    stores = unpack("shop", tmp_path_factory.mktemp("shop"))
    return "--against", stores[0].parent, "--region-map", "store", "--json"


@pytest.mark.thorough
@pytest.mark.parametrize("name", some("shop-inc", soak=("crm", "shop", "full", "later")))
def test_the_real_backups_of_br_equal_their_store(one_process, tmp_path, against, name):
    copy_real(tmp_path, *{f"{name}", f"{name.removesuffix('-inc')}"})
    outcome = bkctl("verify", name, "--storage", tmp_path, *against)
    assert (outcome.code, outcome.document["differences"]["total"]) == (0, 0)


@pytest.mark.thorough
def test_keys_that_are_missing_within_the_scope_differ(one_process, tmp_path, against):
    real = open_chain(LocalStorage(copy_real(tmp_path / "real", "crm")), "crm")
    table, keys = next(
        (table, keys)
        for table in real.tables()
        for part in [TablePart(table.id)]
        if (keys := [key for key, _ in real.pairs(part.prefix, part.end)])
    )
    archive = BrArchive(tmp_path / "repo/empty", end_version=real.end_ts)
    archive.meta.schemas.append(schema("crm", table.name, table.id))
    archive.publish()
    outcome = bkctl("verify", "--storage", tmp_path / "repo", *against)
    found = outcome.document["differences"]
    assert (outcome.code, found["total"]) == (5, len(keys))
    assert found["first"][0] == {
        "key": keys[0].hex().upper(),
        "what": "missing in the backup",
        "cause": "missed",
    }


@pytest.mark.thorough
def test_tables_outside_a_filter_are_not_called_uncovered(one_process, tmp_path, against):
    source = "--db", *against[1:4], "--filter", "crm.*"
    assert bkctl("backup", *source, "--storage", tmp_path).code == 0
    outcome = bkctl("verify", "--storage", tmp_path, *against)
    assert (outcome.code, outcome.document.get("uncovered")) == (0, None)
