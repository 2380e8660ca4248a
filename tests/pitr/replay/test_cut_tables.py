"""A replay of a part of a table does not silently trust the key bounds in the log's metadata."""

import pytest

from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay import cut_tables
from bkctl.pitr.replay.backup import ReplayRequest, replaying, select_keys
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.tablecodec import table_prefix
from bkctl.verdict.notice import is_routine
from tests.support.br.log_migrations import all_metadata, write
from tests.support.br.table_backups import row_key
from tests.support.pitr.scenes import END_TS, PLAIN, Scene

SOME_ROWS = row_key(PLAIN, 6), row_key(PLAIN, 8)


def write_log(folder, kept=None):
    """Insert rows 5, 7 and 9 in one part, whose bounds are both `kept`, and row 20 in another."""
    scene = Scene(folder)
    for ts, handles in (20, (5, 7, 9)), (60, (20,)):
        scene.log.flush()
        for handle in handles:
            scene.write(PLAIN, handle, ts)
    for name, metadata in all_metadata(log := scene.log.finish(END_TS)).items():
        for part in (e for group in metadata.file_groups for e in group.parts if e.max_ts == 20):
            if kept:
                part.start_key = part.end_key = getattr(part, kept)
        write(log, name, metadata.SerializeToString())
    return log


def replay(folder, window):
    """Return the IDs of the rows within `window`, and the warnings."""
    choice = BackupChoice(StorageSpec("local", str(folder / "repo")), "base")
    request = ReplayRequest(choice, select_keys(None, lambda _: window))
    with (
        replaying(request, open_log(LocalStorage(folder / "log"))) as done,
        open_storage(done.storage) as storage,
    ):
        rows = BackupChoice(done.storage, done.name).open(storage).pairs(*window)
        return [key[-1] for key, _ in rows], done.warnings


@pytest.mark.parametrize("kept", ["start_key", "end_key"])
def test_corrupt_bounds_lose_no_row_of_a_quiet_table(tmp_path, kept):
    write_log(tmp_path, kept)
    assert replay(tmp_path, SOME_ROWS) == ([7], ())


def test_only_a_part_of_a_busy_table_needs_the_assumption(tmp_path, monkeypatch):
    monkeypatch.setattr(cut_tables, "MOST_CHECKED_PARTS", 1)
    write_log(tmp_path)
    rows, (warning,) = replay(tmp_path, SOME_ROWS)
    assert rows == [7]
    assert is_routine(warning)
    assert "metadata were not checked" in str(warning)
    assert replay(tmp_path, (table_prefix(PLAIN), table_prefix(PLAIN + 1)))[1] == ()


def test_damage_beside_the_keys_does_not_stop_the_replay(tmp_path):
    log = write_log(tmp_path)
    groups = (group for each in all_metadata(log).values() for group in each.file_groups)
    (path,) = (log / each.path for each in groups if any(e.max_ts == 60 for e in each.parts))
    path.write_bytes(bytes(path.stat().st_size))
    rows, (warning,) = replay(tmp_path, SOME_ROWS)
    assert rows == [7]
    assert "the rest of the table cannot be read" in warning
