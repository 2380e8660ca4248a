"""Fingerprint the SST files of a key range: if the files are unchanged, so are the records.

    files      |-a-----|  |-b------|-c--|       d has keys on both sides of the range, none in it
                 |-d-|            |-d-|
    range              |-------------|          b, c

Files that span the range but have no keys in it are ignored. Otherwise the range would appear
changed whenever an upper-level file, which spans many ranges, is rewritten.
"""

from __future__ import annotations

from bisect import bisect_left
from hashlib import blake2b

from bkctl.errors import CorruptionError, StorageError
from bkctl.store.db.database import Database
from bkctl.store.format.manifest import LiveFile
from bkctl.store.scan.decoded_blocks import UnreadableError, records
from bkctl.store.scan.table_cache import SstTable

SIZE = 16
# A smaller range is as quick to read as to fingerprint.
_WORTH_IT = 1 << 20
_FEW_BLOCKS = 2
# Above this number all files are included: checking each would take as long as reading the range.
_MANY_FILES = 64


def fingerprint_range_files(database: Database, family: str, lower: bytes, upper: bytes) -> bytes:
    """Return a hash of the SST files that hold a column family's records in `[lower, upper)`.

    If two backups get the same hash, the records in the range are unchanged. Return b"" if the
    range is so small that reading it is as fast, or if the files cannot be determined.
    """
    if database.hidden is not None:
        return b""
    try:
        tables = database.tables(family)
        reaching = [file for run in tables.runs(family, lower, upper) for file in run.files]
        if sum(_stored_bytes(tables.open(file), lower, upper) for file in reaching) < _WORTH_IT:
            return b""
        if len(reaching) <= _MANY_FILES:
            reaching = [f for f in reaching if _has_records(tables.open(f), f, lower, upper)]
        identities = sorted(tables.open(file).identity for file in reaching)
    except (UnreadableError, CorruptionError, StorageError, OSError):
        return b""  # the scan of the records will report the error
    return blake2b(b"".join(identities), digest_size=SIZE).digest()


def _stored_bytes(table: SstTable, lower: bytes, upper: bytes) -> int:
    first, stop = table.blocks(lower, upper)
    return table.stored_bytes(first, stop) if first < stop else 0


def _has_records(table: SstTable, file: LiveFile, lower: bytes, upper: bytes) -> bool:
    if lower <= file.smallest_key < upper or lower <= file.largest_key < upper:
        return True
    first, stop = table.blocks(lower, upper)
    if stop - first > _FEW_BLOCKS:
        return True  # all keys of the middle blocks are inside the range
    for number in range(first, stop):
        keys = records([table.read(number, number + 1, 1)]).keys
        found = bisect_left(range(len(keys)), lower, key=keys.__getitem__)
        if found < len(keys) and keys[found] < upper:
            return True
    return False
