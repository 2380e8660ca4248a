"""Test the limits on what bkctl occupies on a running store's volume."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.datadir.volume import Volume

GIB = 1 << 30


@pytest.mark.parametrize(
    ("size", "config", "capacity", "reserve"),
    [
        (1000, None, 1000, 50),
        (40, None, 40, 5),
        (10, None, 10, 1),
        (100, 'storage.reserve-space = "20GiB"', 100, 20),
        (100, 'storage.reserve-space = "20GB"', 100, 20),
        (100, 'storage.reserve-space = "0KiB"\nraftstore.capacity = "0KiB"', 100, 5),
        (1000, f'storage.reserve-space = {GIB}\nraftstore.capacity = "200GiB"', 200, 10),
        (40, 'storage.reserve-space = "much"\nraftstore.capacity = "1TiB"', 40, 5),
    ],
)
def test_the_reserve_follows_tikv(
    size: int,
    config: str | None,
    capacity: int,
    reserve: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((GIB, GIB, size, *[0] * 7)))
    if config is not None:
        (tmp_path / "last_tikv.toml").write_text(config)
    volume = Volume.of(tmp_path, read_tikv_config(tmp_path / "db"))
    assert (volume.capacity, volume.reserve) == (capacity * GIB, reserve * GIB)


@pytest.mark.parametrize("free_without_bkctl", range(52, 1000, 37))
def test_deleted_files_leave_tikv_half_of_its_room(free_without_bkctl: int) -> None:
    volume, total = Volume(Path(), 1000 * GIB, 50 * GIB), free_without_bkctl
    deleted = next(n for n in range(total) if volume.is_endangered((total - n) * GIB, n * GIB))
    assert total - deleted >= min(210, 50 + (total - 50) // 2) - 1
    assert deleted >= min(40, (total - 50) // 2)
    if total >= 250:  # PD does not start to move Regions away.
        assert total - deleted > 200


def test_a_full_volume_is_not_endangered_by_a_run_that_occupies_nothing() -> None:
    volume = Volume(Path(), 1000 * GIB, 50 * GIB)
    assert not volume.is_endangered(0, 0, 0)
    assert not volume.is_endangered(10 * GIB, 0, 1 << 20)
    assert volume.is_endangered(10 * GIB, 0, GIB)


def test_written_files_count_only_near_the_reserve() -> None:
    volume = Volume(Path(), 1000 * GIB, 50 * GIB)
    assert not volume.is_endangered(110 * GIB, 0, 400 * GIB)
    assert volume.is_endangered(90 * GIB, 0, 400 * GIB)
    assert not volume.is_endangered(90 * GIB, 0, 4 * GIB)
