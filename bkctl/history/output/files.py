"""Writes row changes to a stream, or to files in an empty directory or under a prefix.

{db}.{table}.{number}.jsonl, .csv or .parquet      one table with one set of columns
metadata                                           JSON; written last
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import asdict

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.text.controls import escape_in_lines
from bkctl.errors import UsageError
from bkctl.export.formats.arrow import TooNarrowError
from bkctl.export.formats.csv_sql import CsvRows
from bkctl.export.model.file_names import METADATA, file_name
from bkctl.export.output.files import NewFileError, OutputFile, ParquetFile, RowsFile, TextFile
from bkctl.history.changes import ChangeBatch
from bkctl.history.ddl import Ddl
from bkctl.history.model import History
from bkctl.history.output.rows import flat_columns, flat_rows, json_lines
from bkctl.process.files.reads import status_of
from bkctl.source.model.output import ScanOutput
from bkctl.storage.base import Storage
from bkctl.storage.decrypted_file import DecryptedBackupFile
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.schema.table_info import Column
from bkctl.user_data import unmarked_json

_FILE_BYTES = 256 << 20
_UNFINISHED = "unfinished"


def check_empty(spec: StorageSpec, storage: Storage) -> None:
    """Raise UsageError if the destination `spec`, which is open as `storage`, has files."""
    is_new = spec.scheme == "local" and not status_of(spec.path, follows_link=False)
    if not is_new and next(storage.list(), None) is not None:
        raise UsageError(f"--to {spec}: the destination is not empty; specify a new directory")


def write_csv(batches: Iterable[ChangeBatch], stream: BinaryIO) -> None:
    """Write changes as CSV, with a header line wherever the columns change.

    CSV has no escapes for control characters, so they are replaced only on a terminal.
    """
    pieces = _csv_records(batches)
    stream.writelines(map(escape_in_lines, pieces) if stream.isatty() else pieces)


def _csv_records(batches: Iterable[ChangeBatch]) -> Iterator[bytes | memoryview]:
    head = b""
    for batch in batches:
        text = CsvRows("", flat_columns(batch.definition))
        if text.head != head:
            yield (head := text.head)
        with flat_rows(batch) as rows:
            yield from text.of(rows)


@contextmanager
def change_files(
    spec: StorageSpec, file_format: str, work_dir: Path | None
) -> Iterator[ChangeFiles]:
    """Yield a writer whose unfinished files are inside the destination `spec`, or encrypted."""
    with open_storage(spec) as storage:
        output = ScanOutput(storage, spec, _UNFINISHED)
        try:
            with output.staging(work_dir) as folder:
                yield ChangeFiles(storage, file_format, folder, output.staging_cipher(True))
        finally:
            if spec.scheme == "local":
                storage.discard_staging(_UNFINISHED)


class ChangeFiles:
    """Writes changes to files in `folder`, and moves each finished file to `storage`.

    With `cipher`, the files are encrypted while they are in `folder`.
    """

    def __init__(
        self, storage: Storage, file_format: str, folder: Path, cipher: Cipher | None
    ) -> None:
        self._cipher = cipher
        self._storage, self._format, self._folder = storage, file_format, folder
        self._open: dict[tuple[str, str], _OpenFile] = {}
        self._started = self.rows = 0
        self.names: list[str] = []
        self.widened: set[str] = set()
        """The Parquet columns that have a more permissive type in some of a table's files."""

    def write(self, batches: Iterable[ChangeBatch]) -> None:
        """Write and store all changes."""
        for _, own in groupby(batches, lambda batch: batch.table_id):
            for batch in own:
                self._write_batch(batch)
                self.rows += len(batch.changes)
            for layout in list(self._open):
                self._save(layout)

    def finish(
        self, history: History, ddl: Sequence[Ddl], fields: Mapping[str, object] | None = None
    ) -> dict[str, object]:
        """Mark the output as complete, and return the metadata that describes it and `fields`."""
        document: dict[str, object] = {
            "start_ts": str(history.start_ts),
            "end_ts": str(history.end_ts),
            "net": history.is_net,
            "rows": self.rows,
            "files": self.names,
            "ddl": [{name: str(value) for name, value in asdict(each).items()} for each in ddl],
            **unmarked_json(dict(fields or {})),
        }
        self._storage.write(METADATA, json.dumps(document, indent=2).encode() + b"\n")
        return document

    def _write_batch(self, batch: ChangeBatch, wide: frozenset[int] = frozenset()) -> None:
        info, columns = batch.definition.info, flat_columns(batch.definition)
        layout = info.full_name, repr(columns)
        if layout not in self._open:
            name = file_name(info.database.name, info.name, self._started, 0, self._format)
            self._started += 1
            self._open[layout] = _OpenFile(
                self._folder / name, self._format, columns, wide, self._cipher
            )
        file = self._open[layout]
        try:
            file.write(batch)
        except TooNarrowError as e:
            self._save(layout)
            self.widened.update(f"{info.full_name}: {columns[id].name.text}" for id in e.column_ids)
            self._write_batch(batch, file.wide.union(e.column_ids))
        except NewFileError:
            self._save(layout)
            self._write_batch(batch, file.wide)
        else:
            # An encrypted file is smaller, because it is decrypted into memory for its upload.
            if file.output.size >= _FILE_BYTES // (1 if self._cipher is None else 4):
                self._save(layout)

    def _save(self, layout: tuple[str, str]) -> None:
        file = self._open.pop(layout)
        staged = (file.rows or file.output).finish(sync=True)
        path = staged.path
        if file.is_empty:
            path.unlink()
            return
        if self._cipher is None:
            self._storage.save_file(path.name, path)
        else:
            with DecryptedBackupFile(staged, self._cipher) as plain:
                self._storage.save_file(path.name, plain.path)
            path.unlink()
        self.names.append(path.name)


class _OpenFile:
    def __init__(
        self,
        path: Path,
        file_format: str,
        columns: list[Column],
        wide: frozenset[int],
        cipher: Cipher | None,
    ) -> None:
        self.output, self.wide, self.is_empty = OutputFile(path, None, cipher), wide, True
        self.rows: RowsFile | None = None
        if file_format == "csv":
            self.rows = TextFile(self.output, CsvRows("", columns), "none")
        elif file_format == "parquet":
            self.rows = ParquetFile(self.output, columns, wide, "zstd")

    def write(self, batch: ChangeBatch) -> None:
        if self.rows is None:
            self.output.write(json_lines(batch))
        else:
            with flat_rows(batch) as rows:
                self.rows.write(rows)
        self.is_empty = False
