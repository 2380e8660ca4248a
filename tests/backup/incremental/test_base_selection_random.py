"""Test that the newest backup of a chain matches the store after random operations.

Between backups, the store gets writes, GC, compactions, restarts and imports. The repository is
merged, copied and pruned, and its directories are renamed. Regions may move to other stores for a
backup or two; a backup has only the Regions on this store.

This is a soak test: each operation also has its own tests.
"""

from __future__ import annotations

import random
from itertools import product
from pathlib import Path

import pytest

from bkctl.keys import KeyRange, KeySet
from tests.support.backup_schedule import LONG, Nights, Pairs, at
from tests.support.console import bkctl
from tests.support.soak import some
from tests.support.take_backup import regions_from

pytestmark = pytest.mark.thorough

KEYS = [b"k%02d" % number for number in range(30)]
REGIONS = [(2, b"", b"k10", 5), (4, b"k10", b"k20", 5), (6, b"k20", b"", 5)]


class Life:
    """Applies random operations to a store and to its backup repository."""

    def __init__(self, nights: Nights, rng: random.Random, *, is_held: bool) -> None:
        self.nights, self.rng, self.is_held = nights, rng, is_held
        self.minute, self.last_end = 1.0, 1.0
        self.regions = REGIONS

    def day(self) -> None:
        happenings = [self.write] * 12 + [self.collect, self.import_rows, self.settle]
        if not self.is_held:
            happenings.append(self.drop)
        for _ in range(self.rng.randint(1, 25)):
            self.rng.choice(happenings)()

    def move(self) -> None:
        """Choose at random which Regions the store has at the next backup."""
        self.regions = self.rng.choice((REGIONS, self.rng.sample(REGIONS, 2)))

    def back_up(self, name: str) -> None:
        self.minute += 1
        self.nights.store.set_regions(self.regions)
        self.nights.store.write_region_map(self.nights.folder / "pd.json")
        self.nights.back_up(
            name,
            self.minute,
            gc_safe_point=at(self.last_end) if self.is_held else None,
            load_regions=regions_from(self.nights.folder / "pd.json"),
            allow_gaps=True,
        )
        self.last_end = self.minute

    @property
    def there(self) -> Pairs:
        """The visible key-value pairs in the Regions that the store currently has."""
        here = KeySet.of(KeyRange(start, end) for _, start, end, _ in self.regions)
        return {key: value for key, value in self.nights.there.items() if key in here}

    def write(self) -> None:
        self.minute += 1
        key = self.rng.choice(KEYS)
        if self.rng.random() < 0.3:
            self.nights.delete(key, self.minute)
        else:
            value = self.rng.choice((b"", LONG)) + b"%d" % self.minute
            self.nights.put(key, self.minute, value)

    def collect(self) -> None:
        """Run GC at a random safe point; with `is_held`, not beyond the last backup's end."""
        newest = self.last_end if self.is_held else self.minute
        safe_point = at(self.rng.uniform(0, newest))
        for key in self.rng.sample(KEYS, 20):
            self.nights.store.collect_garbage(key, safe_point)

    def import_rows(self) -> None:
        keys = self.rng.sample(KEYS, 3)
        self.nights.ingest(self.rng.uniform(1, self.minute), b"imported", keys)

    def drop(self) -> None:
        start, end = sorted(self.rng.sample(KEYS, 2))
        self.nights.drop(start, end)

    def settle(self) -> None:
        settle = self.rng.choice(
            (self.nights.store.flush, self.nights.store.compact, self.nights.restart)
        )
        settle()

    def tend(self, newest: str) -> str:
        """Merge, copy, rename or prune backups at random; return the newest backup's name."""
        repository = self.nights.repository
        what = self.rng.choice(("", "merge", "copy", "rename", "prune"))
        name = newest
        if what == "merge":
            name = f"{newest}-merged"
            done = bkctl("merge", newest, "--storage", repository, "--name", name, "--allow-gaps")
            name = name if (repository / name).exists() else newest
        elif what == "copy":
            self.nights.repository = repository.with_name(f"{repository.name}-2")
            done = bkctl("copy", repository, self.nights.repository, newest)
        elif what == "rename":
            name = f"{newest}-renamed"
            (repository / newest).rename(repository / name)
            return name
        elif what == "prune":
            done = bkctl("prune", "--keep-last", 1, "--storage", repository)
        else:
            return newest
        assert done.code == 0, (what, done.stderr)
        return name


@pytest.mark.parametrize(("seed", "is_held"), some(soak=tuple(product(range(200), (True, False)))))
def test_newest_backup_matches_the_store(tmp_path: Path, seed: int, is_held: bool) -> None:
    rng = random.Random(seed)
    nights = Nights(tmp_path, sst_max_size=rng.choice((1, 1 << 20)))
    life = Life(nights, rng, is_held=is_held)
    for number in range(4):
        life.day()
        if seed % 2:
            life.move()
        life.back_up(name := f"night-{number}")
        assert nights.shown(name) == life.there
        name = life.tend(name)
        assert nights.shown(name) == life.there
        if life.regions == REGIONS:
            assert nights.shown() == life.there
