"""Define the interface of a planned source for its consumers, and implement it for stores.

`bkctl.source.chain` provides it for a backup chain.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Protocol

from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.split_ranges import Sizes
from bkctl.source.model.context import StoreReads
from bkctl.source.scan.retry.omission import allow_omission, has_unreadable_keys
from bkctl.source.scan.run import scan_plan
from bkctl.store.scan.table_cache import Tables
from bkctl.store.snapshot.probe_process import SnapshotInspector

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.regions.spans import Span
    from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
    from bkctl.source.model.context import Reading, ReadPlan, RunContext
    from bkctl.source.model.output import ScanOutput
    from bkctl.source.model.scope import Scope
    from bkctl.source.results import RangeFailure, RunResult

__all__ = ["PlannedSource", "PlannedStores", "allow_omission", "has_unreadable_keys", "scan_plan"]

_LARGE, _SMALL = 64 << 20, 256 << 10


class Estimates:
    """Estimates the sizes of a store's key ranges, opening files only when necessary.

    A large range is estimated from the sizes of the SST files in it. A small range may share files
    with other ranges, so its blocks are found through the SST indexes; if there are only a few, its
    records are read.
    """

    def __init__(self, reads: StoreReads) -> None:
        self._reads = reads
        self._file_sizes = Sizes(reads.files, reads.blobs)
        self._tables: Tables | None = None
        self._inspector: SnapshotInspector | None = None

    def of(self, brange: BackupRange) -> int:
        """Return the approximate size of a key range in bytes."""
        from_files = self._file_sizes.of(brange)
        if from_files >= _LARGE or self._reads.snapshot.place:
            return from_files
        lower, upper = brange.data_start_key, brange.data_end_key
        found = sum(self._block_bytes(family, lower, upper) for family in ("write", "default"))
        return self._record_bytes(lower, upper) if found < _SMALL else found

    def close(self) -> None:
        """Close the SST files and stop the subprocess that were needed for estimates."""
        for each in (self._tables, self._inspector):
            if each is not None:
                each.close()
        self._tables = self._inspector = None

    def _block_bytes(self, family: str, lower: bytes, upper: bytes) -> int:
        """Return the total size of the SST blocks that may contain keys in `[lower, upper)`."""
        if self._tables is None:
            self._tables = Tables(self._reads.snapshot.db_dir)
        found = 0
        for run in self._tables.runs(family, lower, upper):
            for file in run.files:
                if lower <= file.smallest_key and file.largest_key < upper:
                    found += file.size
                else:
                    table = self._tables.open(file)
                    found += table.stored_bytes(*table.blocks(lower, upper)) if len(table) else 0
        return found

    def _record_bytes(self, lower: bytes, upper: bytes) -> int:
        """Scan `[lower, upper)`, and return the total size of its keys and values."""
        if self._inspector is None:
            self._inspector = SnapshotInspector()
            self._inspector.open(self._reads.snapshot.db_dir, self._reads.snapshot.source)
        return sum(self._inspector.size(family, lower, upper) for family in ("write", "default"))


class PlannedSource(Protocol):
    """Stores or a backup chain as of a timestamp, with the key ranges to read."""

    @property
    def scope(self) -> Scope:
        """The timestamp to read at, and whether the data is transactional or RawKV."""

    @property
    def ranges(self) -> Sequence[BackupRange]:
        """The key ranges to read, in key order."""

    @property
    def refused(self) -> Sequence[RangeFailure]:
        """The key ranges that are known to fail, each with the reason."""

    @property
    def lost(self) -> Sequence[UncoveredKeys]:
        """The keys that are skipped because of corruption. A scan can report more."""

    @property
    def omitted(self) -> Sequence[UncoveredKeys]:
        """The keys that a partial backup does not have, because its stores had lost them."""

    @property
    def uncertain(self) -> Sequence[UncoveredKeys]:
        """The keys that are read, but whose rows may be missing, outdated or deleted."""

    def size_of(self, brange: BackupRange) -> int:
        """Estimate the stored bytes of a key range."""

    def scan(self, output: ScanOutput, finished: Iterable[Span], context: RunContext) -> RunResult:
        """Scan the keys that are not `finished` into `output`; return the files and failures."""


class PlannedStores:
    """Open stores, together with the key ranges to read from them.

    The caller must call `close` if it has estimated the sizes of ranges.
    """

    def __init__(self, reading: Reading, read: ReadPlan) -> None:
        self._reading, self._read = reading, read
        self.scope, self.ranges, self.refused = reading.scope, read.ranges, read.refused
        self.lost, self.uncertain = read.lost, read.uncertain
        self.omitted: Sequence[UncoveredKeys] = ()
        self._estimates = [Estimates(each) for each in read.reads]

    def size_of(self, brange: BackupRange) -> int:
        return self._estimates[brange.store_index].of(brange)

    def scan(self, output: ScanOutput, finished: Iterable[Span], context: RunContext) -> RunResult:
        return scan_plan(self._reading, self._read, output, finished, context)

    def close(self) -> None:
        """Close the files that were opened to estimate sizes."""
        for each in self._estimates:
            each.close()
