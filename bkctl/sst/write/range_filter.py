"""Copy the records in a key range from an SST file to a new SST file.

A partial restore needs this for the files at the edges of the range, which hold other keys too.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.codec.strings import ByteStrings
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from bkctl.sst.write.writer import Compression, FinishedSst, SstWriter

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_CODECS = {
    "ZSTD": "zstd",
    "LZ4": "lz4",
    "LZ4HC": "lz4",
    "Snappy": "snappy",
    "NoCompression": "none",
}


def write_key_range(
    reader: SstSource,
    name: str,
    path: Path,
    lower: bytes,
    upper: bytes,
    advance: Callable[[], None] = lambda: None,
    convert: Callable[[bytes], bytes] | None = None,
    on_records: Callable[[ByteStrings, ByteStrings], None] = lambda keys, values: None,
    cipher: Cipher | None = None,
) -> FinishedSst | None:
    """Copy the records with keys in `[lower, upper)` from an SST file to a new SST file at `path`.

    `reader` supplies the source file, and `name` is its name in errors. The bounds are keys in the
    form that RocksDB stores. `advance` is called periodically and may raise to stop the copy.
    `convert` changes each value, and `on_records` receives each written batch. `cipher` encrypts
    the new file.

    Return None, and create no file, if the range has no records. Blocks before the range are not
    read, and memory is bounded. The source file's codec is kept if bkctl can write it, otherwise
    zstd is used.

    Raise CorruptionError if the source is corrupt, and StorageError if `path` cannot be written.
    """
    sst = SstReader(reader, name)
    codec = _CODECS.get(sst.properties.compression_name, "zstd")
    writer: SstWriter | None = None
    try:
        for keys, values in record_columns(sst, lower, end=upper):
            if not (count := bisect_left(keys, upper)):
                break
            advance()
            keys, values = keys.slice(0, count), values.slice(0, count)
            if convert is not None:
                values = ByteStrings.of([*map(convert, values.tolist())])
            writer = writer or SstWriter(path, Compression(codec), cipher=cipher)
            writer.write_columns(keys, values)
            on_records(keys, values)
        return writer.finish() if writer is not None else None
    except BaseException:
        if writer is not None:
            writer.abandon()
        raise
