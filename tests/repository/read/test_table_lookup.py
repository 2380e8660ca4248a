"""Every table is found, however large the schemas are."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.read.details import named_tables
from bkctl.repository.read.table_lookup import ChainTables
from bkctl.storage.url import open_storage, parse_storage
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import hash_range

IDS = range(100, 170)
COMMENT = "c" * (1 << 20)


def database(number: int) -> bytes:
    return json.dumps({"id": number, "db_name": {"O": f"d{number}", "L": f"d{number}"}}).encode()


def table(number: int) -> bytes:
    name = {"O": "t", "L": "t"}
    return json.dumps({"id": number + 1000, "name": name, "state": 5, "comment": COMMENT}).encode()


@pytest.fixture(scope="module")
def backup_dir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BackupDir]:
    """Return a backup that has all schemas in backupmeta itself, as br writes it."""
    folder: Path = tmp_path_factory.mktemp("schemas")
    meta = backup_pb2.BackupMeta(cluster_id=1, end_version=1)
    for number in IDS:
        meta.schemas.add(db=database(number), table=table(number))
    with open_storage(parse_storage(str(folder))) as storage:
        storage.write("full/backupmeta", meta.SerializeToString())
        yield BackupDir(storage, "full")


def test_the_last_table_of_backupmeta_is_found_by_id(backup_dir: BackupDir) -> None:
    notes = backup_dir.read_meta().tables
    tables = ChainTables(backup_dir, notes, lambda: SchemaReader(lambda start, end: iter(())))
    found = tables.of(IDS[-1] + 1000)
    assert found is not None
    assert found.full_name == "d169.t"
    assert tables.of(1) is None


def test_the_last_table_of_the_meta_keys_is_found_by_id(backup_dir: BackupDir) -> None:
    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for number in IDS:
            if start <= (key := hash_range(b"DBs", b"DB:%d" % number)[0]) < end:
                yield key, database(number)
            field = b"Table:%d" % (number + 1000)
            if start <= (key := hash_range(b"DB:%d" % number, field)[0]) < end:
                yield key, table(number)

    found = ChainTables(backup_dir, None, lambda: SchemaReader(records)).of(IDS[-1] + 1000)
    assert found is not None
    assert found.full_name == "d169.t"


def test_a_failed_search_explains_the_later_ones(backup_dir: BackupDir) -> None:
    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        raise CorruptionError("a corrupt block")

    tables = ChainTables(backup_dir, None, lambda: SchemaReader(records))
    with pytest.raises(CorruptionError):
        tables.of(1100)
    assert (tables.of(1101), tables.problem) == (None, "a corrupt block")


def test_all_tables_are_listed(backup_dir: BackupDir) -> None:
    names = named_tables(backup_dir, backup_dir.read_meta())
    assert names is not None
    assert len(names.listed) == len(IDS)
