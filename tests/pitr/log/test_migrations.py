"""Test log backups that were compacted, edited or restored into."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest

from bkctl.codec.proto.log_backup_pb2 import Migration
from bkctl.errors import DamagedBackupError, StorageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log import backup as log_backup
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.damage import LogSalvage
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.log_migrations import all_metadata, append, compact, migrate, restore, write
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import br_backup, row_key
from tests.support.console import bkctl
from tests.support.pitr.daily_logs import NAMES, daily_log
from tests.support.pitr.findings import codes
from tests.support.pitr.small_logs import read

START, END = 100, 200
TABLE_5, TABLE_6 = ((row_key(each, 0), row_key(each + 1, 0)) for each in (5, 6))


def busy_log(folder: Path, seed: int = 0) -> list[tuple]:
    """Write a flush for each ten timestamps, with TiKV's names, and return the commits."""
    log, draw, commits = LogWriter(folder, START), random.Random(seed), []
    for ts in range(START + 2, END, 2):
        key = row_key(5 + ts // 2 % 2, draw.randrange(4))
        value = draw.choice([None, b"short%d" % ts, b"%d" % ts * 100])
        if value is None:
            log.roll_back(row_key(5, 9), ts - 1)
            log.delete(key, ts - 1, ts)
        else:
            log.put(key, value, ts - 1, ts)
        commits.append((key, ts, ts - 1, "P" if value else "D", value))
        if ts % 10 == 0:
            log.flush()
    log.finish(END)
    for name, metadata in all_metadata(folder).items():
        parts = metadata.file_groups[0].parts
        first, last = min(each.min_ts for each in parts), max(each.max_ts for each in parts)
        new = f"{last:016X}-{first:016X}-{first:016X}-{last:016X}.meta"
        (folder / name).rename(folder / "v1/backupmeta" / new)
    return sorted(commits)


def between(commits: list[tuple], after: int, through: int, keys=(b"", b"u")) -> list[tuple]:
    return [each for each in commits if after < each[1] <= through and keys[0] <= each[0] < keys[1]]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(8))
def test_random_compactions_change_no_commit(tmp_path, seed):
    commits, draw = busy_log(tmp_path, seed), random.Random(seed)
    for step in range(3):
        times = sorted(draw.sample(range(START, END), 2))
        compact(tmp_path, *times, least_parts=draw.randint(1, 3), batches=draw.random() < 0.5)
        if draw.random() < 0.7:
            migrate(tmp_path, draw.choice([None, 0, 1]) if step == 2 else None)
        assert read(tmp_path) == commits
        window, keys = sorted(draw.sample(range(START, END), 2)), draw.choice([TABLE_5, TABLE_6])
        assert read(tmp_path, *window, *keys) == between(commits, *window, keys)
    assert bkctl("verify", "--log", tmp_path, "--level", "deep").code == 0


@pytest.mark.thorough
@pytest.mark.parametrize("batches", [False, True])
def test_each_lost_or_cut_file_is_refused_or_harmless(tmp_path, batches):
    commits = busy_log(tmp_path)
    compact(tmp_path, 131, 160, batches=batches)
    migrate(tmp_path)
    for path in sorted(tmp_path.glob("v1/compactions/*/*/*")):
        data = path.read_bytes()
        for damaged in (None, b"", data[:-3]):
            path.unlink() if damaged is None else path.write_bytes(damaged)
            with pytest.raises(DamagedBackupError):
                read(tmp_path)
            assert read(tmp_path, START, 130) == between(commits, START, 130)
            assert read(tmp_path, 160, END) == between(commits, 160, END)
        path.unlink()
        assert bkctl("verify", "--log", tmp_path).code == 5
        path.write_bytes(data)


