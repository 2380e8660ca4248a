"""Tests reading a Raft log in RocksDB that has a WAL: plain or encrypted, stopped or running."""

from __future__ import annotations

import multiprocessing
import shutil
from pathlib import Path

import pytest
from rocksdict import Options, Rdict, WriteBatch

from bkctl.raft.raft_log.locate import RocksPlace
from bkctl.raft.raft_log.log import PinnedRaftLog
from bkctl.raft.raft_log.pin import pin_raft_log
from bkctl.store.encryption.dictionary import AtRest
from bkctl.store.snapshot import snapshot
from tests.raft.raft_log.logs import data, indexes, state
from tests.raft.raft_log.writer import entry
from tests.store.at_rest import EncryptedStore
from tests.support.raft.rocksdb_logs import check, entry_key, records, state_key

Writes = dict[bytes, bytes | None]

pytestmark = pytest.mark.parametrize("layout", ["plain", "encrypted", "encrypted elsewhere"])


@pytest.fixture(autouse=True)
def as_subprocess(monkeypatch: pytest.MonkeyPatch) -> None:
    """Forbid child processes, as in the subprocess that reads the Raft log."""
    monkeypatch.setattr(multiprocessing.current_process(), "daemon", True)


def pinned_log(root: Path, layout: str, *batches: Writes) -> PinnedRaftLog:
    """Pin a log with half of `records` in an SST file, and the rest and `batches` in the WAL."""
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    db = Rdict(str(root / "open"), options)
    content = [*records().items()]
    for number, writes in enumerate([dict(content[::2]), dict(content[1::2]), *batches]):
        batch = WriteBatch(raw_mode=True)
        for key, value in writes.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        db.write(batch)
        if number == 0:
            db.flush()
    data_dir, work = root / "store", root / "work"
    (data_dir / "db").mkdir(parents=True)
    work.mkdir()
    relative = "../disk/raft" if layout.endswith("elsewhere") else "raft"
    path = Path(shutil.copytree(root / "open", data_dir / relative)).resolve()
    db.close()
    at_rest = None
    if layout != "plain":
        store = EncryptedStore(data_dir)
        for file in path.iterdir():
            if file.name != "CURRENT":
                store.encrypt(f"{relative}/{file.name}")
        store.write_file_dict()
        at_rest = AtRest(data_dir, data_dir / "db", store.key_file, lambda message: None)
    return pin_raft_log(RocksPlace(path, None), work, is_live=False, at_rest=at_rest)


def deletions(region_id: int, low: int, high: int) -> Writes:
    return dict.fromkeys(entry_key(region_id, index) for index in range(low, high))


def test_wal_is_replayed_without_a_child_process(tmp_path: Path, layout: str) -> None:
    with pinned_log(tmp_path, layout) as pinned:
        check(pinned.read({}), 10)
        if layout != "plain":
            files = [file for file in (tmp_path / "work").rglob("*") if file.is_file()]
            assert not any(data(3, 20)[:10] in file.read_bytes() for file in files)
    assert not [*(tmp_path / "work").iterdir()]


@pytest.mark.parametrize("is_live", [False, True])
def test_only_needed_entries_that_a_running_store_compacted_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str, is_live: bool
) -> None:
    monkeypatch.setattr(snapshot, "is_open", lambda path: is_live)
    last = (1 << 64) - 1
    compacted = deletions(3, 10, 30) | {entry_key(3, 50): entry(50, 5), state_key(3): state(50)}
    replaced: Writes = {entry_key(700, 40): entry(40, 6), **deletions(700, 41, 50)}
    cleared = deletions(last, 10, 50) | {state_key(last): None}
    with pinned_log(tmp_path, layout, compacted | replaced | cleared) as pinned:
        log = pinned.read({3: 20, 700: 20, last: 20})
        first = 20 if is_live else 30
        assert log.first_index(3) == first
        assert indexes(log, 3, first, 50) == [*range(first, 50)]
        assert log.last_index(700) == 40
        assert log.region_ids() == [3, 9, 700]


def test_compacted_entries_are_kept_in_a_large_wal_that_also_appended_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    monkeypatch.setattr(snapshot, "is_open", lambda path: True)
    large: Writes = {entry_key(3, 50): entry(50, 5, bytes(1 << 20)), state_key(3): state(50)}
    with pinned_log(tmp_path, layout, large, deletions(3, 10, 30)) as pinned:
        assert indexes(pinned.read({3: 20}), 3, 20, 50) == [*range(20, 50)]
