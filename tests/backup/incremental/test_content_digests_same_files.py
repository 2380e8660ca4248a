"""Test that a range is not scanned if its large SST files are unchanged since the base backup."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.mvcc.scan import changed_scan
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.regions.region_map import RegionMap
from bkctl.source.worker import txn_range
from tests.regions.maps import txn_region
from tests.support.backup_schedule import Nights, at
from tests.support.inline_execution import inline

REGIONS = RegionMap.build([txn_region(1, b"", b"m"), txn_region(2, b"m", b"")])


class Scans:
    """Records the start key of each scan that a backup opens."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.found: list[bytes] = []

        def scanner(database: object, lower: bytes, *rest: object, **options: object) -> object:
            self.found.append(lower)
            return EntryScanner(database, lower, *rest, **options)  # type: ignore[arg-type]

        for module in (txn_range, changed_scan):
            patch.setattr(module, "EntryScanner", scanner)

    @property
    def regions(self) -> set[int]:
        """The IDs of the Regions that were scanned since this property was last read."""
        begun, self.found = self.found, []
        return {1 if lower < b"zm" else 2 for lower in begun}


@pytest.fixture
def nights(tmp_path: Path) -> Nights:
    """A store of two regions, each in a file of its own."""
    made = Nights(tmp_path, load_regions=lambda source: (REGIONS, []))
    for name, end in ((b"a", b"m"), (b"n", b"zz")):
        for number in range(20):
            made.put(name + b"%02d" % number, 1)
        made.compact(name, end)
    return made


def test_only_ranges_whose_large_files_changed_are_scanned(
    nights: Nights, monkeypatch: pytest.MonkeyPatch
) -> None:
    with inline():
        scans = Scans(monkeypatch)
        nights.back_up("one", 10)
        assert scans.regions == {1, 2}

        nights.delete(b"n05", 12)
        nights.store.collect_garbage(b"n05", at(15))
        nights.compact(b"n", b"zz")
        nights.restart()
        nights.back_up("two", 20)
        assert scans.regions == {2}
        assert nights.shown() == nights.there

        nights.put(b"a03", 25, b"new")  # and one that only reaches over the second region
        nights.put(b"zz", 25, b"new")
        nights.restart()
        assert nights.back_up("three", 30).total_kvs == 2
        assert scans.regions == set()
        assert nights.shown() == nights.there

        nights.restart()
        nights.back_up("four", 40)
        assert scans.regions == set()
        assert nights.shown() == nights.there


def test_files_that_have_later_versions_are_read_again(
    nights: Nights, monkeypatch: pytest.MonkeyPatch
) -> None:
    with inline():
        scans = Scans(monkeypatch)
        nights.put(b"a00", 15, b"later")
        nights.back_up("one", 10)
        nights.restart()
        assert scans.regions == {1, 2}
        nights.back_up("two", 20)
        assert 1 in scans.regions
        assert nights.shown() == nights.there
