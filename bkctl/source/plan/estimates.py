"""Estimate the size of a key range in a store."""

from __future__ import annotations

from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.split_ranges import Sizes
from bkctl.source.model.context import StoreReads
from bkctl.store.scan.table_cache import Tables
from bkctl.store.snapshot.probe_process import SnapshotInspector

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
        if from_files >= _LARGE or self._reads.view.place:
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
            self._tables = Tables(self._reads.view.db_dir)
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
            self._inspector.open(self._reads.view.db_dir, self._reads.view.source)
        return sum(self._inspector.size(family, lower, upper) for family in ("write", "default"))
