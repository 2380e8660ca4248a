"""Builds stores with the fake TiDB, and checks their backups against the expected data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import TikvStore
from tests.support.br.table_rules import TablesArchive
from tests.tidb.made import Json, MadeTidb, Moment

START_TS = 460_000_000_000_000_000


def expected_info(info: Json, counters: dict[str, int] | None = None) -> Json:
    """Return the TableInfo `info` as br's BuildBackupSchemas would record it, with `counters`."""
    indexes = info["index_info"]
    if indexes is not None:
        indexes = [each for each in indexes if each["state"] == 5]
    changed: Json = {"index_info": indexes, "cache_table_status": 0, "auto_inc_id": 1}
    return info | changed | (counters or {})


def keys_of(table: Json) -> tuple[bytes, ...]:
    """The prefixes of the rows and finished indexes of a table."""
    from tests.tidb.made import index_key, row_key

    ids = [table["id"], *(each["id"] for each in (table["partition"] or {}).get("definitions", ()))]
    indexes = [each["id"] for each in table["index_info"] or () if each["state"] == 5]
    return tuple(
        key
        for each in ids
        for key in (row_key(each, b""), *(index_key(each, i, b"") for i in indexes))
    )


def check_archive(repository: Path, name: str, moment: Moment) -> TablesArchive:
    """Assert that a backup is valid for br, and has all tables and pairs of `moment`."""
    archive = TablesArchive.in_folder(repository / name)
    assert archive.problems() == []
    tables = archive.tables()
    wanted = {key: info for key, info in moment.tables.items() if key[0] != "mysql"}
    assert tables.keys() == wanted.keys()
    for key, info in wanted.items():
        prefixes = keys_of(info)
        rows = [(k, v) for k, v in moment.pairs.items() if k.startswith(prefixes)]
        _, schema = tables[key]
        assert (schema.total_kvs, schema.total_bytes) == (
            len(rows),
            sum(len(k) + len(v) for k, v in rows),
        )
    with_tables = {database for database, _ in wanted}
    empty = {json.loads(each.db)["db_name"]["O"] for each in archive.schemas if not each.table}
    assert empty == moment.databases.keys() - with_tables - {"mysql"}
    assert dict(pairs_of(repository, name)) == moment.pairs
    return archive


def pairs_of(repository: Path, name: str) -> list[tuple[bytes, bytes]]:
    """All pairs of a backup, of all its files."""
    with open_storage(parse_storage(str(repository))) as storage:
        backup_dir = BackupDir(storage, name)
        return list(
            BackupSnapshot(backup_dir, backup_dir.read_meta().files).pairs(b"", b"\xff" * 20)
        )


def opened(path: Path, **options: Any) -> tuple[TikvStore, MadeTidb]:
    """Create a store at `path`, and provide a fake TiDB that writes to it."""
    store = TikvStore(path)
    return store, MadeTidb(store, START_TS, **options)
