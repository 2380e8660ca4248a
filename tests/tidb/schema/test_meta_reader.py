from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec import structs
from msgspec.structs import replace

from bkctl.backup.pipeline import take_backup
from bkctl.backup.publish import br_schemas as schemas
from bkctl.codec.encryption.cipher import random_cipher
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.url import open_storage, parse_storage
from bkctl.user_data import private, unmarked
from bkctl.verify.files.metadata import check_metadata
from examples.tikv_store import TikvStore
from tests.support.br.table_rules import TablesArchive
from tests.support.console import bkctl
from tests.support.take_backup import Quiet, backup, request
from tests.tidb.made import (
    WRITE_REORG,
    MadeTidb,
    column,
    index,
    meta_key,
    number,
    partitioned,
    row_key,
    table_info,
)
from tests.tidb.stores import START_TS, check_archive, expected_info

REPOSITORY, NAME = "repository", "night"


def full(store: Path, **options: object) -> None:
    report = backup(store, store.parent / REPOSITORY, name=NAME, **options)
    assert report.status == "ok", report.errors
    assert report.notes == ()


def test_backup_has_a_schema_and_separate_files_for_each_table(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        plain = tidb.create_table(
            "test", "Plain", index_info=[index(1, "iv"), index(2, "half", WRITE_REORG)]
        )
        for handle in range(300):
            tidb.insert(plain["id"], handle - 20, b"v" * (handle * 3), (1, 2))
        ids = [tidb.new_id() for _ in range(4)]
        parts = tidb.create_table(
            "test",
            "parts",
            partition=partitioned(ids),
            index_info=[index(1, "iv"), index(2, "everywhere", is_global=True)],
        )
        for handle, each in enumerate(ids):
            tidb.insert(each, handle, b"p", (1,))
        tidb.insert(parts["id"], 0, b"of all", (2,))
        tidb.put(row_key(parts["id"], number(0)), None)
        tidb.create_database("empty")
        tidb.create_database("shop")
        gone = tidb.create_table("shop", "gone")
        tidb.insert(gone["id"], 1, b"not collected yet")
        tidb.drop_table("shop", "gone")
        tidb.create_table("shop", "gone")
        tidb.put(meta_key(b"Policies", b"Policy:7"), b'\0{"id":7}')
        tidb.create_table("shop", "look", view={"view_select": "select 1"}, cols=[])
        cut = row_key(plain["id"], number(100))
        store.set_regions(
            [
                (2, b"", cut, 5),
                (6, cut, b"t" + number(ids[1]), 5),
                (10, b"t" + number(ids[1]), b"", 5),
            ]
        )
        store.write_region_map(tmp_path / "store.regions.json")
        end_ts = tidb.mark()
        tidb.insert(plain["id"], 999, b"too late")
        tidb.drop_table("test", "Plain")
    full(tmp_path / "store", end_ts=end_ts)
    moment = tidb.at(end_ts)
    archive = check_archive(tmp_path / REPOSITORY, NAME, moment)
    assert archive.meta.new_collations_enabled == "True"
    # For `list`, which opens no objects.
    assert [json.loads(each.db)["db_name"]["O"] for each in archive.meta.schemas if not each.table]
    listed = bkctl("list", "--storage", tmp_path / REPOSITORY, "--json").document
    assert listed["backups"][0]["br_since"] == "6.1"
    assert [each.info for each in archive.meta.policies] == [b'{"id":7}']
    tables = archive.tables()
    for key, info in moment.tables.items():
        if key[0] != "mysql":
            assert tables[key][0] == expected_info(info)


def test_counters_are_written_as_br_writes_them(tmp_path: Path) -> None:
    auto = [column(1, "id", 515, 8)]
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        for name, more, counters in (
            ("rows", {"pk_is_handle": False}, {"TID": 7}),
            ("auto", {"cols": auto, "version": 3}, {"TID": 30}),
            (
                "own",
                {"cols": auto, "auto_id_cache": 1, "pk_is_handle": False},
                {"TID": 5, "IID": 9},
            ),
            ("random", {"cols": [column(1, "id", 3, 8)], "auto_random_bits": 5}, {"TARID": 77}),
            ("counted", {"cols": [], "sequence": {"sequence_start": 1}}, {"SID": 41}),
            ("clustered", {"cols": [column(1, "v")]}, {"TID": 88}),
        ):
            info = tidb.create_table("test", name, **more)
            for kind, value in counters.items():
                tidb.count("test", kind, info["id"], value)
        tidb.create_database("other")
        moved = table_info(tidb.new_id(), "moved", cols=auto, old_schema_id=2)
        tidb.write_table("other", moved)
        tidb.count("test", "TID", moved["id"], 500)
        end_ts = tidb.mark()
    full(tmp_path / "store", end_ts=end_ts)
    archive = check_archive(tmp_path / REPOSITORY, NAME, tidb.at(end_ts))
    names = ("auto_inc_id", "auto_inc_id_extra", "auto_rand_id")
    assert {
        table: tuple(info.get(name) for name in names)
        for (_, table), (info, _) in archive.tables().items()
    } == {
        "rows": (8, None, 0),
        "auto": (31, None, 0),
        "own": (10, 6, 0),
        "random": (1, None, 78),
        "counted": (42, None, 0),
        "clustered": (1, None, 0),
        "moved": (501, None, 0),
    }


@pytest.mark.thorough
@pytest.mark.parametrize("clustered", [False, True])
@pytest.mark.parametrize(
    ("stored", "told"), [("True", "True"), ("False", "False"), (None, "False")]
)
def test_the_new_collations_setting_is_read_from_mysql_tidb(
    tmp_path: Path, stored: str | None, told: str, clustered: bool
) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS, stored, clustered=clustered)
        end_ts = tidb.mark()
    full(tmp_path / "store", end_ts=end_ts)
    archive = check_archive(tmp_path / REPOSITORY, NAME, tidb.at(end_ts))
    assert archive.meta.new_collations_enabled == told


