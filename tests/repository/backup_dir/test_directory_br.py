"""Every command reads backups in the formats of br and TiKV without conversion."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.proto import backup_pb2
from bkctl.mvcc.format.keys import versioned_key
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.tablecodec import parse_written, table_prefix
from examples.tikv_store import TikvStore
from tests.support.br.archives import BrArchive, schema
from tests.support.console import bkctl
from tests.support.handmade_backups import put

KEY = Cipher("aes128-ctr", bytes(range(16)))
WITH_KEY = ("--crypter.method", KEY.method, "--crypter.key", KEY.key.hex())


def of_txn(folder: Path, cipher: Cipher | None = None) -> BrArchive:
    archive = BrArchive(folder, cipher, is_txn_kv=True)
    archive.add("write", [put(b"a", 10, b"1"), put(b"b", 20, b"2")], (b"a", b"m"))
    archive.add("write", [put(b"x", 30, b"3")], (b"m", b"z"))
    return archive


def test_an_iv_alone_does_not_make_a_file_encrypted(tmp_path: Path) -> None:
    archive = of_txn(tmp_path / "b").publish()
    assert "encrypted" not in bkctl("show", "b", "--storage", archive).stdout
    verified = bkctl("verify", "--level", "deep", "--storage", archive)
    assert verified.code == 0, verified.stdout
    assert bkctl("get", "62", "--storage", archive, "--json").document["value"] == b"2".hex()
    assert bkctl("scan", "--storage", archive, "--json").stdout.count('"value"') == 3
    restored = bkctl("restore", "--storage", archive, "--to", tmp_path / "restored")
    assert restored.code == 0, restored.stderr
    copied = bkctl("copy", archive, tmp_path / "copies")
    assert copied.code == 0, copied.stderr
    assert bkctl("verify", "--level", "deep", "--storage", tmp_path / "copies").code == 0


def test_a_cluster_backup_has_no_store_id(tmp_path: Path) -> None:
    archive = of_txn(tmp_path / "b").publish()
    [listed] = bkctl("list", "--storage", archive, "--json").document["backups"]
    assert listed["store_id"] is None
    assert "region" in bkctl("show", "b", "--storage", archive).stdout


def test_a_backup_whose_start_equals_its_end_is_full(tmp_path: Path) -> None:
    archive = of_txn(tmp_path / "b")
    archive.meta.start_version = archive.meta.end_version
    for file in archive.meta.files:
        file.start_version = file.end_version
    archive.publish()
    [listed] = bkctl("list", "--storage", archive.folder, "--json").document["backups"]
    assert (listed["kind"], listed["start_ts"]) == ("full", 0)
    assert bkctl("verify", "--level", "deep", "--storage", archive.folder).code == 0
    assert bkctl("get", "62", "--storage", archive.folder).code == 0


def test_an_encrypted_backupmeta_is_recognized(tmp_path: Path) -> None:
    archive = of_txn(tmp_path / "b", KEY).publish()
    plain = (archive / "backupmeta").read_bytes()
    for number in range(20):
        iv = bytes([number]) * 16
        (archive / "backupmeta").write_bytes(iv + KEY.at(iv, 0).update(plain))
        [listed] = bkctl("list", "--storage", archive, "--json").document["backups"]
        assert listed["state"] == "encrypted"
        assert "--crypter.key-file" in listed["remark"]
        [listed] = bkctl("list", "--storage", archive, "--json", *WITH_KEY).document["backups"]
        assert listed["state"] == "complete"


def test_encrypted_files_require_their_key(tmp_path: Path) -> None:
    archive = of_txn(tmp_path / "b", KEY).publish()
    assert "encrypted" in bkctl("show", "b", "--storage", archive).stdout
    refused = bkctl("verify", "--level", "deep", "--storage", archive)
    assert refused.code == 2
    assert "is encrypted; specify its key" in refused.stderr
    assert bkctl("verify", "--level", "deep", "--storage", archive, *WITH_KEY).code == 0
    found = bkctl("get", "62", "--storage", archive, "--json", *WITH_KEY)
    assert found.document["value"] == b"2".hex()


@pytest.mark.parametrize("lost", [1, 2])
def test_corruption_is_not_mistaken_for_encryption(lost: int, tmp_path: Path) -> None:
    archive = of_txn(tmp_path / "b").publish()
    for path in sorted((archive / "1").iterdir())[:lost]:
        path.write_bytes(path.read_bytes()[:-8] + bytes(8))
    verified = bkctl("verify", "--level", "deep", "--storage", archive)
    assert verified.code == 5
    assert "encrypted" not in verified.stderr + verified.stdout


def of_raw_v2(folder: Path) -> BrArchive:
    """Build a RawKV API V2 backup by br, with no backup timestamp; its second pair has a TTL."""
    archive = BrArchive(folder, is_raw_kv=True, api_version=API_V2)
    archive.meta.end_version = 0
    archive.meta.raw_ranges.add(start_key=b"r\0\0\0", end_key=b"r\0\0\1", cf="default")
    expiry = (2_000_000_000).to_bytes(8, "big")
    pairs = [
        (versioned_key(b"r\0\0\0a", 1), b"1\0"),
        (versioned_key(b"r\0\0\0b", 471323422602821634), b"2" + expiry + b"\1"),
    ]
    archive.add("default", pairs, (b"r\0\0\0", b"r\0\0\1"))
    return archive


def test_api_v2_rawkv_backups_need_no_end_timestamp(tmp_path: Path) -> None:
    archive = of_raw_v2(tmp_path / "b").publish()
    verified = bkctl("verify", "--level", "deep", "--storage", archive)
    assert verified.code == 0, verified.stdout
    found = bkctl("scan", "--storage", archive, "--json").document["pairs"]
    assert [(pair["key"], pair["value"]) for pair in found] == [
        (b"r\0\0\0a".hex().upper(), b"1".hex()),
        (b"r\0\0\0b".hex().upper(), b"2".hex()),
    ]
    restored = bkctl("restore", "--storage", archive, "--to", tmp_path / "restored")
    assert restored.code == 0, restored.stderr


def test_a_backup_without_an_end_ts_cannot_be_compared_with_a_store(tmp_path: Path) -> None:
    archive = of_raw_v2(tmp_path / "b").publish()
    with TikvStore(tmp_path / "store", api_version=API_V2) as store:
        pass
    options = ("--against", store.path, "--region-map", "store")
    refused = bkctl("verify", "--storage", archive, *options)
    assert refused.code == 2
    assert "it has no backup timestamp" in refused.stderr


def of_tables(folder: Path, *, indexed: bool, database: str = "shop") -> BrArchive:
    """Build a br backup of table 104, `orders`, with one row and a separate statistics file.

    With `indexed`, the file list and the schemas are stored outside backupmeta.
    """
    archive = BrArchive(folder, new_collations_enabled="True")
    row = parse_written("t104_r7")
    assert row is not None
    keys = table_prefix(104) + b"_r" + bytes(8), table_prefix(104) + b"_r" + b"\xff" * 8 + b"\0"
    file = archive.file("write", [put(row, 10, b"seven")], keys)
    table = schema(database, "orders", 104)
    table.stats_index.append(archive.put_statistics(104, b"statistics" * 1000))
    table.stats = b'{"a": 1}'
    if indexed:
        archive.put("file_index", "datafile", backup_pb2.MetaFile(data_files=[file]))
        archive.put("schema_index", "schema", backup_pb2.MetaFile(schemas=[table]))
        archive.put("ddl_indexes", "ddl", backup_pb2.MetaFile(ddls=[b'{"id": 1}']))
    else:
        archive.meta.files.append(file)
        archive.meta.schemas.append(table)
    return archive


@pytest.fixture(params=[False, True], ids=["inline", "indexed"])
def tables(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return of_tables(tmp_path / "b", indexed=request.param).publish()


def test_incompatibility_with_older_br_versions_is_reported(tmp_path: Path) -> None:
    archive = of_tables(tmp_path / "b", indexed=False)
    assert (
        bkctl("list", "--storage", archive.publish(), "--json").document["backups"][0]["br_since"]
        is None
    )
    archive.meta.schemas.append(schema("bare"))
    archive.publish()
    listed = bkctl("list", "--storage", archive.folder)
    assert "full 6.1+" in listed.stdout
    assert "table of br 6.1 or newer" in bkctl("show", "b", "--storage", archive.folder).stdout


def everything(folder: Path) -> dict[str, bytes]:
    """Return the content of each file except `backup.lock`, by relative path."""
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for path in folder.rglob("*")
        if path.is_file() and path.name != "backup.lock"
    }


def test_all_files_of_a_backup_are_copied(tables: Path, tmp_path: Path) -> None:
    assert bkctl("verify", "--storage", tables).code == 0
    copied = bkctl("copy", tables, tmp_path / "copies")
    assert copied.code == 0, copied.stdout + copied.stderr
    assert everything(tmp_path / "copies" / "b") == everything(tables)


def test_every_additional_metadata_file_is_verified(tables: Path, tmp_path: Path) -> None:
    objects = sorted(tables.glob("backupmeta.*"))
    assert len(objects) in (1, 4)
    for path in objects:
        whole = path.read_bytes()
        path.write_bytes(b"x" + whole[1:])
        verified = bkctl("verify", "--storage", tables)
        assert (verified.code, path.name in verified.stdout) == (5, True)
        assert bkctl("copy", tables, tmp_path / path.name).code == 5
        path.unlink()
        verified = bkctl("verify", "--storage", tables)
        assert (verified.code, path.name in verified.stdout) == (5, True)
        path.write_bytes(whole)


def refusal(archive: BrArchive) -> str:
    """Assert that `list`, `verify` and `restore` cannot read a backup; return verify's reason."""
    folder = archive.publish()
    listed = bkctl("list", "--storage", folder, "--json").document["backups"]
    assert [backup["state"] for backup in listed] == ["unreadable"]
    verified = bkctl("verify", "--storage", folder)
    assert verified.code == 2
    assert bkctl("restore", "--storage", folder, "--to", folder / "restored").code == 2
    return verified.stderr


