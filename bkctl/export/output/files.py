"""Writes CSV, SQL and Parquet data files locally, before they are saved to the destination."""

from __future__ import annotations

import contextlib
import hashlib
import os
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

import pyarrow as pa
import zstandard

from bkctl.errors import BkctlError
from bkctl.export.formats.arrow import has_value_over, to_arrow_arrays, type_of
from bkctl.export.formats.csv_sql import TextRows
from bkctl.export.model.row_batch import RowBatch
from bkctl.process.files.access import FILE_MODE
from bkctl.process.files.page_cache import drop_synced
from bkctl.process.folders import write_failure
from bkctl.process.host import heap
from bkctl.sst.write.writer import FinishedSst
from bkctl.tidb.schema.table_info import Column

if TYPE_CHECKING:
    import pyarrow.parquet as pq
    from cryptography.hazmat.primitives.ciphers import CipherContext

    from bkctl.codec.encryption.cipher import Cipher

ENDINGS = {"none": "", "gzip": ".gz", "zstd": ".zst"}
"""The compression methods for text files, and their file name extensions."""

_OPEN_NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
_GROUP_BYTES, _GROUP_ROWS = 16 << 20, 1 << 20
"""A Parquet row group is buffered in memory until it reaches either limit."""
_DICTIONARY_BYTES = 256 << 10
"""A column whose distinct values exceed this size is written without a dictionary from there on.

With Arrow's default of 1 MiB, a table with unique IDs needs 30 MiB more, and its file is larger.
"""
_HUGE_VALUE_BYTES = 8 << 20
"""A Parquet column with a longer value has neither statistics nor a dictionary in that file.

Arrow copies a value six more times for them, although Parquet stores no long minimum or maximum.
"""


class NewFileError(Exception):
    """Rows were not written, because they need other settings than the file has begun with."""


class RowsFile(Protocol):
    """The interface of a CSV, SQL or Parquet data file while rows are being written to it."""

    @property
    def plain_bytes(self) -> int:
        """The approximate size of the file before compression, in bytes."""

    @property
    def size(self) -> int:
        """The number of bytes written to the file so far."""

    def write(self, rows: RowBatch) -> None:
        """Append rows to the file.

        Raise StorageError if writing fails, and CorruptionError if a row cannot be decoded.
        """

    def finish(self, *, sync: bool) -> FinishedSst:
        """Flush and close the file, and return its path and size."""

    def abandon(self) -> None:
        """Close and delete the unfinished file."""


class OutputFile:
    """A new local file that receives exported data. I/O errors raise StorageError.

    `grown`, if set, is called with the number of bytes after each write. With `staging_cipher`, the
    data is encrypted as it is written. The digest is that of the unencrypted data.
    """

    def __init__(
        self, path: Path, grown: Callable[[int], None] | None, staging_cipher: Cipher | None = None
    ) -> None:
        self.path, self.size = path, 0
        self._grown, self._digest = grown, hashlib.sha256()
        self._iv = b""
        self._encryptor: CipherContext | None = None
        if staging_cipher is not None:
            self._iv, self._encryptor = staging_cipher.begin_file()
        self.closed = False
        try:
            self._file = os.fdopen(os.open(path, _OPEN_NEW, FILE_MODE), "wb", buffering=1 << 20)
        except OSError as e:
            raise self._error(e) from None

    def write(self, data: Any) -> int:
        """Append `data`, which can be any bytes-like object, and return its size in bytes."""
        view = memoryview(data).cast("B")
        self._digest.update(view)
        try:
            self._file.write(view if self._encryptor is None else self._encryptor.update(view))
        except OSError as e:
            raise self._error(e) from None
        self.size += view.nbytes
        if self._grown is not None:
            self._grown(view.nbytes)
        return view.nbytes

    def tell(self) -> int:
        """Return the current write position."""
        return self.size

    def flush(self) -> None:
        """Do nothing; this method exists only because writers expect it of a file object."""

    def close(self) -> None:
        """Flush and close the file."""
        self.closed = True
        try:
            self._file.close()
        except OSError as e:
            raise self._error(e) from None

    def finish(self, *, sync: bool) -> FinishedSst:
        """Close the file, and return its path, size, digest and initialization vector (IV).

        With `sync`, the data is flushed to disk first.
        """
        if sync:
            try:
                self._file.flush()
                os.fsync(self._file.fileno())
                drop_synced(self._file.fileno())
            except OSError as e:
                raise self._error(e) from None
        self.close()
        return FinishedSst(self.path, self.size, self._digest.digest(), self._iv)

    def abandon(self) -> None:
        """Close and delete the unfinished file."""
        with contextlib.suppress(OSError):  # flushing fails if the disk is full
            self._file.close()
        self.path.unlink(missing_ok=True)

    def _error(self, error: OSError) -> BkctlError:
        return write_failure(self.path, "cannot write the export file", error)


