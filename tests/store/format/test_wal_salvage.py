"""Salvaging a damaged WAL keeps all valid write batches, and finds where the loss starts."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from bkctl.codec.log import BLOCK_SIZE, write_records
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.snapshot_files import own_manifest
from bkctl.store.format.manifest import ManifestState, read_manifest
from bkctl.store.format.wal_batch import apply_batch
from bkctl.store.format.wal_reader import read_batches
from bkctl.store.format.wal_salvage import GapStart, find_gap, valid_batches
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.wal_copies import WalGap
from tests.store.held import in_view
from tests.store.logged import make_logged_store

STATE = ManifestState((), ("default",), 4, 0, frozenset(), ingested=frozenset({12}))


def batch(sequence: int, size: int = 0) -> bytes:
    return sequence.to_bytes(8, "little") + (1).to_bytes(4, "little") + b"x" * size


@pytest.mark.parametrize(
    ("offset", "length", "lost"),
    [(0, 8, 0), (150, 1, 1), (BLOCK_SIZE, BLOCK_SIZE, 2), (3 * BLOCK_SIZE + 9, 4, 2)],
)
def test_only_the_batch_with_the_damage_is_lost(
    tmp_path: Path, offset: int, length: int, lost: int
) -> None:
    batches = [batch(1, 100), batch(2, 100), batch(3, 3 * BLOCK_SIZE), batch(4, 100)]
    content = bytearray(b"".join(write_records(batches)))
    content[offset : offset + length] = bytes(length)
    (tmp_path / "wal").write_bytes(content)
    del batches[lost]
    with FileReader(tmp_path / "wal") as file:
        assert list(valid_batches(file, 4)) == batches


def test_the_gap_starts_at_the_first_missing_sequence_number_that_was_not_ingested() -> None:
    logs = [(4, True, [batch(10), batch(11)]), (7, True, [batch(13), batch(15)])]
    assert find_gap(logs, STATE) == GapStart(7, 1, 14)
    assert find_gap(logs[:1], STATE) == GapStart(4, 2, 12)


@pytest.mark.parametrize(("number", "has_start"), [(7, True), (4, False)])
def test_the_gap_starts_before_all_batches_if_the_first_one_is_lost(
    number: int, has_start: bool
) -> None:
    assert find_gap([(number, has_start, [batch(10)])], STATE) == GapStart(4)


@pytest.mark.parametrize("how", ["truncated", "missing", "all missing"])
def test_a_store_with_a_damaged_wal_opens_with_all_keys_uncertain(tmp_path: Path, how: str) -> None:
    made = make_logged_store(tmp_path / "store", random.Random(5), 80)
    logs = made.logs
    surviving: dict[bytes, bytes] = {}
    for log in logs if how == "all missing" else logs[1:2]:
        if how == "truncated":
            os.truncate(log, log.stat().st_size - 3)
        else:
            log.unlink()
    with Source(SourceOptions(made.path, salvages=True, point_in_time=True)) as source:
        (gap,) = source.damage.uncertain
        assert isinstance(gap, WalGap)
        assert (gap.lower, gap.upper) == (b"z", b"{")
        found = in_view(source.db_dir, source.path)
    # The raft column family is only in the WAL.
    manifest = own_manifest(made.path)
    families = read_manifest(manifest.read_bytes(), manifest).family_logs
    raft_id = next(family.id for family in families if family.name == "raft")
    for log in made.logs:
        with FileReader(log) as file:
            for each in valid_batches(file, int(log.stem)):
                apply_batch(each, raft_id, surviving)
    assert {key: value for (family, key), value in found.items() if family == "raft"} == surviving
    assert bool(surviving) == (how != "all missing")


def test_an_undamaged_wal_is_read_entirely(tmp_path: Path) -> None:
    made = make_logged_store(tmp_path / "store", random.Random(5), 20)
    for log in made.logs:
        with FileReader(log) as file:
            assert [*valid_batches(file, int(log.stem))] == [*read_batches(log, int(log.stem))]
    with Source(SourceOptions(made.path, salvages=True)) as source:
        assert not source.damage.uncertain
