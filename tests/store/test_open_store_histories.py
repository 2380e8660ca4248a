"""Random store histories: valid stores are read completely, and a lost WAL file is detected."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
from pathlib import Path

import pytest

from bkctl.errors import CorruptionError
from bkctl.store.datadir.layout import locate
from bkctl.store.format.manifest import read_manifest
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.wal_replay import flush_logs_in_process
from tests.store.held import in_view
from tests.store.histories import History, content, live, opened
from tests.store.logged import State
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough

ROUNDS = rounds(3, soak=3000)


def taken(path: Path, *, point_in_time: bool = False) -> State | str:
    """Return all records in a snapshot of the store, or the message of its CorruptionError."""
    try:
        with StoreSnapshot(locate(path), point_in_time=point_in_time) as view:
            if view.has_wal:
                with view.replaying() as folder:
                    flush_logs_in_process(folder, path)
            return in_view(view.db_dir, path)
    except CorruptionError as e:
        return str(e)


def shown(path: Path) -> State | None:
    """Open a copy of a store as TiKV does; return its records, or None if RocksDB refuses."""
    copy = path.with_name("opened")
    shutil.copytree(path, copy)
    with contextlib.suppress(Exception), opened(copy) as db:  # rocksdict raises nothing narrower
        return content(db)
    return None


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_a_store_is_read_completely_after_any_history(tmp_path: Path, seed: int) -> None:
    made = live(tmp_path, random.Random(seed), is_tracked=seed % 3 > 0)
    assert shown(made.path) == made.states[-1]
    assert taken(made.path) == made.states[-1]


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_a_lost_wal_file_is_detected(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    made = live(tmp_path, rng, is_tracked=seed % 3 > 0)
    logs = _needed(made)
    full = [log for log in logs if log.stat().st_size]
    if not full:
        return
    log = rng.choice(full)
    if log is logs[-1] or rng.random() < 0.5:
        os.truncate(log, rng.randrange(log.stat().st_size))
    else:
        log.unlink()
    rocksdb = shown(made.path)
    strict, lenient = (taken(made.path, point_in_time=each) for each in (False, True))
    if log is logs[-1] and rocksdb is not None:
        # Of the newest log, what was not synced may be lost, as far as anything tells.
        assert strict == lenient == rocksdb
    elif isinstance(strict, str):
        assert lenient == rocksdb if "point-in-time" in strict else isinstance(lenient, str)
    else:
        # All that was in the log lies in files, too.
        assert strict == lenient == made.states[-1]


def _needed(made: History) -> list[Path]:
    manifest = made.path / (made.path / "CURRENT").read_text().strip()
    first = read_manifest(manifest.read_bytes(), manifest).min_log_number
    return [log for log in made.logs if int(log.stem) >= first]
