"""Tests that a Raft log in RocksDB is read like one in Raft Engine."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.rocksdb import PinnedRaftRocks
from bkctl.store.datadir.layout import locate
from tests.raft.raft_log.logs import state
from tests.raft.raft_log.writer import entry
from tests.support.raft.rocksdb_logs import check, entry_key, records, state_key, write


def test_log_returns_its_regions_states_and_entries(tmp_path: Path) -> None:
    path = write(tmp_path / "raft", records(), [])
    with PinnedRaftRocks(locate(path), tmp_path) as pinned:
        log = pinned.read({})
        assert (log.path, log.notes) == (path, ())
        check(log, 10)
        with pytest.raises(CorruptionError, match=r"entries 9 to 11 .* holds 10 to 49"):
            log.entries(3, 9, 12)


def test_compacted_entries_are_gone(tmp_path: Path) -> None:
    regions = (3, 700, (1 << 64) - 1)
    gone = [entry_key(region_id, index) for region_id in regions for index in range(10, 15)]
    path = write(tmp_path / "raft", records(), gone)
    with PinnedRaftRocks(locate(path), tmp_path) as pinned:
        check(pinned.read({}), 15)


WRITER = """
import sys
sys.path[:0] = [{root!r}]
from rocksdict import Options, Rdict
from tests.support.raft.rocksdb_logs import records
options = Options(raw_mode=True)
options.create_if_missing(True)
db = Rdict({path!r}, options)
for key, value in records().items():
    db[key] = value
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.mark.thorough
def test_entries_in_the_wal_of_a_killed_store_are_read(tmp_path: Path) -> None:
    path = tmp_path / "raft"
    root = str(Path(__file__).resolve().parents[3])
    code = WRITER.format(root=root, path=str(path))
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.kill()
    with PinnedRaftRocks(locate(path), tmp_path) as pinned:
        check(pinned.read({}), 10)


def test_entries_after_the_last_index_are_ignored(tmp_path: Path) -> None:
    path = write(tmp_path / "raft", records() | {state_key(3): state(30)}, [])
    with PinnedRaftRocks(locate(path), tmp_path) as pinned:
        log = pinned.read({})
        assert log.last_index(3) == 30
        assert log.term_of(3, 31) is None


def test_a_missing_entry_is_reported(tmp_path: Path) -> None:
    path = write(tmp_path / "raft", records(), [entry_key(700, 30)])
    with PinnedRaftRocks(locate(path), tmp_path) as pinned:
        found = pinned.read({}).entries(700, 25, 40)
        with pytest.raises(CorruptionError, match="entry 30 of Region 700 is missing"):
            list(found)


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        (
            entry_key(3, 20),
            entry(21, 5),
            "entry 20 of Region 3 is corrupt: .* the stored entry has index 21 instead of 20",
        ),
        (entry_key(3, 20), b"\xff", "entry 20 of Region 3 is corrupt"),
        (state_key(3), b"\xff", "Region 3: the Raft state is corrupt"),
        (b"\x01\x02\x01", b"", "has a malformed key 010201"),
    ],
)
def test_corrupt_records_are_reported(
    tmp_path: Path, key: bytes, value: bytes, message: str
) -> None:
    path = write(tmp_path / "raft", records() | {key: value}, [])
    with PinnedRaftRocks(locate(path), tmp_path) as pinned:
        log = pinned.read({})
        with pytest.raises(CorruptionError, match=message):
            (log.region_ids(), [*log.entries(3, 10, 50)])


def test_a_corrupt_block_is_reported(tmp_path: Path) -> None:
    path = write(tmp_path / "raft", records(), [])
    (table,) = path.glob("*.sst")
    content = bytearray(table.read_bytes())
    content[100] ^= 0xFF
    table.write_bytes(content)
    with PinnedRaftRocks(locate(path), tmp_path) as pinned:
        log = pinned.read({})
        with pytest.raises(CorruptionError, match="raft"):
            (log.region_ids(), [*log.entries(3, 10, 50)])