def test_file_mode_backups_are_rejected_with_the_reason(tmp_path: Path) -> None:
    marked = of_txn(tmp_path / "marked")
    marked.meta.mode = backup_pb2.FILE
    inline = BrArchive(tmp_path / "inline")
    inline.meta.ranges.add(start_key=b"a", files=[inline.file("write", [put(b"a", 10)])])
    indexed = BrArchive(tmp_path / "indexed")
    node = backup_pb2.MetaFile(backup_ranges=inline.meta.ranges)
    indexed.put("file_index", "datafile", node)
    for archive in (marked, inline, indexed):
        assert "was taken in br's mode FILE" in refusal(archive)


def test_metadata_of_a_newer_br_is_rejected_with_the_reason(tmp_path: Path) -> None:
    unknown = of_txn(tmp_path / "unknown")
    unknown.meta.MergeFromString(b"\xe2\x01\x01a")
    assert "unknown protobuf field 28" in refusal(unknown)
    node = of_tables(tmp_path / "node", indexed=True)
    node.meta.file_index.MergeFromString(b"\x3a\x01a")
    assert "unknown protobuf field 7" in refusal(node)
    later = of_txn(tmp_path / "later")
    later.meta.backup_schema_version = 3
    assert "schema version 3" in refusal(later)


def test_tables_are_known_by_their_names(tables: Path, tmp_path: Path) -> None:
    assert "shop.orders" in bkctl("show", "latest", "--storage", tables).stdout
    for key in ("shop.orders_r7", "t104_r7"):
        found = bkctl("get", key, "--storage", tables, "--json")
        assert found.document["value"] == b"seven".hex().upper()
    assert bkctl("get", "shop.orders_r8", "--storage", tables).code == 1
    assert "not a key of any known" in bkctl("get", "shop.other_r7", "--storage", tables).stderr
    options = ("--storage", tables, "--to", tmp_path / "restored", "--filter")
    assert "no table fits" in bkctl("restore", *options, "shop.other").stderr
    assert bkctl("restore", *options, "shop.orders").code == 0


def test_system_databases_are_found_by_name(tmp_path: Path) -> None:
    renamed = "__TiDB_BR_Temporary_mysql"
    archive = of_tables(tmp_path / "b", indexed=True, database=renamed).publish()
    found = bkctl("get", "mysql.orders_r7", "--storage", archive, "--json")
    assert found.document["value"] == b"seven".hex().upper()
