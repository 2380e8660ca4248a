"""The checker of archives with tables finds what br would stumble over."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from bkctl.codec.proto import backup_pb2
from examples.tikv_store import TikvStore
from tests.support.br.table_rules import TablesArchive
from tests.support.take_backup import backup
from tests.tidb.made import MadeTidb, index
from tests.tidb.stores import START_TS

Change = Callable[[backup_pb2.BackupMeta], object]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tables")
    with TikvStore(path / "store") as store, store.batched():
        tidb = MadeTidb(store, START_TS)
        info = tidb.create_table("test", "one", index_info=[index(1, "iv")])
        for handle in range(5):
            tidb.insert(info["id"], handle, b"v" * 300, (1,))
        end_ts = tidb.mark()
    backup(path / "store", path / "repo", name="b", end_ts=end_ts)
    return path / "repo" / "b"


def take_others_too(meta: backup_pb2.BackupMeta) -> None:
    meta.files.extend(meta.raw_range_index.data_files)


def tell_of_a_system_table(meta: backup_pb2.BackupMeta) -> None:
    database = json.loads(meta.schemas[0].db)
    database["db_name"] = {"O": "mysql", "L": "mysql"}
    meta.schemas[0].db = json.dumps(database).encode()


def forget_the_index(meta: backup_pb2.BackupMeta) -> None:
    table = json.loads(meta.schemas[0].table)
    meta.schemas[0].table = json.dumps({**table, "index_info": None}).encode()


def reach_into_another_table(meta: backup_pb2.BackupMeta) -> None:
    meta.files[-1].end_key = meta.files[-1].end_key[:8] + b"\xff_r"


CHANGES: list[tuple[str, Change]] = [
    ("marked as raw or transactional", lambda meta: setattr(meta, "is_txn_kv", True)),
    ("counts as incremental", lambda meta: setattr(meta, "start_version", 5)),
    ("new_collations_enabled", lambda meta: setattr(meta, "new_collations_enabled", "")),
    ("not of one table; br panics", take_others_too),
    ("a system database", tell_of_a_system_table),
    ("not of one rewrite prefix", forget_the_index),
    ("not of one table; br panics", reach_into_another_table),
    ("end at different keys", lambda meta: setattr(meta.files[0], "end_key", b"t")),
    ("its checksum", lambda meta: setattr(meta.schemas[0], "total_kvs", 1)),
    ("not as long as it says", lambda meta: setattr(meta.files[0], "size", 1)),
    ("another family's", lambda meta: setattr(meta.files[0], "cf", "write")),
]


@pytest.mark.parametrize(("told", "change"), CHANGES, ids=[str(n) for n in range(len(CHANGES))])
def test_each_rule_is_checked(folder: Path, told: str, change: Change) -> None:
    whole = TablesArchive.in_folder(folder)
    assert whole.problems() == []
    meta = backup_pb2.BackupMeta.FromString((folder / "backupmeta").read_bytes())
    change(meta)
    sizes = {path.name: path.stat().st_size for path in folder.iterdir()}
    changed = TablesArchive(lambda name: meta.SerializeToString(), sizes)
    assert [problem for problem in changed.problems() if told in problem]