def test_a_lost_base_is_told_from_a_running_compaction(tmp_path):
    daily_log(tmp_path, NAMES["8.5.3"])
    commits = read(tmp_path)
    compact(tmp_path, 0, commits[3][1])
    pending = next(tmp_path.rglob("*.mgrt"))
    pending.rename(tmp_path / "aside")
    assert read(tmp_path) == commits
    (tmp_path / "aside").rename(pending)
    migrate(tmp_path)
    (tmp_path / "v1/migrations/BASE").unlink()
    with pytest.raises(DamagedBackupError, match="BASE is missing"):
        read(tmp_path)
    assert read(tmp_path, commits[3][1], commits[-1][1]) == commits[4:]
    assert codes(tmp_path) == [5, 5, 5]


def test_a_lost_sst_file_concerns_only_its_table(tmp_path):
    commits = busy_log(tmp_path)
    compact(tmp_path, START, END)
    migrate(tmp_path)
    assert not list(tmp_path.rglob("*.log"))
    file = tmp_path / next(tmp_path.glob("v1/compactions/*")) / "outputs/0.sst"
    file.write_bytes(b"\xff" + file.read_bytes()[1:])
    assert codes(tmp_path) == [0, 5, 5]
    with pytest.raises(DamagedBackupError, match=r"0\.sst is corrupt"):
        read(tmp_path)
    assert read(tmp_path, START, END, *TABLE_5) == between(commits, START, END, TABLE_5)


def test_an_incomplete_compaction_matters_once_its_sources_are_gone(tmp_path):
    commits = busy_log(tmp_path)
    compact(tmp_path, 131, 160)
    shutil.rmtree(tmp_path / "v1/compactions")
    assert read(tmp_path) == commits
    verified = bkctl("verify", "--log", tmp_path)
    assert (verified.code, "does not have the .cmeta" in verified.stdout + verified.stderr) == (
        0,
        True,
    )
    migrate(tmp_path)
    with pytest.raises(DamagedBackupError, match=r"usable 100 \(.*\) to 130 .* and 160 .* to 200 "):
        read(tmp_path)
    assert read(tmp_path, START, END, b"m", b"n") == []
    assert bkctl("verify", "--log", tmp_path, "--json").document["end_ts"] == 130
    salvage = LogSalvage()
    found = open_log(LocalStorage(tmp_path)).salvaging(salvage).versions(START, END)
    assert len(list(found)) == len(commits) - len(between(commits, 130, 160))
    assert [(each.keys.start_key, each.keys.end_key) for each in salvage.losses] == [(b"t", b"u")]


def test_sst_files_replace_sources_that_someone_else_deleted(tmp_path):
    commits = busy_log(tmp_path)
    compact(tmp_path, START, END)
    min(tmp_path.rglob("*.log")).unlink()
    max(tmp_path.rglob("*.meta")).unlink()
    assert read(tmp_path) == commits
    assert codes(tmp_path) == [0, 0, 0]


def test_an_edit_without_a_compaction_loses_only_its_own_times(tmp_path):
    commits = busy_log(tmp_path)
    name, metadata = list(all_metadata(tmp_path).items())[3]
    migration = Migration(destruct_prefix=["v1/compactions/old"])
    data = metadata.file_groups[0].path
    migration.edit_meta.add(path=name, delete_physical_files=[data], destruct_self=True)
    append(tmp_path, migration)
    assert read(tmp_path) == commits
    for lost in (data, name):
        (tmp_path / lost).unlink()
        with pytest.raises(DamagedBackupError):
            read(tmp_path)
        assert read(tmp_path, 140, END) == between(commits, 140, END)
        assert bkctl("verify", "--log", tmp_path, "--json").document["end_ts"] == 130
    write(tmp_path, "v1_stream_trancate_safepoint.txt", b"140")
    assert codes(tmp_path) == [0, 0, 0]


def test_a_merge_of_migrations_during_a_read_is_noticed(tmp_path):
    busy_log(tmp_path)
    compact(tmp_path, 131, 160, least_parts=3)
    log = open_log(LocalStorage(tmp_path))
    migrate(tmp_path)
    with pytest.raises(StorageError, match="repeat the command"):
        list(log.versions(START, END))


