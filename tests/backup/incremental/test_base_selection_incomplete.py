"""Test that a backup with fewer keys never replaces a complete one as base, latest or in prune.

The same applies to backups with another encryption key, with other tables, or without a base.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from examples.tikv_store import TikvStore
from tests.support.backup_schedule import at, by_timestamps, chain_shows, store_shows
from tests.support.console import Outcome, bkctl
from tests.tidb.made import row_key
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

BOTH = [(2, b"", b"m", 5), (4, b"m", b"", 5)]
LEFT = BOTH[:1]
"""The regions, and those that are left here once the other has moved away."""


def commit(store: TikvStore, key: bytes, minute: float, value: bytes = b"v") -> None:
    store.must_prewrite_put(key, value, key, at(minute) - 1)
    store.must_commit(key, at(minute) - 1, at(minute))


class Site:
    """A store with two Regions, and a repository for its backups by the command line."""

    def __init__(self, folder: Path) -> None:
        self.store, self.repository = folder / "store", folder / "repo"
        with TikvStore(self.store) as store:
            store.set_regions(BOTH)
            for key in (b"a0", b"z0"):
                commit(store, key, 1)

    def change(self, minute: float, *keys: bytes) -> None:
        with TikvStore(self.store) as store:
            for key in keys:
                commit(store, key, minute, b"%d" % minute)

    def move(self, regions: list[tuple[int, bytes, bytes, int]]) -> None:
        with TikvStore(self.store) as store:
            for number in (2, 4):
                store._families["raft"].delete(b"\x01\x03" + number.to_bytes(8, "big") + b"\x01")
            store.set_regions(regions)

    def back_up(self, name: str, minute: float, *given: object) -> Outcome:
        return bkctl(
            "backup",
            "--db",
            self.store,
            "--region-map",
            "store",
            "--storage",
            self.repository,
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

    def run(self, command: str, *given: object) -> Outcome:
        return bkctl(command, *given, "--storage", self.repository)

    @property
    def names(self) -> set[str]:
        return {path.name for path in self.repository.iterdir() if (path / "backupmeta").exists()}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    """Return a site whose incremental backups find changes by timestamp wherever possible.

    A comparison with the base backup would find its missing keys, and hide a wrong choice of base.
    """
    monkeypatch.setattr("bkctl.source.plan.build_plan.since_base", by_timestamps)
    return Site(tmp_path)


def test_a_full_backup_with_gaps_does_not_become_the_base_of_another_chain(site: Site) -> None:
    assert site.back_up("base", 3).code == 0
    site.change(4, b"a1", b"z1")
    assert site.back_up("next", 5, "--incremental").code == 0
    there = store_shows(site.store)
    site.move(LEFT)
    assert site.back_up("gaps", 3, "--allow-gaps").code == 0
    assert chain_shows(site.repository, "next") == there
    assert site.run("prune", "--keep-last", 1).code == 0
    assert {"base", "next"} <= site.names
    assert chain_shows(site.repository) == there


def test_latest_is_the_newest_backup_that_has_all_keys(site: Site) -> None:
    assert site.back_up("whole", 3).code == 0
    there = store_shows(site.store)
    site.move(LEFT)
    assert site.back_up("gaps", 5, "--allow-gaps").code == 0
    assert chain_shows(site.repository) == there
    assert chain_shows(site.repository, "latest") == there
    assert site.run("prune", "--keep-last", 1).code == 0
    assert site.names == {"whole", "gaps"}


def test_region_that_returns_to_the_store_is_complete_again(site: Site) -> None:
    """What it has of the time in which it was elsewhere came with it."""
    assert site.back_up("one", 3, "--incremental").code == 0
    site.move(LEFT)
    site.change(4, b"a1")
    assert site.back_up("two", 5, "--incremental", "--allow-gaps").code == 0
    assert site.run("merge", "two", "--name", "merged", "--allow-gaps").code == 0
    site.move(BOTH)
    site.change(4.5, b"z1")
    site.change(6, b"a2")
    assert site.back_up("three", 7, "--incremental").code == 0
    assert chain_shows(site.repository, "three") == store_shows(site.store)
    assert chain_shows(site.repository) == store_shows(site.store)


KEYS = [("--crypter.method", "aes256-ctr", "--crypter.key", digits * 32) for digits in ("11", "22")]
FIRST, SECOND = (Cipher("aes256-ctr", bytes.fromhex(given[-1])) for given in KEYS)


def test_each_encryption_key_has_a_chain_of_its_own(site: Site, tmp_path: Path) -> None:
    """Also once the first one is used again."""
    for name, key in ("first", FIRST), ("second", SECOND):
        (tmp_path / name).write_text(key.key.hex())
    one, two = (("--crypter.key-file", tmp_path / name) for name in ("first", "second"))
    rotations = (*KEYS[0][:2], *two, *one), (*KEYS[0][:2], *one, *two)
    for number, given in enumerate((KEYS[0], *rotations, ("--crypter.method", "plaintext"))):
        site.change(number * 2 + 2, b"a%d" % number)
        done = site.back_up(f"b{number}", number * 2 + 3, "--incremental", *given)
        assert done.code == 0, done.stderr
        cipher = (FIRST, SECOND, FIRST, None)[number]
        assert chain_shows(site.repository, f"b{number}", cipher) == store_shows(site.store)
        base = ("a full backup", "a full backup", "builds on b0", "a full backup")
        assert base[number] in done.stdout


def test_incremental_backup_without_a_base_cannot_be_restored(site: Site) -> None:
    assert site.back_up("base", 3).code == 0
    site.change(4, b"a1")
    done = site.back_up("orphan", 6, "--start-ts", at(3.5))
    assert done.code == 8
    assert "no complete backup of this data ends at --start-ts" in done.stderr
    assert "key range" not in done.stderr
    assert site.run("restore", "orphan", "--to", site.store.with_name("out")).code != 0
    assert site.back_up("next", 7, "--incremental").code == 0
    assert chain_shows(site.repository, "next") == store_shows(site.store)


def test_a_narrower_key_range_is_named_as_the_reason_for_a_missing_base(site: Site) -> None:
    assert site.back_up("wide", 3).code == 0
    done = site.back_up("narrow", 6, "--start-ts", at(3), "--end-key", b"m".hex())
    assert done.code == 8
    assert "is missing; wide ends at --start-ts, but has another key range" in done.stderr


def test_prune_keeps_the_newest_backup_of_each_table_filter(tmp_path: Path) -> None:
    store, tidb = opened(tmp_path / "store")
    tidb.create_database("shop")
    for name in ("customers", "orders"):
        table = tidb.create_table("shop", name)
        tidb.put(row_key(table["id"], b"\x80" + bytes(7)), b"row")
    ts = tidb.mark()
    store.close()
    repository = tmp_path / "repo"
    chosen = {"all": "shop.*", "orders": "shop.orders", "again": "shop.orders"}
    for number, (name, tables) in enumerate(chosen.items()):
        done = bkctl(
            "backup",
            "--db",
            tmp_path / "store",
            "--region-map",
            "none",
            "--progress",
            "none",
            "--storage",
            repository,
            "--name",
            name,
            "--end-ts",
            ts + number,
            "--filter",
            tables,
        )
        assert done.code == 0, done.stderr
    assert bkctl("prune", "--keep-last", 1, "--storage", repository).code == 0
    left = {path.name for path in repository.iterdir() if (path / "backupmeta").exists()}
    assert left == {"all", "again"}


def test_chain_continues_after_it_is_moved_and_renamed(site: Site) -> None:
    for number in range(2):
        site.change(number * 2 + 2, b"a%d" % number)
        assert site.back_up(f"b{number}", number * 2 + 3, "--incremental").code == 0
    source, site.repository = site.repository, site.repository.with_name("elsewhere")
    assert bkctl("copy", source, site.repository).code == 0
    for name in ("b0", "b1"):
        (site.repository / name).rename(site.repository / f"old-{name}")
    site.change(8, b"a0", b"z0")
    assert "builds on old-b1" in site.back_up("last", 9, "--incremental").stdout
    assert site.run("prune", "--keep-last", 1).code == 0
    assert len(site.names) == 3
    assert chain_shows(site.repository) == store_shows(site.store)
