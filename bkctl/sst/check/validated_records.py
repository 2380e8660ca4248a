"""Read the records of a key range from an SST file, validating each block that is read."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from bkctl.sst.check.validation import BlockRecords, SstCheck
from bkctl.sst.format.corruption import FirstDamage
from bkctl.sst.format.index import IndexEntry
from bkctl.sst.read.reader import SstReader


def validated_records(
    sst: SstReader, lower: bytes, upper: bytes, batch_bytes: int
) -> Iterator[BlockRecords]:
    """Validate and yield the records of the data blocks that may hold keys in `[lower, upper)`.

    A batch has about `batch_bytes` uncompressed bytes. Raise CorruptionError at the first problem
    in these blocks, in the two blocks next to them, or in the file's metadata.
    """
    check = SstCheck(sst, FirstDamage(sst.name))
    sst.check_values_only()
    return check.records(_overlapping(check.index(), lower, upper), batch_bytes)


def _overlapping(entries: Iterator[IndexEntry], lower: bytes, upper: bytes) -> Iterator[IndexEntry]:
    """Yield the SST index entries for `[lower, upper)`, plus the entry before and the entry after.

    A corrupt index key could hide records of the range in those adjacent blocks, so the caller must
    check them too.
    """
    before: list[IndexEntry] = []
    for entry in entries:
        if entry.separator < lower:
            before = [entry]
            continue
        yield from (*before, entry)
        before = []
        if entry.separator >= upper:
            yield from islice(entries, 1)
            return
    yield from before