def test_a_copy_follows_a_base_of_the_same_size(tmp_path):
    log, copy = tmp_path / "from/log", tmp_path / "to/log"
    commits = busy_log(log)
    compact(log, 131, 160)
    migrate(log)
    for truncated_to in (110, 120):
        base = Migration.FromString((log / "v1/migrations/BASE").read_bytes())
        base.truncated_to = truncated_to
        write(log, "v1/migrations/BASE", base.SerializeToString())
        assert bkctl("copy", log.parent, copy.parent, "log").code == 0
        assert read(copy) == between(commits, truncated_to, END)
        [listed] = bkctl("list", "--storage", copy.parent, "--json").document["backups"]
        assert listed["start_ts"] == truncated_to


def test_restores_are_found_also_after_br_has_forgotten_them(tmp_path):
    commits = busy_log(tmp_path)
    restore(tmp_path, 120, 0, [7])
    restore(tmp_path, 130, 140, [8])
    failed = restore(tmp_path, 150, 0, [9], uuid=2)
    for _ in range(2):
        found = open_log(LocalStorage(tmp_path)).restores
        assert [(each.times.first, each.times.last, each.table_ids) for each in found] == [
            (120, 140, {7, 8}),
            (150, MAX_TS, {9}),
        ]
        assert read(tmp_path) == commits
        migrate(tmp_path)
    verified = bkctl("verify", "--log", tmp_path)
    assert (verified.code, "IDs 7 to 8" in verified.stdout + verified.stderr) == (0, True)
    failed.write_bytes(failed.read_bytes()[:-18])
    with pytest.raises(DamagedBackupError, match=r"extbackupmeta is corrupt.* usable 100 .* 149 "):
        read(tmp_path)
    assert read(tmp_path, START, 149) == between(commits, START, 149)
    assert codes(tmp_path) == [5, 5, 5]


def test_a_restore_concerns_only_its_tables_and_times(tmp_path):
    tables, log = {"shop.loaded": 7, "shop.other": 5}, tmp_path / "log"
    writer = LogWriter(log, START)
    writer.delete(TablePart(5, 1).prefix + b"x", 111, 112)  # This proves that there is no filter.
    writer.finish(END)
    restore(log, 130, 140, [7])
    br_backup(tmp_path / "repo/before", tables, 110)

    def get(table_id: int, handle: int, at: int):
        source = ("--storage", tmp_path / "repo", "--log", log, "--at", at)
        return bkctl("get", row_key(table_id, handle).hex(), *source)

    assert [get(7, 110, 129).code, get(5, 110, 150).code] == [0, 0]
    for at in (135, 150):
        refused = get(7, 110, at)
        assert (refused.code, "br restore loaded" in refused.stderr) == (8, True)
    br_backup(tmp_path / "repo/after", tables, 145)
    assert get(7, 145, 150).code == 0


def test_the_empty_directories_of_a_truncated_restore_are_no_damage(tmp_path):
    commits = busy_log(tmp_path)
    (files := tmp_path / f"v1/ext_backups/backup-{120:016X}/sst_files").mkdir(parents=True)
    assert (read(tmp_path), codes(tmp_path)) == (commits, [0, 0, 0])
    (files / "1.sst").write_bytes(b"rows")
    with pytest.raises(DamagedBackupError, match="extbackupmeta is missing"):
        read(tmp_path)


def test_base_is_read_even_if_the_listing_lacks_it(tmp_path, monkeypatch):
    commits = busy_log(tmp_path)
    compact(tmp_path, START, END)
    migrate(tmp_path)
    monkeypatch.setattr("bkctl.pitr.log.migrations.list_log_files", lambda *args: {})
    assert read(tmp_path) == commits


def test_a_log_that_vanishes_after_it_was_opened_is_not_empty(tmp_path, monkeypatch):
    busy_log(tmp_path / "log")
    list_metadata = log_backup.list_metadata

    def unmounted(*args):
        (tmp_path / "log").rename(tmp_path / "away")
        (tmp_path / "log").mkdir()
        return list_metadata(*args)

    monkeypatch.setattr(log_backup, "list_metadata", unmounted)
    with pytest.raises(StorageError):
        read(tmp_path / "log")
