"""Test that `export`, `restore --to` and `scan` save the same keys from a damaged backup."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from bkctl.mvcc.format.keys import versioned_key
from tests.restore.rows import rows_of
from tests.support.console import bkctl
from tests.support.handmade_backups import put
from tests.support.repository.damaged_chains import Chain, flip_block, key

pytestmark = pytest.mark.thorough


def exported_keys(folder: Path) -> list[bytes]:
    files = sorted(folder.glob("tikv.pairs.*.csv"))
    found = re.findall(
        rb'^"?(6B6579[0-9A-F]{10})', b"".join(map(Path.read_bytes, files)), re.MULTILINE
    )
    return [bytes.fromhex(each.decode()) for each in found]


def test_all_commands_save_the_same_keys(tmp_path: Path) -> None:
    chain = Chain(tmp_path)
    flip_block(chain.add(dict.fromkeys(range(1200), 100))["write"], 0)
    newer = chain.add({number: 300 if number % 100 == 0 else 200 for number in range(0, 1200, 2)})
    flip_block(newer["write"], 2)
    newer["default"].unlink()
    saved, losses = chain.salvage()
    source = ("b1", "--storage", tmp_path / "repo")
    export, restore = ("--to", tmp_path / "csv", "--jobs", 1), ("--to", tmp_path / "db")
    for command in (
        ("scan",),
        ("restore", *restore),
        ("export", "--to", tmp_path / "failed", "--jobs", 1),
    ):
        failed = bkctl(*command, *source)
        assert failed.code == 5
        assert "--skip-damaged" in failed.stderr

    scanned = bkctl("scan", *source, "--limit", 0, "--skip-damaged", "--json")
    restored = bkctl("restore", *source, *restore, "--skip-damaged", "--json")
    exported = bkctl("export", *source, *export, "--skip-damaged", "--json")
    assert (scanned.code, restored.code, exported.code) == (8, 8, 8)
    assert [bytes.fromhex(each["key"]) for each in scanned.document["pairs"]] == list(saved)
    assert rows_of(tmp_path / "db") == saved
    assert exported_keys(tmp_path / "csv") == list(saved)
    assert scanned.document["lost"] == restored.document["lost"]
    assert len(exported.document["damaged_rows"]) == len(restored.document["lost"]) == len(losses)
    assert bkctl("restore", *source, *restore, "--update").code == 2


def test_export_of_a_store_skips_missing_values(tmp_path: Path) -> None:
    options = Options(raw_mode=True)
    db = Rdict(str(tmp_path / "store"), options)
    write = db.create_column_family("write", options)
    db.create_column_family("lock", options).close()
    db.create_column_family("raft", options).close()
    for number in range(8):
        data_key, record = put(key(number), 9, None)
        write[data_key] = record
        if number not in (0, 3, 4, 7):
            db[versioned_key(key(number), 5)] = bytes(300)
    write.close()
    db.close()
    outcome = bkctl(
        "export", "--db", tmp_path / "store", "--to", tmp_path / "csv", "--skip-damaged", "--json"
    )
    assert outcome.code == 8, outcome.stderr
    assert exported_keys(tmp_path / "csv") == [key(1), key(2), key(5), key(6)]
    assert len(outcome.document["damaged_rows"]) == 4
