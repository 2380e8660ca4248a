"""Read and count stored data in the simplest way, for tests that examine small files."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext

from bkctl.codec.crc64 import crc64
from bkctl.codec.memcomparable import decode
from bkctl.codec.stream import ByteStream, read_bytes
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupMeta, read_meta
from bkctl.sst.read.reader import SstReader
from bkctl.storage.stored import StoredObject


def _no_object(name: str) -> bytes:
    raise AssertionError(f"the metadata refers to the file {name}")


def decode_meta(
    data: bytes, source: str, read_object: Callable[[str], bytes] = _no_object
) -> BackupMeta:
    """Parse an unencrypted backupmeta; `read_object` returns a further metadata file by name."""
    return read_meta(
        StoredObject.of_bytes(data),
        source,
        lambda name, iv: nullcontext(StoredObject.of_bytes(read_object(name))),
    )


def decode_report(data: bytes, source: str) -> Report:
    """Parse the contents of a report.json."""
    return Report.read(ByteStream(read_bytes(data), 0, len(data)), source)


def block_entries(
    sst: SstReader, trailers: list[int] | None = None
) -> Iterator[tuple[int, list[bytes], list[bytes]]]:
    """Yield the offset, user keys and values of each data block.

    Without `trailers`, only values are accepted. With it, the list has the trailers of the records
    of the block that was just yielded.
    """
    if trailers is None:
        sst.check_values_only()
    for entry in sst._data_index():
        if trailers is not None:
            trailers.clear()
        yield entry.handle.offset, *sst.read_entries(entry.handle, trailers)


def count_record(counted: Accounting, encoded_key: bytes, value: bytes) -> None:
    """Add one record with a memcomparable key to the counts and checksum in `counted`."""
    key = decode(encoded_key)
    counted.total_kvs += 1
    counted.total_bytes += len(key) + len(value)
    counted.crc64xor ^= crc64(key + value)
