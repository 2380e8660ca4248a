"""A replay by key range does not depend on the key bounds that a compaction has recorded."""

import pytest

from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay import range_passes
from bkctl.pitr.replay.backup import ReplayRequest, replaying, select_keys
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec, open_storage
from tests.support.br.log_migrations import all_metadata, compact, migrate, write
from tests.support.br.table_backups import row_key
from tests.support.pitr.scenes import END_TS, PLAIN, Scene


@pytest.mark.parametrize("kept", ["start_key", "end_key"])
def test_corrupt_bounds_lose_no_row(tmp_path, monkeypatch, one_process, kept):
    monkeypatch.setattr(range_passes, "RANGE_BYTES", 1)
    scene = Scene(tmp_path)
    for ts, handles in (20, (3, 9)), (60, (5,)):
        scene.log.flush()
        for handle in handles:
            scene.write(PLAIN, handle, ts)
    for name, metadata in all_metadata(log := scene.log.finish(END_TS)).items():
        for part in (e for group in metadata.file_groups for e in group.parts if e.max_ts == 20):
            part.start_key = part.end_key = getattr(part, kept)
        write(log, name, metadata.SerializeToString())
    compact(log, 15, 30)
    migrate(log)
    choice = BackupChoice(StorageSpec("local", str(tmp_path / "repo")), "base")
    with (
        replaying(ReplayRequest(choice, select_keys(None)), open_log(LocalStorage(log))) as done,
        open_storage(done.storage) as storage,
    ):
        chain = BackupChoice(done.storage, done.name).open(storage)
        rows = chain.pairs(row_key(PLAIN, 0), row_key(PLAIN, 10))
        assert [key[-1] for key, _ in rows] == [1, 2, 3, 5, 9]
