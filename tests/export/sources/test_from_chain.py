"""Tests which backups an export reads, and how it reports missing or corrupt data."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from examples.tikv_store import TikvStore
from tests.export.exported import export, tables_in
from tests.export.shop import Shop
from tests.maintain.merge.chains import merged
from tests.support.oracles import require_shared
from tests.support.take_backup import backup
from tests.tidb.made import number, row_key

PAIRS = ("tikv", "pairs")


@pytest.fixture
def repository(chain: Path, tmp_path: Path) -> Path:
    """Return a copy of the backup chain that the test may modify."""
    return shutil.copytree(chain, tmp_path / "repository")


def test_a_merged_backup_exports_the_same_rows_as_its_chain(
    shop: Shop, repository: Path, tmp_path: Path
) -> None:
    assert merged(repository, name="merged").report is not None
    export(tmp_path / "out", "merged", "--storage", repository)
    found = tables_in(tmp_path / "out")
    assert len(found.pop(PAIRS)) == 7
    assert found == shop.tables(shop.second)


def test_a_backup_is_selected_by_store_id_or_name(
    shop: Shop, repository: Path, tmp_path: Path
) -> None:
    with TikvStore(tmp_path / "other", store_id=2) as store:
        store.must_prewrite_put(b"of-2", b"v", b"of-2", shop.second + 5)
        store.must_commit(b"of-2", shop.second + 5, shop.second + 6)
    backup(tmp_path / "other", repository, name="other", end_ts=shop.second + 10)
    at = "--storage", repository, "--allow-gaps"
    assert "several stores" in export(tmp_path / "out", *at, code=2).stderr
    for place, chosen in (("by-id", ("--store-id", 2)), ("by-name", ("other",))):
        export(tmp_path / place, *chosen, *at)
        assert [row[0] for row in tables_in(tmp_path / place)[PAIRS]] == [b"6F662D32"]


def test_an_encrypted_backup_needs_its_key(shop: Shop, tmp_path: Path) -> None:
    key = "0123456789abcdef" * 4
    cipher = Cipher("aes256-ctr", bytes.fromhex(key))
    repository = tmp_path / "repository"
    backup(shop.path, repository, name="secret", end_ts=shop.second, cipher=cipher)
    at = "--storage", repository, "--filter", "shop.came"
    assert "is encrypted; specify its key" in export(tmp_path / "out", *at, code=2).stderr
    given = "--crypter.method", "aes256-ctr", "--crypter.key"
    wrong = export(tmp_path / "out", *at, *given, "f" + key[1:], code=2)
    assert "the key or the method is wrong" in wrong.stderr
    export(tmp_path / "out", *at, *given, key)
    assert tables_in(tmp_path / "out") == {("shop", "came"): [(b"5", b"new")]}


def test_rows_missing_from_a_backup_are_reported_per_table(shop: Shop, tmp_path: Path) -> None:
    orders = shop.tidb.now.tables["shop", "orders"]["id"]
    end_key = row_key(orders, number(100))
    backup(shop.path, tmp_path / "r", name="part", end_ts=shop.second, end_key=end_key)
    at = "--storage", tmp_path / "r"
    refused = export(tmp_path / "out", *at, code=2)
    assert "table shop.orders: keys [" in refused.stderr
    assert "(and 4 more)\nbkctl: To get the readable data, run: bkctl export" in refused.stderr
    done = export(tmp_path / "out", *at, "--allow-gaps", code=8)
    assert "warning: table shop.came: none of its rows are in backup part\n" in done.stderr
    rows = [row for row in shop.tables(shop.second)["shop", "orders"] if int(row[0] or 0) < 100]
    found = tables_in(tmp_path / "out")
    assert found["shop", "orders"] == rows
    assert ("shop", "came") not in found


def test_a_corrupt_or_missing_backup_file_is_reported(repository: Path, tmp_path: Path) -> None:
    largest = max((repository / "full").glob("*.sst"), key=lambda path: path.stat().st_size)
    data = bytearray(largest.read_bytes())
    data[len(data) // 3] ^= 1
    largest.write_bytes(data)
    outcome = export(tmp_path / "out", "--storage", repository, code=5)
    assert largest.name in outcome.stderr
    assert not (tmp_path / "out" / "metadata").exists()
    largest.unlink()
    assert largest.name in export(tmp_path / "gone", "--storage", repository, code=5).stderr


@pytest.mark.parametrize(
    ("archive", "rows", "told"),
    [
        ("br-tikv9/full", 50_045, "shop.orders: 50,000 rows"),
        ("br-tikv9/raw", 3184, "tikv.pairs: 3,184 rows"),
    ],
)
@pytest.mark.thorough
def test_backups_taken_by_br_can_be_exported(
    tmp_path: Path, archive: str, rows: int, told: str
) -> None:
    done = export(tmp_path / "out", "--storage", require_shared() / archive, "--format", "parquet")
    assert told in done.stdout
    assert sum(map(len, tables_in(tmp_path / "out").values())) == rows