def small(path: Path) -> tuple[int, MadeTidb]:
    """A store with two tables in two regions, the first of which has the schemas."""
    with TikvStore(path) as store:
        tidb = MadeTidb(store, START_TS)
        tables = [tidb.create_table("test", name) for name in ("one", "two")]
        for info in tables:
            tidb.insert(info["id"], 1, b"v")
        cut = row_key(tables[1]["id"], number(1))
        store.set_regions([(2, b"", cut, 5), (6, cut, b"", 5)])
        store.write_region_map(path.parent / f"{path.name}.regions.json")
        return tidb.mark(), tidb


def test_incomplete_tables_are_omitted_from_backupmeta(tmp_path: Path) -> None:
    end_ts, _ = small(tmp_path / "store")
    cut = row_key(102, b"")[:9]
    report = backup(
        tmp_path / "store", tmp_path / "repo", name=NAME, end_ts=end_ts, end_key=cut + b"_r\x80"
    )
    assert report.notes == (
        f"br will not restore tables whose data is not fully in this backup: {private('test.two')}",
    )
    archive = TablesArchive.in_folder(tmp_path / "repo" / NAME)
    assert archive.problems() == []
    assert archive.tables().keys() == {("test", "one")}


@pytest.mark.parametrize(
    ("key", "tables", "note"),
    [
        (row_key(102, number(1)), {("test", "one")}, "not fully in this backup: test.two"),
        (meta_key(b"DB:2", b"Table:102"), set(), "will treat this backup as TxnKV data"),
    ],
    ids=["row", "schema"],
)
def test_tables_with_skipped_corrupt_keys_are_omitted_from_backupmeta(
    tmp_path: Path, key: bytes, tables: set[tuple[str, str]], note: str
) -> None:
    end_ts, _ = small(tmp_path / "store")
    with TikvStore(tmp_path / "store") as store:
        store.write_record(key, end_ts - 1, b"no record")
    asked = request(tmp_path / "store", tmp_path / "repo", name="n-partial", end_ts=end_ts)
    source = structs.replace(asked.source, salvages=True)
    report = take_backup(structs.replace(asked, source=source), Quiet())
    assert [each.keys.start_key for each in report.lost] == [key]
    assert note in unmarked(report.notes[0])
    assert TablesArchive.in_folder(tmp_path / "repo" / "n-partial").tables().keys() == tables


def test_unreadable_schemas_give_a_backup_without_table_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_ts, tidb = small(tmp_path / "store")
    with TikvStore(tmp_path / "store") as store:
        tidb.store = store
        tidb.put(meta_key(b"DB:2", b"Table:999"), b"{not JSON")
        end_ts = tidb.mark()
    monkeypatch.setattr(schemas.describe_tables, "__kwdefaults__", {"limit": 50})
    report = backup(tmp_path / "store", tmp_path / "repo", name=NAME, end_ts=end_ts)
    assert report.status == "ok"
    assert "Table:999" in report.notes[0]
    assert list((tmp_path / "repo" / NAME).glob("backupmeta.*")) == []
    with pytest.raises(CorruptionError, match="Table:999"):
        backup(tmp_path / "store", tmp_path / "repo", name="b", end_ts=end_ts, schemas=True)
    assert not (tmp_path / "repo" / "b" / "backupmeta").exists()


def test_corrupt_or_missing_backupmeta_side_files_are_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_ts, _ = small(tmp_path / "store")
    monkeypatch.setattr(schemas.describe_tables, "__kwdefaults__", {"limit": 50})
    full(tmp_path / "store", end_ts=end_ts)
    folder = tmp_path / REPOSITORY / NAME
    found = sorted(folder.glob("backupmeta.*"))
    assert {path.name.split(".")[1] for path in found} == {"schema", "datafile"}
    with open_storage(parse_storage(str(tmp_path / REPOSITORY))) as storage:
        backup_dir = BackupDir(storage, NAME)
        assert check_metadata(backup_dir, schemas=True).findings == ()
        for path in found:
            whole = path.read_bytes()
            path.write_bytes(whole[:-1] + b"?")
            assert check_metadata(backup_dir, schemas=True).findings != ()
            path.unlink()
            assert check_metadata(backup_dir, schemas=True).findings != ()
            path.write_bytes(whole)


def test_encrypted_backups_list_their_tables_only_for_the_key(tmp_path: Path) -> None:
    end_ts, _ = small(tmp_path / "store")
    cipher = random_cipher()
    wanted = request(tmp_path / "store", tmp_path / "b", name="b", end_ts=end_ts, cipher=cipher)
    keyed = replace(wanted.storage, meta_cipher=cipher)
    take_backup(replace(wanted, storage=keyed), Quiet())
    folder = tmp_path / "b" / "b"
    assert not any(b'"test"' in path.read_bytes() for path in folder.iterdir())
    with open_storage(keyed) as storage, BackupDir(storage, "b").open_meta() as stored:
        meta = stored.stream().take(stored.size)
    sizes = {path.name: path.stat().st_size for path in folder.iterdir()}
    archive = TablesArchive({"backupmeta": meta}.__getitem__, sizes)
    assert archive.problems() == []
    assert archive.tables().keys() == {("test", "one"), ("test", "two")}
