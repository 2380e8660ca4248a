"""Tests that restoring a malformed backup fails, names the file, and leaves nothing behind."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.directory.run import restore
from bkctl.restore.plan import RestoreRequest
from bkctl.sst.check.validation import validate_sst
from bkctl.storage.url import parse_storage
from bkctl.store.build.create_process import NamedFile, StoreBuilder
from tests.restore.fuzz import make_backup
from tests.sst.mutations import sound_files, without_properties
from tests.support.console import process
from tests.support.oracles import ROOT
from tests.support.soak import rounds

HOSTILE = without_properties()
ROUNDS = rounds(40, 2000)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """Return a backup with correct hashes of a valid file and of a file that crashes RocksDB."""
    path = tmp_path / "repo"
    make_backup(path, {"default": sound_files(tmp_path)[0], "write": HOSTILE})
    return path


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), ("--skip-file-check",)])
def test_a_file_on_which_rocksdb_crashes_is_named(
    repository: Path, tmp_path: Path, options: tuple[str, ...]
) -> None:
    target = tmp_path / "new" / "db"
    ended = process("restore", "--storage", repository, "--to", target, *options)
    assert ended.returncode == 5, ended.stderr
    assert "b/write.sst: " in ended.stdout
    assert "rocksdb.properties" in ended.stdout
    (line,) = ended.stderr.splitlines()
    assert line.startswith("bkctl: the backup is corrupt. To get the readable data, run: bkctl ")
    assert "--skip-damaged" in line.split()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["repo"]


def test_an_unexpected_crash_names_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hostile = tmp_path / "hostile.sst"
    hostile.write_bytes(HOSTILE)
    with StoreBuilder() as builder:
        builder.make(tmp_path / "db", ["write"])
        with pytest.raises(Exception, match=r"^b/write.sst: RocksDB crashed .* SIGSEGV"):
            builder.ingest("write", [NamedFile("b/write.sst", hostile)])


def test_a_file_that_rocksdb_rejects_is_named(tmp_path: Path) -> None:
    files = [tmp_path / f"{number}.sst" for number in range(3)]
    for file, content in zip(files, [*sound_files(tmp_path)[:2], b"no SST file"], strict=True):
        file.write_bytes(content)
    named = [NamedFile(f"b/{file.name}", file) for file in (files[0], files[2])]
    with StoreBuilder() as builder:
        builder.make(tmp_path / "db", ["write"])
        refused = builder.ingest("write", named)
    assert refused is not None
    assert refused.shown_name == "b/2.sst"


def test_every_block_of_a_file_is_validated(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = bytearray(sound_files(tmp_path)[-2])
    validate_sst(_Bytes(bytes(data)), "f")
    # In the middle, where RocksDB does not look to take a file in.
    data[len(data) // 2] ^= 0xFF
    make_backup(tmp_path / "other", {"write": bytes(data)})
    result = restore(
        RestoreRequest(BackupChoice(parse_storage(str(tmp_path / "other"))), tmp_path / "db")
    )
    assert [finding.file for finding in result.findings] == ["b/write.sst"]
    assert "checksum" in result.findings[0].what


class _Bytes:
    def __init__(self, data: bytes) -> None:
        self.data, self.size = data, len(data)

    def read_at(self, offset: int, length: int) -> bytes:
        return self.data[offset : offset + length]


@pytest.mark.thorough
def test_mutated_files_end_in_the_right_store_or_in_an_error_that_names_them() -> None:
    ended = subprocess.run(
        [sys.executable, "-m", "tests.restore.fuzz", "0", str(ROUNDS)],
        cwd=ROOT,
        env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
    )
    assert ended.returncode == 0, ended.stderr
    counts = json.loads(ended.stdout)
    assert sum(counts.values()) == ROUNDS
    assert counts["refused"] > ROUNDS // 2
    assert counts["restored"] > ROUNDS // 6
