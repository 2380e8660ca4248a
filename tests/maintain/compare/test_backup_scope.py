"""A backup of tables is compared with a store only within its scope."""

from __future__ import annotations

from msgspec.structs import replace

from bkctl.maintain.compare.backup_scope import backup_scope
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import TablePart, string_key
from tests.support.br.table_backups import br_backup, row_key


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
