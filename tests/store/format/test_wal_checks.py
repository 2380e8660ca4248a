"""WAL validation: only the end of the newest file may be missing; other gaps are errors."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from rocksdict import AccessType, IngestExternalFileOptions, Options, Rdict, SstFileWriter

from bkctl.codec.log import BLOCK_SIZE
from bkctl.errors import CorruptionError, SourceError
from bkctl.store.db.database import Database
from bkctl.store.open_store import Source, SourceOptions
from tests.store.format.wal_summary import read_wal
from tests.store.held import held
from tests.store.logged import LoggedStore, make_logged_store, open_tuned
from tests.support.soak import rounds

ROUNDS = rounds(6, soak=500)


@pytest.fixture
def made(tmp_path: Path) -> LoggedStore:
    made = make_logged_store(tmp_path / "store", random.Random(5), 80)
    assert len(made.logs) >= 4
    return made


def test_all_wal_files_of_a_killed_store_are_replayed(made: LoggedStore) -> None:
    assert held(made.path) == made.states[-1]


def test_a_truncated_wal_file_before_a_newer_one_is_rejected(made: LoggedStore) -> None:
    log = made.logs[1]
    os.truncate(log, log.stat().st_size - 3)
    with pytest.raises(CorruptionError, match=f"{log.name}.*newer logs follow"):
        held(made.path)


def test_a_wal_file_truncated_between_two_records_is_rejected(made: LoggedStore) -> None:
    log = made.logs[0]
    size = log.stat().st_size
    while read_wal(log, 4).trouble or log.stat().st_size == size:
        os.truncate(log, log.stat().st_size - 1)
    with pytest.raises(CorruptionError, match=f"{made.logs[1].name}: the writes .* are missing"):
        held(made.path)


@pytest.mark.parametrize("number", [0, 1])
def test_a_missing_log_is_refused(made: LoggedStore, number: int) -> None:
    made.logs[number].unlink()
    # TiKV would not stop there: it takes the logs behind the hole, too.
    for point_in_time in (False, True):
        with pytest.raises(CorruptionError, match=r"\.log.* missing.*incomplete") as caught:
            held(made.path, point_in_time=point_in_time)
        assert "point-in-time" not in str(caught.value)


def test_a_store_without_a_wal_is_rejected_unless_the_wal_directory_is_given(
    made: LoggedStore,
) -> None:
    for log in made.logs:
        log.unlink()
    with pytest.raises(CorruptionError, match=r"no write-ahead log found.*--wal-dir"):
        held(made.path)
    empty = made.path / "none"
    empty.mkdir()
    assert held(made.path, wal_dir=empty)


def test_the_end_of_the_newest_log_may_be_torn(made: LoggedStore) -> None:
    log = made.logs[-1]
    for cut in (1, 6, 100):
        os.truncate(log, max(0, log.stat().st_size - cut))
        assert held(made.path) in made.states[made.begins[log.name] :]


def test_a_wrong_length_near_the_end_of_the_newest_wal_file_is_corruption(tmp_path: Path) -> None:
    store = make_logged_store(tmp_path / "store", random.Random(1), 10)
    log = store.logs[-1]
    content = bytearray(log.read_bytes())
    assert len(content) > 1000
    # The first record of the last block: its length now passes the block's end.
    at = (len(content) - 300) // BLOCK_SIZE * BLOCK_SIZE
    content[at + 5] ^= 0xF0
    log.write_bytes(content)
    with pytest.raises(CorruptionError, match=f"{log.name}.*valid records follow"):
        held(store.path)


def test_preallocated_zeros_after_the_last_record_are_not_corruption(made: LoggedStore) -> None:
    with made.logs[-1].open("ab") as log:
        log.write(bytes(100_000))
    assert held(made.path) == made.states[-1]


def test_recycled_logs_end_where_another_logs_records_begin(tmp_path: Path) -> None:
    made = make_logged_store(tmp_path / "store", random.Random(8), 120, recycle=True)
    assert held(made.path) == made.states[-1]
    older = made.logs[-1].read_bytes()
    newest = made.logs[-1]
    newest.write_bytes(older + made.logs[0].read_bytes())
    assert held(made.path) == made.states[-1]


def test_compressed_logs_are_checked_too(tmp_path: Path) -> None:
    db = open_tuned(tmp_path / "open", wal_compression="kZSTD")
    for i in range(2000):
        db[b"z%06d" % i] = b"v" * 300
    log = max((tmp_path / "open").glob("*.log"))
    found = read_wal(log, int(log.stem))
    assert (found.first, found.next, found.trouble) == (1, 2001, "")
    assert found.size < 2000 * 300
    db.close()


def test_tracked_wal_files_must_exist_with_their_synced_size(tmp_path: Path) -> None:
    path = _tracked_store(tmp_path)
    logs = sorted(path.glob("*.log"))
    assert len(held(path)) == 3001
    for change, told in (
        ("one missing", "is missing"),
        ("one cut", "is truncated: it has 1000 bytes"),
        ("all missing", "is missing"),
    ):
        copy = tmp_path / "kept"
        shutil.copytree(path, copy)
        if change == "one cut":
            os.truncate(logs[0], 1000)
        for log in {"one missing": logs[:1], "all missing": logs}.get(change, []):
            log.unlink()
        with pytest.raises(CorruptionError, match=rf"{logs[0].name}.*{told}"):
            held(path)
        with pytest.raises(CorruptionError, match=rf"{logs[0].name}.*{told}"):
            held(path, point_in_time=True)
        shutil.rmtree(path)
        copy.rename(path)


def _tracked_store(tmp_path: Path) -> Path:
    """A store that keeps track of its logs in the MANIFEST, as TiKV's does."""
    db = open_tuned(tmp_path / "open", track_and_verify_wals_in_manifest="true")
    db.get_column_family("raft")[b"first"] = b"holds all logs back"
    write = db.get_column_family("write")
    for i in range(3000):
        (write if i % 2 else db)[b"z%06d" % i] = b"v" * 50
        if i in (1000, 2000):
            write.flush()
    db.flush_wal(True)
    path = tmp_path / "store"
    shutil.copytree(tmp_path / "open", path)
    db.close()
    return path


