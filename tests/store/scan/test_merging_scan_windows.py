"""Overlapping sorted runs are merged correctly, wherever the batch boundaries fall."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

import pytest

from bkctl.errors import CorruptionError
from bkctl.store.format.manifest import LiveFile
from bkctl.store.scan import merging_scan as merge
from bkctl.store.scan import run_cursor as cursor
from bkctl.store.scan.merging_scan import MergedScan
from bkctl.store.scan.table_cache import Tables
from tests.sst.table_builder import TableBuilder, encode_block, internal, varints
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough

DELETION, VALUE, SINGLE_DELETION = 0, 1, 7
END = b"\xff" * 9

Record = tuple[bytes, int, int, bytes]
"""A user key, a sequence number, a kind, a value."""


class MadeTables(Tables):
    """A set of write CF SST files that the test builds with `add`, without a MANIFEST."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.made: list[LiveFile] = []

    def files(self) -> dict[str, list[LiveFile]]:
        return {"write": self.made}

    def add(self, level: int, blocks: Sequence[Sequence[Record]], rng: random.Random) -> None:
        """Write an SST file whose index keys are at, or just after, the last key of each block."""
        builder = TableBuilder(codec=rng.choice([0, 4]))
        index = []
        for number, block in enumerate(blocks):
            stored = [(internal(key, kind, seq), value) for key, seq, kind, value in block]
            handle = builder.add(encode_block(stored, rng.randint(1, 16)), builder.codec)
            separator = block[-1][0]
            following = blocks[number + 1][0][0] if number + 1 < len(blocks) else END
            if separator + b"\0" < following and rng.random() < 0.5:
                separator += b"\0"
            index.append((internal(separator), varints(handle.offset, handle.size)))
        content = builder.finish(index, builder.properties([], len(builder.out)))
        keys = [key for block in blocks for key, _, _, _ in block]
        number = len(self.made) + 1
        file = LiveFile(number, "write", level, len(content), min(keys), max(keys), 1 << 40)
        (self.db_dir / file.name).write_bytes(content)
        self.made.append(file)


def some_keys(rng: random.Random) -> list[bytes]:
    count = rng.choice([1, 8, 60, 300])
    if rng.random() < 0.5:
        return [b"row%04d" % number for number in range(count)]
    return list({bytes(rng.choices((0, 1, 255), k=rng.randint(0, 5))) for _ in range(count)})


def some_runs(rng: random.Random) -> list[list[Record]]:
    """Return random sorted runs of records, dense or sparse, with large or small values."""
    keys = sorted(some_keys(rng))
    sequences = iter(rng.sample(range(1, 1 << 20), 4000))
    runs = []
    for _ in range(rng.choice([1, 2, 5, 12, 40])):
        low = rng.randrange(len(keys))
        inside = keys[low : rng.randint(low, len(keys)) + 1]
        size = rng.choice([0, 5, 5, 300])
        versions = rng.choice([1, 1, 4])
        run = []
        for key in rng.choices(inside, k=rng.randint(1, 40 * versions)):
            kind = rng.choice((VALUE, VALUE, VALUE, DELETION, SINGLE_DELETION))
            value = rng.randbytes(rng.randint(0, size)) if kind == VALUE else b""
            run.append((key, next(sequences), kind, value))
        runs.append(sorted(run, key=lambda record: (record[0], -record[1])))
    return runs


def cut(records: Sequence[Record], most: int, rng: random.Random) -> list[Sequence[Record]]:
    pieces, start = [], 0
    while start < len(records):
        stop = start + rng.randint(1, most)
        pieces.append(records[start:stop])
        start = stop
    return pieces


def add_run(tables: MadeTables, number: int, run: list[Record], rng: random.Random) -> None:
    """Add a sorted run as one L0 file, or as several small files at level `number` + 1."""
    most = rng.choice([1, 3, 30])
    if rng.random() < 0.7:
        tables.add(0, cut(run, most, rng), rng)
        return
    by_key = [list(group) for _, group in groupby(run, key=lambda record: record[0])]
    start = 0
    while start < len(by_key):
        stop = start + rng.randint(1, 20)
        records = [record for group in by_key[start:stop] for record in group]
        tables.add(1 + number, cut(records, most, rng), rng)
        start = stop


def shown(runs: list[list[Record]], lower: bytes, upper: bytes) -> list[tuple[bytes, bytes]]:
    newest: dict[bytes, Record] = {}
    for record in (record for run in runs for record in run):
        if record[0] not in newest or newest[record[0]][1] < record[1]:
            newest[record[0]] = record
    return [
        (key, newest[key][3])
        for key in sorted(newest)
        if lower <= key < upper and newest[key][2] == VALUE
    ]


def scanned(tables: Tables, lower: bytes, upper: bytes, first: int) -> list[tuple[bytes, bytes]]:
    scan = MergedScan(tables, "write", lower, upper, first)
    found: list[tuple[bytes, bytes]] = []
    while (read := scan.take()) is not None:
        assert len(read[0])
        found += zip(read[0].tolist(), read[1].strings.tolist(), strict=True)
        assert scan.last_key is not None
        assert scan.last_key >= found[-1][0]
    return found


