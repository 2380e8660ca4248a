"""Tests that mutated Raft log files cause no crash, no hang and no unreported data loss."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.errors import BkctlError
from bkctl.raft.raft_log.engine import PinnedRaftEngine
from tests.raft.raft_log.reference_reader import files
from tests.raft.raft_log.simulator import Simulator
from tests.raft.raft_log.writer import Batch, FileWriter
from tests.support.raft.mutations import hostile_batch, mutate
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough

# Region: its entries, its state.
Content = dict[int, tuple[list[bytes], bytes]]

SEEDS = range(rounds(10, soak=40))
MUTATIONS = 25


def content(folder: Path) -> Content:
    """Read the entire contents of the Raft log in `folder`, by Region ID."""
    with PinnedRaftEngine([folder]) as pinned:
        log = pinned.read({})
        found: Content = {}
        for region_id in log.region_ids():
            first, last = log.first_index(region_id), log.last_index(region_id)
            entries = log.entries(region_id, first or 0, (last or -1) + 1)
            state = log.raft_local_state(region_id)
            found[region_id] = (
                [entry.SerializeToString() for entry in entries],
                b"" if state is None else state.SerializeToString(),
            )
        return found


def content_or_error(folder: Path) -> Content | BkctlError:
    """Return the contents of a Raft log, or the one-line error from reading it."""
    try:
        return content(folder)
    except BkctlError as e:
        error = e
    assert str(folder) in str(error)
    assert "\n" not in str(error)
    return error


def make_log(folder: Path, seed: int) -> Simulator:
    folder.mkdir()
    simulator = Simulator(folder, seed)
    simulator.run(simulator.rng.randint(1, 60))
    simulator.save()
    return simulator


def ends(simulator: Simulator) -> dict[Path, int]:
    """Return the offset of each newest file's last batch, where damage can be a torn write."""
    newest = simulator.append[-1], simulator.rewrite[-1]
    return {file.path: ([len(file.content), *file.places])[-1] for file in newest}


def flipped(folder: Path, rng: random.Random) -> Iterator[tuple[Path, int]]:
    """Corrupt one byte at a time, yield its file and offset, and then restore it."""
    counting = [*files(folder, "rewrite"), *files(folder, "raftlog")]
    for _ in range(MUTATIONS):
        path = rng.choice(counting)
        whole = path.read_bytes()
        place = rng.randrange(len(whole))
        damaged = bytearray(whole)
        damaged[place] ^= rng.randint(1, 255)
        path.write_bytes(damaged)
        yield path, place
        path.write_bytes(whole)


def check_flips(folder: Path, seed: int) -> tuple[int, int, int]:
    """Flip bytes in a log; count those reported, without effect, and taken for a torn write."""
    simulator = make_log(folder, seed)
    torn_from = ends(simulator)
    expected = content(folder)
    told = without_effect = torn = 0
    for path, place in flipped(folder, random.Random(seed)):
        found = content_or_error(folder)
        if isinstance(found, BkctlError):
            told += 1
        elif found == expected:
            without_effect += 1
        else:
            assert place >= torn_from.get(path, 1 << 60), (path, place)
            torn += 1
    return told, without_effect, torn


def check_mutations(folder: Path, seed: int) -> None:
    """Read a Raft log after applying several random mutations to it."""
    make_log(folder, seed)
    rng = random.Random(seed)
    wholes = {path: path.read_bytes() for path in folder.iterdir()}
    for _ in range(MUTATIONS):
        path = rng.choice([*wholes])
        damaged = bytearray(wholes[path])
        for _ in range(rng.randint(1, 4)):
            mutate(damaged, rng)
        path.write_bytes(damaged)
        if rng.random() < 0.1:
            path.unlink()
        content_or_error(folder)
        path.write_bytes(wholes[path])


def check_hostile(folder: Path, seed: int) -> None:
    """Read logs whose batches fit their checksums, and make no sense."""
    rng = random.Random(seed)
    folder.mkdir()
    for _ in range(MUTATIONS):
        for suffix in ("rewrite", "raftlog"):
            file = FileWriter(folder, 1, suffix)
            file.add(Batch().entries(5, 1, [b"\x18\x01"]).put(5, b"R", b""))
            for _ in range(rng.randint(1, 3)):
                file.add(hostile_batch(rng), compress=rng.random() < 0.3)
            file.write()
        content_or_error(folder)


@pytest.mark.parametrize("seed", SEEDS)
def test_flipped_byte_is_reported_or_harmless_except_in_a_torn_tail(
    tmp_path: Path, seed: int
) -> None:
    told, without_effect, torn = check_flips(tmp_path / "log", seed)
    assert told + without_effect + torn == MUTATIONS


@pytest.mark.parametrize("seed", SEEDS)
def test_mutated_files_never_crash_the_reader(tmp_path: Path, seed: int) -> None:
    check_mutations(tmp_path / "log", seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_hostile_batches_never_crash_the_reader(tmp_path: Path, seed: int) -> None:
    check_hostile(tmp_path / "log", seed)