def test_sequence_numbers_used_by_ingestion_are_not_a_gap(tmp_path: Path) -> None:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    db = Rdict(str(tmp_path / "open"), options, access_type=AccessType.read_write())
    for i in range(100):
        db[b"z%06d" % i] = b"v"
    writer = SstFileWriter(Options(raw_mode=True))
    writer.open(str(tmp_path / "new.sst"))
    for i in range(50):
        writer[b"z%06d" % i] = b"new"
    writer.finish()
    # It meets what is in memory: that is flushed, a log begun, and a number taken.
    db.ingest_external_file([str(tmp_path / "new.sst")], IngestExternalFileOptions())
    for i in range(100, 200):
        db[b"z%06d" % i] = b"v"
    shutil.copytree(tmp_path / "open", tmp_path / "store")
    db.close()
    with Source(SourceOptions(tmp_path / "store")) as source:
        database = Database(source.db_dir, source.path)
        assert database.get("default", b"z000000") == b"new"
        assert database.get("default", b"z000199") == b"v"
        database.close()


def test_the_wal_directory_in_the_options_file_is_used(tmp_path: Path) -> None:
    made = make_logged_store(tmp_path / "db", random.Random(3), 40)
    elsewhere = tmp_path / "elsewhere" / "db"
    elsewhere.mkdir(parents=True)
    for log in made.logs:
        shutil.move(log, elsewhere)
    for options in made.path.glob("OPTIONS-*"):
        text = options.read_text()
        options.write_text(text.replace("[DBOptions]\n", f"[DBOptions]\n  wal_dir={elsewhere}\n"))
        assert f"wal_dir={elsewhere}" in options.read_text()
    assert held(made.path) == made.states[-1]
    # A stray log that does not count, or holds nothing, is no obstacle.
    (made.path / "000001.log").write_bytes(b"what another store left")
    (made.path / "999999.log").touch()
    assert held(made.path) == made.states[-1]
    shutil.copy(next(elsewhere.glob("*.log")), made.path)
    with pytest.raises(SourceError, match=r"both in this directory .* and in .*--wal-dir"):
        held(made.path)
    assert held(made.path, wal_dir=elsewhere) == made.states[-1]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(ROUNDS))
def test_no_change_to_the_wal_yields_a_state_that_never_existed(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    made = make_logged_store(tmp_path / "store", rng, rng.randint(20, 100), recycle=seed % 4 == 3)
    change = rng.choice((_cut, _remove, _flip, _cut_at_end, _garble_tail))
    lowest = change(made, rng)
    for point_in_time in (False, True):
        try:
            state = held(made.path, point_in_time=point_in_time)
        except CorruptionError:
            continue
        numbers = [i for i, known in enumerate(made.states) if known == state]
        assert numbers, "a state that never was"
        if not point_in_time:
            assert max(numbers) >= lowest


_Change = Callable[[LoggedStore, random.Random], int]


def _cut(made: LoggedStore, rng: random.Random) -> int:
    log = rng.choice(made.logs)
    os.truncate(log, rng.randint(0, max(0, log.stat().st_size - 1)))
    return made.begins[made.logs[-1].name]


def _cut_at_end(made: LoggedStore, rng: random.Random) -> int:
    log = rng.choice(made.logs)
    os.truncate(log, max(0, log.stat().st_size - rng.randint(1, 50)))
    return made.begins[made.logs[-1].name]


def _remove(made: LoggedStore, rng: random.Random) -> int:
    log = rng.choice(made.logs[:-1] or made.logs)
    log.unlink()
    return len(made.states) - 1


def _flip(made: LoggedStore, rng: random.Random) -> int:
    log = rng.choice([log for log in made.logs if log.stat().st_size] or made.logs)
    content = bytearray(log.read_bytes())
    if content:
        content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
    log.write_bytes(content)
    # Of the newest log, only what the flip hit at its very end may go.
    return len(made.states) - 2


def _garble_tail(made: LoggedStore, rng: random.Random) -> int:
    log = made.logs[-1]
    with log.open("ab") as file:
        file.write(rng.randbytes(rng.randint(1, 3000)))
    return len(made.states) - 1
