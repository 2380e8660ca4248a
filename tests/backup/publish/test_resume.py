"""Test resuming an interrupted backup after its store has changed."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from examples.tikv_store import TikvStore
from tests.support.backup_schedule import LONG, Nights, at, chain_shows, store_shows
from tests.support.console import Outcome, bkctl
from tests.support.take_backup import backup, cut_short, regions_from

pytestmark = pytest.mark.thorough

LETTERS = b"abcdefgh"
BOUNDS = [bytes([letter]) for letter in LETTERS[1:]]
REGIONS = [
    (2 * number + 2, start, end, 5)
    for number, (start, end) in enumerate(zip([b"", *BOUNDS], [*BOUNDS, b""], strict=True))
]


def keys(number: int) -> list[bytes]:
    """Return one key per Region, each ending in `number`."""
    return [b"%c%d" % (letter, number) for letter in LETTERS]


@pytest.fixture
def nights(tmp_path: Path) -> Nights:
    made = Nights(tmp_path, batch_size=1)
    made.store.set_regions(REGIONS)
    made.store.write_region_map(tmp_path / "pd.json")
    made.options["load_regions"] = regions_from(tmp_path / "pd.json")
    return made


def begin(nights: Nights, name: str, minute: float, **options: Any) -> None:
    """Start a backup, and cancel it when only some of its ranges are finished."""
    given = {**nights.options, "name": name, "end_ts": at(minute), **options}
    report = cut_short(nights.store.path, nights.repository, **given)
    assert report.status == "cancelled"
    assert 0 < report.ranges.done < len(REGIONS)


def test_rows_imported_before_resuming_are_in_the_next_backup(
    nights: Nights,
) -> None:
    """Ranges that were done by then lack them, and timestamps tell nothing of them."""
    nights.options["gc_safe_point"] = 1
    for key in keys(0):
        nights.put(key, 1, LONG)
    nights.store.flush()
    nights.back_up("one", 2)
    for key in keys(1):
        nights.put(key, 3)
    begin(nights, "two", 5)
    nights.ingest(1.5, b"imported", keys(2))
    nights.back_up("two", 5, resume=True)
    nights.put(b"a9", 8)
    nights.back_up("three", 9)
    assert nights.shown("three") == nights.there


def test_writes_after_end_ts_do_not_affect_a_resumed_backup(nights: Nights) -> None:
    for key in keys(0):
        nights.put(key, 1)
    nights.back_up("one", 2)
    for key in keys(0):
        nights.put(key, 3, LONG)
    there = nights.there
    begin(nights, "two", 5)
    for key in keys(0):
        nights.delete(key, 6)
    nights.back_up("two", 5, resume=True)
    assert nights.shown("two") == there
    nights.back_up("three", 9)
    assert nights.shown("three") == {}


def take_up(nights: Nights, name: str, minute: float, *given: object) -> Outcome:
    return bkctl(
        "backup",
        "--db",
        nights.store.path,
        "--region-map",
        nights.folder / "pd.json",
        "--storage",
        nights.repository,
        "--incremental",
        "--end-ts",
        at(minute),
        "--name",
        name,
        "--progress",
        "none",
        "--jobs",
        1,
        *given,
    )


def test_resumed_backup_requires_its_original_base(nights: Nights) -> None:
    """Prune leaves that where it is; what it was merged into since is another one."""
    for number in range(2):
        for key in keys(number):
            nights.put(key, number * 2 + 1)
        nights.back_up(f"b{number}", number * 2 + 2)
    nights.delete(b"a0", 5)
    begin(nights, "last", 6)
    begin(nights, "other", 6)
    repository = nights.repository
    assert bkctl("prune", "--keep-last", 1, "--storage", repository).code == 0
    assert take_up(nights, "last", 6, "--resume").code == 0
    assert nights.shown("last") == nights.there
    assert bkctl("delete", "last", "--storage", repository).code == 0
    assert bkctl("merge", "b1", "--storage", repository, "--name", "merged").code == 0
    refused = take_up(nights, "other", 6, "--resume")
    assert refused.code == 2
    assert "was started with base 'b1', but this run has 'merged'" in refused.stderr
    assert take_up(nights, "anew", 6).code == 0
    assert nights.shown("anew") == nights.there


def test_resumed_rawkv_backup_is_of_a_single_store_state(tmp_path: Path) -> None:
    """They have no timestamps that would tell what was there before."""
    store, repository = tmp_path / "store", tmp_path / "repo"
    options = {"is_raw": True, "end_ts": at(5), "name": "b", "batch_size": 1}

    def fill(value: bytes) -> None:
        with TikvStore(store) as tikv:
            tikv.set_regions(REGIONS, is_raw=True)
            tikv.write_region_map(tmp_path / "store.regions.json")
            for key in keys(0):
                tikv.put_raw(key, value)

    fill(b"first")
    assert cut_short(store, repository, **options).status == "cancelled"
    fill(b"second")
    assert backup(store, repository, resume=True, **options).status == "ok"
    assert set(chain_shows(repository, "b").values()) == {b"second"}


@pytest.mark.parametrize("rounds", [0, 3])
def test_checkpoints_are_discarded_if_the_store_was_reverted(nights: Nights, rounds: int) -> None:
    """What earlier runs read was never written, as far as the older copy knows."""
    for key in keys(0):
        nights.put(key, 1)
    nights.store.close()
    copy = shutil.copytree(nights.store.path, nights.folder / "copy")
    nights.store = TikvStore(nights.store.path)
    for key in keys(0):
        nights.put(key, 2, b"given up")
    begin(nights, "one", 5)
    nights.store.close()
    shutil.rmtree(nights.store.path)
    copy.rename(nights.store.path)
    if rounds:
        nights.store = TikvStore(nights.store.path)
    for number in range(rounds):
        for key in keys(number):
            nights.put(key, 3 + number / 10, b"since")
    there = nights.there
    taken = take_up(nights, "one", 5, "--resume")
    assert taken.code == 0
    assert "was replaced with an older copy" in taken.stderr
    assert nights.shown("one") == there


def test_corrupt_base_is_harmless_where_all_rows_are_deleted(
    nights: Nights,
) -> None:
    """Those ranges are taken in full, of which there is no file then."""
    for key in keys(0):
        nights.put(key, 1)
    nights.back_up("one", 2)
    for region in (2, 4):
        [path] = (nights.repository / "one").glob(f"1_{region}_*.sst")
        path.write_bytes(bytes(path.stat().st_size))
    for key in (b"a0", b"b0"):
        nights.delete(key, 3)
        nights.store.collect_garbage(key, at(4))
    begin(nights, "two", 5)
    nights.back_up("two", 5, resume=True)
    assert nights.shown("two") == nights.there
    target = nights.folder / "restored"
    done = bkctl("restore", "two", "--storage", nights.repository, "--to", target)
    assert done.code == 0, done.stderr
    assert store_shows(target) == nights.there
