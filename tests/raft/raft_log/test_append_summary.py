"""Compares the bulk scan of the append queue with replaying every batch on its own."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

from bkctl.errors import BkctlError
from bkctl.raft.raft_log.batches import append_summary, item_rows
from bkctl.raft.raft_log.batches.append_summary import AppendSummary
from bkctl.raft.raft_log.batches.batch import Item
from bkctl.raft.raft_log.batches.batch_replay import BatchReplay
from bkctl.raft.raft_log.files import file_scan
from bkctl.raft.raft_log.files.file_scan import Walk
from tests.raft.raft_log.writer import Batch, FileWriter
from tests.support.raft.log_files import open_log
from tests.support.raft.mutations import hostile_batch, mutate
from tests.support.soak import rounds

REGIONS = (1, 200, 70_000, 1 << 41, (1 << 64) - 1)
KEYS = (b"R", b"", b"S", b"long" * 40)


def history(folder: Path, rng: random.Random, batches: int) -> tuple[FileWriter, dict[int, int]]:
    """Return a file of mostly ordinary writes, and the first needed index of some Regions."""
    regions = REGIONS[: rng.randint(1, len(REGIONS))]
    ends = {region_id: rng.choice((6, 120, 16_300, (1 << 56) - 50)) for region_id in regions}
    file, keep = FileWriter(folder, 7, version=rng.choice((1, 2))), {}
    odd = rng.choice((0, 0.01, 0.1))
    for _ in range(batches):
        batch = Batch()
        for region_id in rng.choices(regions, k=rng.choice((1, 1, 2, 5))):
            end, chance = ends[region_id], rng.random()
            if rng.random() < odd:
                ends[region_id] = unusual(batch, rng, region_id, end)
            elif chance < 0.6:
                count = rng.choice((1, 1, 1, 2, 3, 130 if chance < 0.03 else 1))
                batch.entries(region_id, end, [rng.randbytes(rng.choice((0, 1, 70)))] * count)
                ends[region_id] += count
            elif chance < 0.85:
                batch.put(region_id, b"R", rng.randbytes(rng.choice((0, 12, 127))))
            else:
                batch.compact(region_id, max(0, end - rng.choice((0, 1, 4, 30))))
            if rng.random() < 3 / batches:
                keep[region_id] = end
        file.add(batch, compress=rng.random() < 0.1)
    return file, keep


def unusual(batch: Batch, rng: random.Random, region_id: int, end: int) -> int:
    """Add a rare item, and return the index at which the Region's entries continue."""
    rng.choice(
        (
            lambda: batch.clean(region_id),
            lambda: batch.entries(region_id, 0, []),
            lambda: batch.put(region_id, rng.choice(KEYS), rng.randbytes(rng.choice((3, 128)))),
            lambda: batch.delete(region_id, rng.choice(KEYS)),
            lambda: batch.compact(region_id, end + rng.choice((0, 1, 9))),
        )
    )()
    return max(1, end + rng.choice((0, 0, 0, -1, -3, -40)) + (rng.random() < 0.03))


def outcome(items: Iterable[tuple[Item, int]], keep: Mapping[int, int], *, is_live: bool) -> object:
    """Return the tables that replaying gives, or the first error of each Region that has one."""
    replay, errors = BatchReplay(keep, keeps_compacted=is_live), {}
    replay.rewrite([Item(0, region_id, 2, 150, b"", b"") for region_id in REGIONS], 1)
    for item, place in items:
        try:
            replay.append([item], place)
        except BkctlError as e:
            errors.setdefault(item.region_id, (place, str(e)))
    found = {}
    for region_id, table in replay.finish().items():
        # Of the entries that are not needed, only the last one must be kept.
        first = max(table.first, min(keep.get(region_id, 0), table.end - 1))
        if region_id not in errors:
            found[region_id] = [*table.runs(first, table.end)], [table.get(key) for key in KEYS]
    return errors, found


def read(path: Path, *, in_bulk: bool) -> tuple[list[tuple[Item, int]], object]:
    """Return a file's items, without the offsets of entries, and how the reading ended."""
    file = open_log(path)
    walk, found = Walk(file, is_newest=True), []
    parts = walk.rows(0) if in_bulk else (item_rows.rows_of([batch]) for batch in walk)
    try:
        for rows in parts:
            found += rows.items()
    except BkctlError as e:
        return found, str(e)
    finally:
        file.reader.close()
    return found, (walk.end, walk.torn_at)


@pytest.mark.parametrize("seed", range(rounds(25, soak=3000)))
def test_summary_replays_like_all_items(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(append_summary, "_STEP_ROWS", rng.choice((5, 100, 10_000)))
    monkeypatch.setattr(append_summary, "_MAX_ROWS", rng.choice((30, 10_000)))
    monkeypatch.setattr(file_scan, "_MAX_BULK", rng.choice((4000, 1 << 20)))
    monkeypatch.setattr(file_scan, "_FIRST_BULK", 2000)
    monkeypatch.setattr(item_rows, "_MIN_BATCHES", rng.choice((1, 24)))
    written, keep = history(tmp_path, rng, 200)
    file = open_log(written.write())
    every = [(item, at) for at, items in Walk(file, is_newest=False) for item in items]
    summary, narrowed_at = AppendSummary({}), rng.randrange(3)
    for number, rows in enumerate(Walk(file, is_newest=False).rows(0)):
        if number == narrowed_at:
            summary.narrow(keep)
        summary.add(rows)
    file.reader.close()
    for is_live in (False, True):
        expected = outcome(every, keep, is_live=is_live)
        assert outcome(summary.items(), keep, is_live=is_live) == expected


@pytest.mark.parametrize("seed", range(rounds(25, soak=3000)))
def test_damage_ends_the_bulk_scan_like_the_plain_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(item_rows, "_MIN_BATCHES", 1)
    file = history(tmp_path, rng, 30)[0]
    if rng.random() < 0.5:
        file.add(hostile_batch(rng)).add(Batch().compact(1, 1))
    else:
        mutate(file.content, rng)
    assert read(file.write(), in_bulk=True) == read(file.path, in_bulk=False)


def test_applied_entries_and_old_states_are_not_kept(tmp_path: Path) -> None:
    written = FileWriter(tmp_path, 1)
    for index in range(6, 1006):
        batch = Batch().entries(300, index, [b"entry"]).put(300, b"R", b"%d" % index)
        written.add(batch.compact(300, index - 3))
    file, summary = open_log(written.write()), AppendSummary({300: 1003})
    for rows in Walk(file, is_newest=False).rows(0):
        summary.add(rows)
    file.reader.close()
    kept = [(item.log_index, item.entry_count, item.value) for item, _ in summary.items()]
    entries = [(6, 997, b""), (1003, 1, b""), (1004, 1, b""), (1005, 1, b"")]
    assert kept == [*entries, (0, 0, b"1005"), (1002, 0, b"")]
