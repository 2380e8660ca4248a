"""The vectorized WAL reader and filter, against the record-by-record reader and RocksDB."""

from __future__ import annotations

import random
import shutil
import struct
from pathlib import Path

import pytest
from rocksdict import Options, Rdict, WriteBatch

from bkctl.codec.log import BLOCK_SIZE, BrokenLogError, write_records
from bkctl.codec.memcomparable import encode
from bkctl.codec.varint import decode_uvarint, encode_uvarint
from bkctl.errors import CorruptionError, LowSpaceError
from bkctl.process.workers.helper import Helper
from bkctl.store.datadir.layout import locate
from bkctl.store.datadir.priority import Priority
from bkctl.store.format import wal_chunks, wal_filter, wal_writes
from bkctl.store.format.wal_chunks import read_chunks
from bkctl.store.format.wal_filter import unflushed_batches
from bkctl.store.format.wal_reader import located_batches
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot import wal_copies
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.titan.log_entries import with_marked_indexes

FAMILIES = ("default", "lock", "write", "raft")


class Content:
    def __init__(self, data: bytes) -> None:
        self.data, self.size = data, len(data)

    def read_at(self, offset: int, length: int) -> bytes:
        return self.data[offset : offset + length]


def text(content: bytes) -> bytes:
    return encode_uvarint(len(content)) + content


def random_batches(rng: random.Random, count: int) -> list[bytes]:
    batches, sequence = [], 1
    for _ in range(count):
        writes = []
        for _ in range(rng.choice([0, 1, 2, 3, 5, 8, 40])):
            tag = rng.choice([0, 1, 4, 5, 5, 5, 7, 8, 14, 15, 16, 17])
            write = bytes([tag, rng.randrange(4)] if tag in (4, 5, 8, 14, 16) else [tag])
            write += text(rng.randbytes(rng.choice([0, 9, 127, 128])))
            if tag not in (0, 4, 7, 8):
                size = (
                    rng.choice([16383, 16384, 70000]) if rng.random() < 0.01 else rng.randrange(200)
                )
                write += text(b"\1" + rng.randbytes(size))
            writes.append(write)
        sequence += rng.choice([0] * 20 + [1, 3, -min(6, sequence - 1)])
        batches.append(struct.pack("<QI", sequence, len(writes)) + b"".join(writes))
        sequence += len(writes)
    return batches


def writes_of(batches) -> list[tuple[int, int, bytes]]:
    """Return the sequence number, column family and encoding of each write."""
    found = []
    for batch in batches:
        sequence, count = struct.unpack_from("<QI", batch)
        pos = 12
        for number in range(sequence, sequence + count):
            start, tag = pos, batch[pos]
            family, pos = (batch[pos + 1], pos + 2) if tag in (4, 5, 8, 14, 16) else (0, pos + 1)
            for _ in range(1 if tag in (0, 4, 7, 8) else 2):
                length, pos = decode_uvarint(batch, pos)
                pos += length
            found.append((number, family, batch[start:pos]))
        assert pos == len(batch)
    return found


def marked(batch: bytes) -> bytes:
    return with_marked_indexes(batch) or batch


def filtered(batches: list[bytes], flushed: set[int], *, exact: bool) -> list[bytes]:
    chunks = read_chunks(Content(b"".join(write_records(batches))), 4)
    return [
        batch
        for chunk in chunks
        for batch in unflushed_batches(chunk, flushed, marked, keeps_sequences=exact)
    ]


@pytest.mark.parametrize("seed", range(40))
def test_chunks_have_the_batches_and_the_error_of_the_plain_reader(seed, monkeypatch) -> None:
    monkeypatch.setattr(wal_chunks, "CHUNK_SIZE", 4 * BLOCK_SIZE)
    rng = random.Random(seed)
    batches = random_batches(rng, 150)
    if seed % 8 == 5:
        batches[rng.randrange(150)] = rng.choice([b"short", b"\xff" * 12, bytes(300_000)])
    data = bytearray(b"".join(write_records(batches)))
    at = rng.randrange(len(data))
    if seed % 8 == 1:
        data[at] ^= 1 << rng.randrange(8)
    elif seed % 8 == 2:
        del data[at:]
    elif seed % 8 == 3:
        data += bytes(rng.randrange(2 * BLOCK_SIZE))
    elif seed % 8 == 4:
        data[at - at % BLOCK_SIZE + 4] ^= 0x10
    file, expected, found = Content(bytes(data)), [0], [0]
    try:
        for batch, expected[0] in located_batches(file, 4):
            expected.append(batch)
    except BrokenLogError as e:
        expected.append((str(e), e.offset))
    try:
        for chunk in read_chunks(file, 4):
            found[0] = chunk.file_end
            found += (chunk.data[a:b] for a, b in zip(chunk.starts, chunk.ends, strict=True))
    except BrokenLogError as e:
        found.append((str(e), e.offset))
    assert found == expected