def choose_windows(rng: random.Random, monkeypatch: pytest.MonkeyPatch) -> int:
    """Set random read sizes, from one block to all blocks; return the first read's size."""
    size = rng.choice([1, 50, 400, 3000, 1 << 20])
    for name in ("_MAX_CHUNK", "_MAX_RECORDS"):
        monkeypatch.setattr(merge, name, max(1, size // rng.choice([1, 1, 4])))
    monkeypatch.setattr(cursor, "_SMALL", rng.choice([1, 300, 1 << 20]))
    monkeypatch.setattr(cursor, "_USUAL_RATIO", rng.choice([0.1, 2.0, 30.0]))
    return rng.choice([1, size])


@pytest.mark.parametrize("part", range(4))
def test_batches_hold_the_visible_records_of_all_sorted_runs(
    part: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for round_ in range(rounds(2, 500)):
        rng = random.Random(f"{part} {round_}")
        runs = some_runs(rng)
        tables = MadeTables(tmp_path)
        for number, run in enumerate(runs):
            add_run(tables, number, run, rng)
        keys = sorted(record[0] for run in runs for record in run)
        low, high = sorted(rng.choices(keys, k=2))
        for lower, upper in ((b"", END), (low, high), (low + b"\0", high + b"\0")):
            first = choose_windows(rng, monkeypatch)
            assert scanned(tables, lower, upper, first) == shown(runs, lower, upper)
        tables.close()


def test_an_unsorted_run_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for round_ in range(rounds(6, 1500)):
        rng = random.Random(round_)
        runs = some_runs(rng)
        run = rng.choice(runs)
        if len(run) < 2:
            continue
        place = rng.randrange(len(run) - 1)
        run[place : place + 2] = run[place + 1], run[place]
        tables = MadeTables(tmp_path)
        for one in runs:
            tables.add(0, cut(one, 5, rng), rng)
        with pytest.raises(CorruptionError, match="out of order"):
            scanned(tables, b"", END, choose_windows(rng, monkeypatch))
        tables.close()


@pytest.mark.parametrize(
    ("bound", "most", "first"), [("_MAX_CHUNK", 50_000, 1 << 20), ("_MAX_RECORDS", 425, 1000)]
)
def test_a_merged_batch_of_small_records_has_twice_the_usual_size(
    bound, most, first, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(1)
    tables = MadeTables(tmp_path)
    sizes = []
    for number in range(30):
        run = [(b"row%06d" % i, i + 1, VALUE, b"v" * 100) for i in range(number, 30000, 30)]
        tables.add(0, [run[i : i + 10] for i in range(0, len(run), 10)], rng)
    monkeypatch.setattr(merge, bound, most)
    scan = MergedScan(tables, "write", b"", END, first)
    while (read := scan.take()) is not None:
        sizes.append(int(read[1].strings.lengths.sum()))
    tables.close()
    assert sum(sizes) == 30000 * 100
    assert max(sizes) < 150_000
    assert len(sizes) < 45


@pytest.mark.parametrize("runs", [1, 3])
def test_a_batch_stays_bounded_when_records_become_small(runs, tmp_path, monkeypatch):
    """As where rows end and an index begins; the blocks that go back lie in several files."""
    rng, tables = random.Random(1), MadeTables(tmp_path)
    made = [(b"row%06d" % i, i + 1, VALUE, b"v" * (999 if i < 900 else 1)) for i in range(9000)]
    for number in range(runs):
        blocks = cut(made[number::runs], 20, rng)
        for first in range(0, len(blocks), 25):
            tables.add(1 + number, blocks[first : first + 25], rng)
    # The limit is doubled where runs are merged.
    monkeypatch.setattr(merge, "_MAX_RECORDS", 200 if runs == 1 else 100)
    scan, counts, keys = MergedScan(tables, "write", b"", END, 10_000), [], []
    while (read := scan.take()) is not None:
        counts.append(len(read[0]))
        keys += read[0].tolist()
    tables.close()
    assert keys == [key for key, _, _, _ in made]
    assert max(counts) <= 400
    assert len(counts) < 70


def test_one_long_key_among_many_is_read(tmp_path, monkeypatch):
    """A batch's keys are padded to the longest key; exceeding the limit is not corruption."""
    keys = [b"row%04d" % i + bytes(900 * (i == 700)) for i in range(2000)]
    tables, rng = MadeTables(tmp_path), random.Random(1)
    tables.add(1, cut([(key, 1, VALUE, b"v") for key in keys], 20, rng), rng)
    monkeypatch.setattr("bkctl.sst.read.batch_decoder._MAX_UNFOLDED", 200_000)
    assert scanned(tables, b"", END, 1 << 20) == [(key, b"v") for key in keys]
    tables.close()


@pytest.mark.parametrize("runs", [1, 2, 20])
@pytest.mark.parametrize("length", [3500, 40_000])
def test_long_keys_among_many_are_merged_in_little_memory(tmp_path, runs, length):
    keys = [b"row%05d" % i + b"x" * length * (i % 9001 == 700) for i in range(24_000)]
    tables, rng = MadeTables(tmp_path), random.Random(1)
    for number in range(runs):
        made = [(key, 2, VALUE, b"new") for key in keys[number::runs]]
        tables.add(1 + number, [made[i : i + 1200] for i in range(0, len(made), 1200)], rng)
    tables.add(1 + runs, [[(key, 1, VALUE, b"old") for key in keys[699:702]]], rng)
    tracemalloc.start()
    try:
        assert scanned(tables, b"", END, 1 << 20) == [(key, b"new") for key in keys]
        assert tracemalloc.get_traced_memory()[1] < 200 << 20
    finally:
        tracemalloc.stop()
        tables.close()
