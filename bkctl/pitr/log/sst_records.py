"""Read the records of an SST file that a log compaction wrote.

Its keys are those of the log, with a `z` in front. Its values are the same.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import DATA_PREFIX
from bkctl.pitr.log.metadata import LogPart
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.sst.read.reader import SstReader
from bkctl.storage.base import RandomReader
from bkctl.user_data import private_key

_CHUNK = 1 << 20
_LEAST_KEY = 18


def sst_records(part: LogPart, file: RandomReader) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the records of `part.keys`, or else all, in batches; raise CorruptionError if corrupt.

    Each block has a checksum. The file's SHA-256 is checked only if all records are wanted.
    """
    if file.size != part.file_size:
        raise CorruptionError(f"it has {file.size} bytes, not {part.file_size}")
    if part.keys is None and HashingReader(file).digest() != part.info.sha256:
        raise CorruptionError("its SHA-256 does not match the metadata")
    start, end = (DATA_PREFIX + key for key in part.keys or (b"", b"\xff"))
    batch, size = [], 0
    for key, value in SstReader(file, "SST format").entries(start if part.keys else None):
        if len(key) < _LEAST_KEY or not key.startswith(DATA_PREFIX):
            raise CorruptionError(f"the key {private_key(key)} is not a data key of TiKV")
        if key >= end:
            break
        batch.append((key[1:], value))
        if (size := size + len(key) + len(value)) >= _CHUNK:
            yield batch
            batch, size = [], 0
    yield batch
