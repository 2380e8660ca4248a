"""An unknown entry of a log backup is named in a warning, and other people's files do no harm."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.pitr.log.backup import open_log
from bkctl.storage.local import LocalStorage
from tests.support.br.log_migrations import point_restore, restore, write
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import br_backup, row_key
from tests.support.console import bkctl

KEY = row_key(5, 110)
OF_UPSTREAM = (
    "LOCK.WRIT",
    "LOCK.READ.00000000000000aa",
    "LOCK.WRIT.INTENT.00aa",
    "APPEND_LOCK.WRIT",
    "compactions/daily/outputs/0.sst",
    "log_restore_tables_blocklists/R01_S00.meta.tmp.0a-0b",
)
OF_OTHERS = (
    ".DS_Store",
    ".nfs000000000001",
    ".snapshot/hourly/file",
    "lost+found/#12",
    "@eaDir/file",
    "#recycle/file",
    "Thumbs.db",
    "README",
    "do-not-delete.txt",
    "files~",
    "backupmeta.bak/1-0.meta",
    "backupmeta/._1-0.meta",
    "global_checkpoint/._1.ts",
    "migrations/._00000001_0000000000000001.mgrt",
    "ext_backups/@eaDir/file",
    "log_restore_tables_blocklists/._R01_S00.meta",
)


@pytest.fixture
def log(tmp_path: Path) -> Path:
    br_backup(tmp_path / "repo/base", {"shop.t": 5}, 110)
    writer = LogWriter(tmp_path / "log", 100)
    writer.put(KEY, b"new", 119, 120)
    restore(writer.folder, 101, 102, [7])
    point_restore(writer.folder, 101, 103, [7])
    return writer.finish(200)


def outcomes(log: Path) -> list:
    source = "--storage", log.parent / "repo", "--log", log
    return [
        bkctl("status", *source),
        bkctl("verify", "--log", log),
        bkctl("verify", *source),
        bkctl("get", KEY.hex(), *source),
        bkctl("scan", *source),
        bkctl("changes", *source, "--start-ts", 150),
    ]


def test_each_command_names_unknown_entries_once(log):
    before = [each.code for each in outcomes(log)]
    write(log, "v1/new_records/1.meta", b"1")
    write(log, "v1/new_record.meta", b"1")
    after = outcomes(log)
    assert [each.code for each in after] == before
    for each in after:
        [line] = [line for line in each.stderr.splitlines() if "does not know" in line]
        assert "warning" in line
        assert "v1/new_record.meta, v1/new_records." in line


def test_known_entries_and_files_of_others_change_nothing(log):
    before = [(each.code, each.stderr.count("warning")) for each in outcomes(log)]
    for name in (*OF_UPSTREAM, *OF_OTHERS):
        write(log, f"v1/{name}", b"some bytes")
    assert [(each.code, each.stderr.count("warning")) for each in outcomes(log)] == before


def test_many_entries_are_counted_without_listing_any_directory_below(log, monkeypatch):
    for number in range(12):
        write(log, f"v1/new_{number:02d}/file", b"1")
    opened = open_log(LocalStorage(log))
    monkeypatch.setattr(LocalStorage, "list", None)
    monkeypatch.setattr(LocalStorage, "list_folders", None)
    [warning] = opened.warnings()
    assert "v1/new_09 and 2 more" in warning