class TextFile:
    """A CSV or SQL data file, optionally compressed."""

    def __init__(self, output: OutputFile, text: TextRows, compression: str) -> None:
        self._output, self.text = output, text
        self._into = _compressor(compression, output)
        self.plain_bytes = 0
        self._write(text.head)

    @property
    def size(self) -> int:
        return self._output.size

    def write(self, rows: RowBatch) -> None:
        for piece in self.text.of(rows):
            self._write(piece)

    def finish(self, *, sync: bool) -> FinishedSst:
        if self._into is not self._output:
            self._into.close()
        return self._output.finish(sync=sync)

    def abandon(self) -> None:
        self._output.abandon()

    def _write(self, piece: memoryview | bytes) -> None:
        self._into.write(piece)
        self.plain_bytes += len(piece)


class ParquetFile:
    """A Parquet data file, whose row groups are buffered in memory."""

    _deferred: ClassVar[ParquetFile | None] = None
    """The file of this process whose last row group was most recently left for `finish`."""

    def __init__(
        self,
        output: OutputFile,
        columns: Sequence[Column],
        wide: frozenset[int],
        compression: str,
        group_bytes: int = _GROUP_BYTES,
    ) -> None:
        """Start writing a Parquet file whose row groups have about `group_bytes` bytes at most.

        The columns whose IDs are in `wide` get a more permissive type, such as text for a date.
        """
        self._output, self._columns, self._wide = output, columns, wide
        self._group_bytes = min(group_bytes, _GROUP_BYTES)
        fields = [
            pa.field(each.name.text, type_of(each, is_wide=each.id in wide)) for each in columns
        ]
        self._schema = pa.schema(fields)
        self._compression, self._huge = compression, set[str]()
        self._writer: pq.ParquetWriter | None = None
        self._batches: list[pa.RecordBatch] = []
        self._waiting = self._rows = 0
        self.plain_bytes = 0

    @property
    def size(self) -> int:
        return self._output.size

    def write(self, rows: RowBatch) -> None:
        """Append rows; raise TooNarrowError if a value does not fit its column's Parquet type.

        Raise NewFileError if a column gets its first huge value after the first row group.
        """
        arrays = to_arrow_arrays(rows, self._columns, self._wide)
        for name, array in zip(self._schema.names, arrays, strict=True):
            if name not in self._huge and has_value_over(array, _HUGE_VALUE_BYTES):
                if self._writer is not None:
                    raise NewFileError
                self._huge.add(name)
        batch = pa.RecordBatch.from_arrays(arrays, schema=self._schema)
        self._batches.append(batch)
        self._waiting += batch.nbytes
        self._rows += len(batch)
        self.plain_bytes += batch.nbytes
        if self._waiting >= self._group_bytes or self._rows >= _GROUP_ROWS:
            self._write_group()

    def flush_if_backlogged(self) -> None:
        """Write the last row group now if another file's is still waiting for `finish`.

        Files are finished in the background, where slow uploads would make row groups pile up.
        """
        if ParquetFile._deferred is not None and ParquetFile._deferred._batches:
            self._write_group()
        else:
            ParquetFile._deferred = self

    def finish(self, *, sync: bool) -> FinishedSst:
        self._write_group()
        self._opened().close()
        return self._output.finish(sync=sync)

    def abandon(self) -> None:
        if self._writer is not None:
            self._writer.is_open = False  # or the writer's finalizer would write the footer
        self._batches = []
        self._output.abandon()

    def _opened(self) -> pq.ParquetWriter:
        import pyarrow.parquet as pq  # slow to load, and other formats do without

        if self._writer is None:
            others = [name for name in self._schema.names if name not in self._huge]
            self._writer = pq.ParquetWriter(
                pa.PythonFile(self._output, "w"),
                self._schema,
                compression=self._compression,
                use_dictionary=others if self._huge else True,
                write_statistics=others if self._huge else True,
                dictionary_pagesize_limit=_DICTIONARY_BYTES,
            )
        return self._writer

    def _write_group(self) -> None:
        if self._batches:
            table = pa.Table.from_batches(self._batches, self._schema)
            self._batches, self._waiting, self._rows = [], 0, 0
            self._opened().write_table(table, row_group_size=len(table))
            heap.limit_growth()  # buffered row groups fragment the heap


class _Sink(Protocol):
    def write(self, data: Any) -> int: ...

    def close(self) -> None: ...


class _Zipped:
    """Compresses data with gzip and writes it to `output`. `close()` does not close `output`."""

    def __init__(self, output: OutputFile) -> None:
        self._output, self._stream = output, zlib.compressobj(6, wbits=31)

    def write(self, data: Any) -> int:
        return self._output.write(self._stream.compress(data))

    def close(self) -> None:
        self._output.write(self._stream.flush())


def _compressor(compression: str, output: OutputFile) -> _Sink:
    if compression == "none":
        return output
    if compression == "gzip":
        return _Zipped(output)
    compressor: _Sink = zstandard.ZstdCompressor().stream_writer(output, closefd=False)
    return compressor
