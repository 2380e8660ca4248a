"""A simulated store's directory, and the changes to it that bypass transactions.

GC, dropped tables, ingested files, and added or removed Regions leave no record of their own:
RocksDB simply has different data afterwards.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Iterable
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import rocksdict

from bkctl.codec.memcomparable import encode
from examples.tikv_store import SHORT_VALUE_MAX, TikvStore
from tests.support.inline_execution import IN_USE
from tests.system.simulation.clock import Clock
from tests.system.simulation.truth import Version

_MAX_TS = (1 << 64) - 1
_DATA = ("default", "lock", "write")
Region = tuple[int, bytes, bytes, int]
"""As `TikvStore.set_regions` takes it."""


class Store:
    """A simulated store, open or closed, whose file times follow the simulated `clock`."""

    def __init__(self, path: Path, clock: Clock) -> None:
        self.path, self._clock = path, clock
        self._regions: list[Region] = []
        self._tikv: TikvStore | None = None
        self._files = 0

    @property
    def tikv(self) -> TikvStore:
        """The store, opened if it was closed."""
        if self._tikv is None:
            self._tikv = TikvStore(self.path)
            for family in self._tikv._families.values():
                # When RocksDB finds time for it would not be the same in each run.
                family.set_options({"disable_auto_compactions": "true"})
            IN_USE.add(self.path)
            self._tikv.set_regions(self._regions)
        return self._tikv

    def close(self) -> None:
        if self._tikv is not None:
            self._tikv.close()
            self._tikv = None
            IN_USE.discard(self.path)
            self.date_files()

    def date_files(self) -> None:
        """Set the modification time of the store's new files to the simulated time."""
        self._clock.date_files(self.path)

    def set_regions(self, regions: list[Region]) -> None:
        if regions != self._regions:
            self.tikv.set_regions(regions)
            self._regions = regions

    def put_at_once(self, key: bytes, version: Version) -> None:
        """Write a version without a lock, as a one-phase commit does."""
        for family, record_key, value in records_of(key, version):
            self._family(family)[record_key] = value

    def remove(self, key: bytes, versions: Iterable[Version]) -> None:
        """Delete the records of some versions of a key, as GC does."""
        for version in versions:
            for family, record_key, _ in records_of(key, version):
                self._family(family).delete(record_key)

    def vanish(self, start: bytes, end: bytes, *, one_by_one: bool) -> None:
        """Delete all records in a key range, one by one or with a range tombstone.

        An empty end is infinity.
        """
        first, last = b"z" + encode(start), b"z" + encode(end) if end else b"{"
        for name in _DATA:
            family = self._family(name)
            if not one_by_one:
                family.delete_range(first, last)
                continue
            there = (key for key in family.keys(from_key=first) if isinstance(key, bytes))
            for key in list(takewhile(last.__gt__, there)):
                family.delete(key)

    def ingest(self, versions: Iterable[tuple[bytes, Version]]) -> None:
        """Write versions to SST files, and ingest those into the store."""
        records = sorted(each for key, version in versions for each in records_of(key, version))
        for family in _DATA:
            own = [(key, value) for name, key, value in records if name == family]
            if own:
                self._files += 1
                path = self.path.parent / f"made-{self._files}.sst"
                writer = rocksdict.SstFileWriter(rocksdict.Options(raw_mode=True))
                writer.open(str(path))
                for key, value in own:
                    writer[key] = value
                writer.finish()
                self._family(family).ingest_external_file([str(path)])
                path.unlink()

    def flush(self, families: Iterable[str], *, compacts: bool) -> None:
        """Flush the memtables of `families`, and compact them if `compacts` is set."""
        for name in families:
            self._family(name).flush()
            if compacts:
                self._family(name).compact_range(None, None)

    def lose_power(self, dice: random.Random) -> None:
        """Simulate a power failure that truncates the last write in the WAL."""
        cut = self.path.with_name("cut")
        self.copy_to(cut)
        self.close()
        log = max(cut.glob("*.log"))
        size = log.stat().st_size
        os.truncate(log, max(0, size - dice.randint(1, 20)))
        shutil.rmtree(self.path)
        cut.rename(self.path)
        TikvStore(self.path).close()

    def copy_to(self, target: Path) -> Path:
        """Copy the store's directory to `target`, in the state that a kill would leave."""
        self.date_files()
        while True:
            shutil.rmtree(target, ignore_errors=True)
            before = set(os.listdir(self.path))
            with suppress(shutil.Error):  # a compaction has removed a file just now
                shutil.copytree(self.path, target)
                if before == set(os.listdir(self.path)):
                    return target

    def _family(self, name: str) -> rocksdict.Rdict:
        return self.tikv._families[name]


def records_of(key: bytes, version: Version) -> list[tuple[str, bytes, bytes]]:
    """The records of a version: family, key, value."""
    data_key = b"z" + encode(key)
    head = (b"D" if version.value is None else b"P") + _varint(version.start_ts)
    value = version.value
    is_long = value is not None and len(value) > SHORT_VALUE_MAX
    if value is not None and not is_long:
        head += b"v" + bytes([len(value)]) + value
    found = [("write", data_key + _inverse(version.commit_ts), head)]
    if value is not None and is_long:
        found.append(("default", data_key + _inverse(version.start_ts), value))
    return found


def lock_of(key: bytes, start_ts: int) -> tuple[bytes, bytes]:
    """The record of a lock that puts a short value: its key and its value."""
    primary = _varint(2 * len(key)) + key
    return b"z" + encode(key), b"P" + primary + _varint(start_ts) + _varint(3000) + b"v\x01x"


def _inverse(ts: int) -> bytes:
    return (_MAX_TS - ts).to_bytes(8, "big")


def _varint(number: int) -> bytes:
    out = b""
    while number > 127:
        out, number = out + bytes([number & 127 | 128]), number >> 7
    return out + bytes([number])