@pytest.mark.parametrize("seed", range(20))
def test_the_filter_keeps_the_unflushed_writes_in_order(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(wal_filter, "_EXACT_TAIL", 5000)
    rng = random.Random(seed)
    batches = random_batches(rng, rng.choice([5, 200]))
    flushed = set(rng.sample(range(4), rng.randrange(4)))
    expected = [each for each in writes_of(map(marked, batches)) if each[1] not in flushed]
    exact = writes_of(filtered(batches, flushed, exact=True))
    assert [each for each in exact if each[1] not in flushed] == expected
    assert all(len(write) <= 3 for _, family, write in exact if family in flushed)
    moved = writes_of(filtered(batches, flushed, exact=False))
    moved = [each for each in moved if each[1] not in flushed]
    # RocksDB orders the writes to a key by sequence number, even where that goes backwards.
    order = [sorted(range(len(w)), key=lambda n, w=w: w[n][0]) for w in (moved, expected)]
    assert order[0] == order[1]
    assert [each[1:] for each in moved] == [each[1:] for each in expected]
    assert all(new[0] >= old[0] for new, old in zip(moved, expected, strict=True))
    # No write takes the number of an ingested file.
    assert {each[0] for each in moved} <= {each[0] for each in writes_of(batches)}


def test_a_value_of_several_megabytes_is_filtered_too() -> None:
    values = [bytes(3 << 20), *[b"v"] * 40]
    batches = [struct.pack("<QI", n, 1) + b"\1\1k" + text(v) for n, v in enumerate(values, 1)]
    assert filtered(batches, {0}, exact=False) == [struct.pack("<QI", 1, 41) + bytes(82)]


@pytest.mark.parametrize("count", [3, 100])
@pytest.mark.parametrize("body", [b"\x63\1k", b"\0\5k", b"\0\1k\0\1k", b"", b"\3\1x\0\1k"])
def test_a_chunk_with_an_unusual_batch_is_left_to_rocksdb(count: int, body: bytes) -> None:
    batches = [struct.pack("<QI", n, 1) + b"\0\1k" for n in range(1, count)]
    batches.insert(1, struct.pack("<QI", 1, 1) + body)
    assert filtered(batches, {0}, exact=False) == batches


def bulk_batches(rng: random.Random, value: bytes = b"") -> list[bytes]:
    """Return long batches with TiKV's keys, between short ones; all values end with `value`."""
    batches, sequence = [], 1
    for count in (2, 1500, 0, 3000, 1, 700):
        writes = []
        for _ in range(count):
            head = rng.choice([b"\0", b"\1", b"\4\1", b"\5\1", b"\4\2", b"\5\2", b"\5\3"])
            key = b"z" + encode(rng.randbytes(rng.choice([5, 19, 38, 150])))
            write = head + text(key if head[1:] == b"\1" else key + rng.randbytes(8))
            # A value that ends like a tag must not make the next write seem to start earlier.
            content = rng.randbytes(rng.randrange(90)) + value + rng.choice([b"\4", b"\5"])
            writes.append(write + text(content) if head[0] & 1 else write)
        batches.append(struct.pack("<QI", sequence, count) + b"".join(writes))
        sequence += count
    return batches


@pytest.mark.parametrize("is_misleading", [False, True])
def test_long_batches_are_walked_from_guessed_writes(is_misleading: bool, monkeypatch) -> None:
    lanes, walk_lanes = [], wal_writes._walk_lanes

    def noting(data, starts, ends):
        lanes.append(len(starts))
        return walk_lanes(data, starts, ends)

    monkeypatch.setattr(wal_writes, "_walk_lanes", noting)
    lookalike = b"\4\1" + text(b"z" + encode(bytes(19)))
    batches = bulk_batches(random.Random(1), lookalike * is_misleading)
    found = writes_of(filtered(batches, {0, 1}, exact=True))
    assert [each for each in found if each[1] > 1] == [e for e in writes_of(batches) if e[1] > 1]
    assert all(len(write) <= 3 for _, family, write in found if family <= 1)
    assert lanes[0] > 50
    assert lanes[1:] == ([len(batches)] if is_misleading else [])


@pytest.mark.parametrize("change", [-1, 1])
def test_a_long_batch_with_a_wrong_count_is_left_to_rocksdb(change: int) -> None:
    batches = bulk_batches(random.Random(1))
    for number, count in (1, 1500 + change), (3, 3000 - change):
        batches[number] = batches[number][:8] + struct.pack("<I", count) + batches[number][12:]
    assert filtered(batches, {0}, exact=False) == batches


def open_store(path: Path) -> Rdict:
    def options() -> Options:
        result = Options(raw_mode=True)
        result.create_missing_column_families(True)
        return result

    return Rdict(str(path), options(), column_families={name: options() for name in FAMILIES})


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_a_snapshot_has_all_writes_and_no_copy_of_flushed_ones(seed, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(wal_copies, "_FILTERED_FROM", 0)
    rng, db = random.Random(seed), open_store(tmp_path / "db")
    handles = {name: db.get_column_family_handle(name) for name in FAMILIES}
    model, unflushed = {name: {} for name in FAMILIES}, dict.fromkeys(FAMILIES, 0)
    for number in range(1, 3000):
        batch = WriteBatch(raw_mode=True)
        for name in rng.choices(FAMILIES, k=rng.randrange(1, 9)):
            key, value = b"k%d" % rng.randrange(300), rng.randbytes(8 if name == "raft" else 300)
            if rng.random() < 0.2:
                batch.delete(key, handles[name])
                model[name].pop(key, None)
            else:
                batch.put(key, value, handles[name])
                model[name][key] = value
                unflushed[name] += len(key + value)
        db.write(batch)
        if number % 100 == 0:
            name = rng.choice(FAMILIES[:3])
            db.get_column_family(name).flush(True)
            unflushed[name] = 0
    with StoreSnapshot(locate(tmp_path / "db")) as view:
        copied = sum(log.stat().st_size for log in view.db_dir.glob("*.log"))
    assert copied < 1.2 * sum(unflushed.values())
    assert copied < sum(log.stat().st_size for log in (tmp_path / "db").glob("*.log")) / 2
    with Source(SourceOptions(tmp_path / "db")) as source:
        assert {name: dict(source.records(name, b"k", b"l")) for name in FAMILIES} == model
        assert source.last_sequence == db.latest_sequence_number()
    handles.clear()
    db.close()


@pytest.mark.thorough
def test_subprocesses_make_the_same_copies_and_find_the_same_damage(tmp_path, monkeypatch) -> None:
    for name in ("_FILTERED_FROM", "_JOB_BYTES", "_YIELDING_FROM"):
        monkeypatch.setattr(wal_copies, name, 1)
    rng, db = random.Random(1), open_store(tmp_path / "db")
    handles = [db.get_column_family_handle(name) for name in FAMILIES]
    for number in range(1, 1100):
        batch = WriteBatch(raw_mode=True)
        batch.put(b"k%d" % number, rng.randbytes(200), handles[number % 4])
        db.write(batch)
        if number % 200 == 0:  # too seldom for a compaction, which would disturb the copy
            db.get_column_family(FAMILIES[number // 200 % 3]).flush(True)
    shutil.copytree(tmp_path / "db", tmp_path / "stopped")
    handles.clear()
    db.close()
    started, start = [], Helper.start

    def noting(helper: Helper) -> None:
        started.append(helper)
        start(helper)

    def copies(**options) -> tuple[dict[str, bytes], int]:
        started.clear()
        with StoreSnapshot(locate(tmp_path / "stopped"), **options) as view:
            logs = {log.name: log.read_bytes() for log in view.db_dir.glob("*.log")}
        return logs, len(set(started))

    monkeypatch.setattr(Helper, "start", noting)
    expected, _ = copies()
    assert len(expected) > 4
    assert copies(jobs=2) == (expected, 2)
    assert copies(jobs=2, read_limit=1 << 30) == (expected, 0)
    assert copies(jobs=2, read_limit=1 << 30, priority=Priority.LOW) == (expected, 1)

    def run_short(view: StoreSnapshot) -> None:
        if started:
            raise LowSpaceError("released")

    with monkeypatch.context() as patch:
        patch.setattr(StoreSnapshot, "_stop_if_released", run_short)
        patch.setattr(wal_copies, "check_logs", lambda *args, **more: pytest.fail("read it all"))
        with pytest.raises(LowSpaceError):
            copies(priority=Priority.LOW)
    damaged = tmp_path / "stopped" / sorted(expected)[2]
    damaged.write_bytes(damaged.read_bytes().replace(b"k501", b"k5o1"))
    errors = []
    for jobs in (1, 2):
        with pytest.raises(CorruptionError, match=damaged.name) as error:
            copies(jobs=jobs)
        errors.append(str(error.value))
    assert errors[0] == errors[1]


def test_salvaging_keeps_all_sequence_numbers(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(wal_copies, "_FILTERED_FROM", 0)
    db = open_store(tmp_path / "db")
    write = db.get_column_family("write")
    db[b"k"], write[b"k"] = b"first", b"second"
    write.flush(True)
    with StoreSnapshot(locate(tmp_path / "db"), salvages=True) as view:
        copy = Content(min(view.db_dir.glob("*.log")).read_bytes())
    writes = writes_of(batch for batch, _ in located_batches(copy, 0))
    assert [number for number, family, _ in writes if family == 0] == [1]
    del write
    db.close()
