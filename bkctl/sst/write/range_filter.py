"""Copy the records in a key range from an SST file to a new SST file.

A partial restore needs this for the files at the edges of the range, which hold other keys too.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.read.reader import SstReader
from bkctl.sst.write.writer import Compression, FinishedSst, SstWriter

_BATCH_RECORDS = 1024
_BATCH_BYTES = 1 << 20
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
) -> FinishedSst | None:
    """Copy the records with keys in `[lower, upper)` from an SST file to a new SST file at `path`.

    `reader` supplies the source file, and `name` is its name in errors. The bounds are keys in the
    form that RocksDB stores. `advance` is called periodically and may raise to stop the copy.
    `convert` changes each value.

    Return None, and create no file, if the range has no records. Blocks before the range are not
    read, and memory is bounded. The source file's codec is kept if bkctl can write it, otherwise
    zstd is used.

    Raise CorruptionError if the source is corrupt, and StorageError if `path` cannot be written.
    """
    sst = SstReader(reader, name)
    codec = _CODECS.get(sst.properties.compression_name, "zstd")
    writer: SstWriter | None = None
    keys: list[bytes] = []
    values: list[bytes] = []
    size = 0
    try:
        for key, value in sst.entries(lower):
            if key >= upper:
                break
            keys.append(key)
            values.append(value if convert is None else convert(value))
            size += len(value)
            if len(keys) == _BATCH_RECORDS or size >= _BATCH_BYTES:
                advance()
                writer = writer or SstWriter(path, Compression(codec))
                writer.write(keys, values)
                keys, values, size = [], [], 0
        if keys:
            writer = writer or SstWriter(path, Compression(codec))
            writer.write(keys, values)
        return writer.finish() if writer is not None else None
    except BaseException:
        if writer is not None:
            writer.abandon()
        raise
