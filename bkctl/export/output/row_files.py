"""Writes the rows of one key range of an export into data files.

A file holds rows of one table, and is finished once it is large enough. A CSV file is also
finished before it is too much for one transaction of TiDB. A corrupt row fails the range; with
`--skip-damaged` the row is skipped instead, and listed in a separate file.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING
from uuid import uuid4

import numpy as np

from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings, Mask, gather
from bkctl.errors import CorruptionError, LowSpaceError
from bkctl.export.formats import load_risks
from bkctl.export.formats.arrow import TooNarrowError
from bkctl.export.formats.csv_sql import CsvRows, SqlRows
from bkctl.export.formats.time_zone import time_zone_converter
from bkctl.export.formats.transaction_size import TRANSACTION_BYTES, memory_beyond_text
from bkctl.export.model.file_names import file_name
from bkctl.export.model.raw_kv import Pairs, raw_pairs
from bkctl.export.model.row_batch import RowBatch
from bkctl.export.model.rows_by_id import RowsById
from bkctl.export.model.tables import ExportedTable
from bkctl.export.output.files import (
    ENDINGS,
    NewFileError,
    OutputFile,
    ParquetFile,
    RowsFile,
    TextFile,
)
from bkctl.mvcc.entries.entry_batch import EntryBatch, EntrySegment
from bkctl.mvcc.entries.entry_values import merge_values
from bkctl.mvcc.entries.table_boundaries import by_part
from bkctl.mvcc.format.keys import DATA_PREFIX
from bkctl.mvcc.format.raw_keys import decode_raw_keys
from bkctl.mvcc.format.version_batch import decode_timestamps
from bkctl.mvcc.scan.default_cf_values import LongValues
from bkctl.mvcc.scan.raw_scan import RawScanner
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.source.consumer import PendingFile, RangeScan, TooNarrowColumnError
from bkctl.sst.write.writer import FinishedSst
from bkctl.tidb.rewrite.write_rules import WriteRules
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.tablecodec import META, RECORD_SIZE, TablePart
from bkctl.tidb.values.table_decoder import TableRows, data_columns
from bkctl.user_data import private, private_key, unmarked

if TYPE_CHECKING:
    from bkctl.export.model.settings import ExportSettings

DAMAGED = "damaged-rows"
"""The name prefix, and the placeholder table name, of the files that list skipped rows."""

_BATCH_BYTES = 16 << 20
_INT_HANDLE_SIZE = 8
_FEW_DAMAGED = 4
_MARK, _LEAST_MARK = 9, 0xF7


class RowFiles:
    """Writes the rows of one key range to CSV, SQL or Parquet files, one table per file."""

    room = _BATCH_BYTES

    def __init__(self, settings: ExportSettings, scan: RangeScan) -> None:
        self._task, self._saver, self._range = scan.task, scan.saver, scan.brange
        self._format, self._skips_damaged = settings.files, settings.skips_damaged
        self._number = settings.first_number + scan.number
        self._tables = settings.exported
        self._table: ExportedTable | None = None
        self._file: RowsFile | None = None
        self._files: list[PendingFile] = []
        self._rules: WriteRules | None = None
        self._rows = self._count = self._memory = 0
        self._damaged: list[str] = []
        self._new_fields: dict[int, set[int]] = {}
        self._saved_bytes = self.total_kvs = 0

    @property
    def total_bytes(self) -> int:
        """The total size of the files before compression, in bytes."""
        return self._saved_bytes + (0 if self._file is None else self._file.plain_bytes)

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Write the table rows in a batch of scanned write CF records to the export files.

        `long_values` supplies the values that are stored in the default CF. Keys that are not
        selected for export, such as index entries, are skipped.
        """
        for part, piece in by_part(batch):
            if part is not None and self._tables.lacks_schema(part):
                assert self._tables.pairs is not None
                for segment in piece.segments:
                    self._write_segment(self._tables.pairs, segment, long_values, part.table_id)
                continue
            table = self._tables.of(part)
            if table is None or (self._format.file_format != "sql" and table.is_computed):
                continue
            for segment in piece.segments:
                self._write_segment(table, segment, long_values)

    def _write_segment(
        self, table: ExportedTable, segment: EntrySegment, long_values: LongValues, by_id: int = 0
    ) -> None:
        """Fetch the default CF values of a batch of write CF records, and export the rows.

        With --skip-damaged, a row whose value is lost is skipped. If `by_id` is set, the rows
        belong to the table with that ID, which has no schema.
        """
        pending = [segment]
        while pending:
            segment, done = pending.pop(), 0
            fetched = long_values.of(segment)
            while done < len(segment):
                try:
                    entries, values = next(fetched)
                except CorruptionError as e:
                    rest = segment.slice(done, len(segment))
                    row = self._skip_lost_value(table, rest, e)
                    pending += (rest.slice(row + 1, len(rest)), rest.slice(0, row))
                    break
                if by_id:
                    self._write_by_id(by_id, entries, values)
                else:
                    self._write_entries(table, entries, values)
                done += len(entries)
                del values  # free them before the next values are read

    def _skip_lost_value(
        self, table: ExportedTable, entries: EntrySegment, error: CorruptionError
    ) -> int:
        """Record that the row whose lost value caused `error` is skipped; return its position.

        The position is within the write CF records `entries`. Raise the error if it is not about
        one of these records, or if --skip-damaged is not set.
        """
        if error.raw_key is None or not self._skips_damaged:
            raise error
        prefix = DATA_PREFIX + encode(error.raw_key)
        row = bisect_left(range(len(entries)), prefix, key=entries.keys.__getitem__)
        if row == len(entries) or not entries.keys[row].startswith(prefix):
            raise error
        is_row = table is not self._tables.pairs
        name = _row_name(table, error.raw_key) if is_row else f"key {private_key(error.raw_key)}"
        self._damaged.append(f"{name}: {error}")
        return row

    def write_raw(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Write a batch of RawKV key-value pairs."""
        table = self._tables.of(None)
        assert table is not None
        task = self._task
        pairs = raw_pairs(keys, values, task.api_version, self._format.key_format)
        self._write_rows(table, pairs)

    def finish(self) -> list[PendingFile]:
        if self._new_fields:
            found = ((table_id, tuple(fields)) for table_id, fields in self._new_fields.items())
            raise TooNarrowColumnError(tuple(found))
        self._save()
        if self._damaged:
            self._save_damaged()
        return self._files

    def abandon(self) -> None:
        if self._file is not None:
            self._file.abandon()
            self._file = None

    def discard(self) -> None:
        self._saver.discard(self._files)

    def _write_by_id(self, table_id: int, entries: EntrySegment, values: ByteStrings) -> None:
        """Export rows of a table that has no schema, with columns named by their IDs.

        If the rows have columns that were not known yet, only record those columns. The key range
        is then exported again.
        """
        raw_keys, stored = decode_raw_keys(entries.keys), merge_values(entries, values)
        table = self._tables.by_id.get(table_id)
        known = frozenset[int]() if table is None else table.fields
        rows = RowsById(raw_keys, stored, known)
        if not rows.fields <= known:
            self._new_fields.setdefault(table_id, set()).update(rows.fields)
        if self._new_fields:
            return  # The range will be repeated; reading on finds all of its fields in one pass.
        if table is not None and len(rows):
            self._write_rows(table, rows)
        if rows.others:
            assert self._tables.pairs is not None
            others = np.array(rows.others, np.int64)
            keys = self._format.key_format.format_keys(raw_keys.take(others))
            commit_ts = decode_timestamps(entries.keys)[others]
            self._write_rows(self._tables.pairs, Pairs(keys, stored.take(others), commit_ts))

    def _write_entries(
        self, table: ExportedTable, entries: EntrySegment, values: ByteStrings
    ) -> None:
        raw_keys, stored = decode_raw_keys(entries.keys), merge_values(entries, values)
        if table is self._tables.pairs:
            commit_ts = decode_timestamps(entries.keys)
            if self._tables.has_schemas and (is_schema := are_schemas(raw_keys)).any():
                others = np.flatnonzero(~is_schema)
                raw_keys, stored = raw_keys.take(others), stored.take(others)
                commit_ts = commit_ts[others]
            if len(raw_keys):
                keys = self._format.key_format.format_keys(raw_keys)
                self._write_rows(table, Pairs(keys, stored, commit_ts))
            return
        self._write_table(table, raw_keys, stored)

    def _write_table(
        self, table: ExportedTable, raw_keys: ByteStrings, stored: ByteStrings
    ) -> None:
        """Write rows of a table to its export file, skipping corrupt ones with --skip-damaged."""
        for _ in range(_FEW_DAMAGED):
            if not len(raw_keys):
                return
            try:
                rows = TableRows(table.model, raw_keys.trimmed(RECORD_SIZE, 0), stored)
                memory = self._memory_of(table, rows)
                if memory > TRANSACTION_BYTES // 4 and len(rows) > 1:
                    break
                self._write_rows(table, rows, memory)
            except DamagedRowError as e:
                row_and_reason = f"{private(_row_name(table, raw_keys[e.row]))}: {e}"
                if not self._skips_damaged:
                    error = CorruptionError(
                        f"row {row_and_reason}; this table row cannot be exported"
                    )
                    error.raw_key = raw_keys[e.row]
                    raise error from None
                self._damaged.append(row_and_reason)
                others = np.delete(np.arange(len(raw_keys)), e.row)
                raw_keys, stored = raw_keys.take(others), stored.take(others)
            else:
                return
        # With many corrupt rows, split the batch so that each retry decodes fewer rows. With many
        # index entries, split it so that a CSV file can end within it.
        half, count = len(raw_keys) // 2, len(raw_keys)
        for start, stop in ((0, half), (half, count)):
            self._write_table(table, raw_keys.slice(start, stop), stored.slice(start, stop))

    def _rules_of(self, table: ExportedTable) -> WriteRules:
        if self._rules is None or self._rules.table is not table.model:
            self._rules = WriteRules(table.model)
        return self._rules

    def _memory_of(self, table: ExportedTable, rows: RowBatch) -> int:
        """Return what rows add to their file's transaction, beyond their text. Only CSV has one."""
        if self._format.file_format != "csv":
            return 0
        return int(memory_beyond_text(self._rules_of(table), rows).sum())

    def _write_rows(self, table: ExportedTable, rows: RowBatch, memory: int | None = None) -> None:
        if table is not self._table:
            self._save()
            self._table = table
        if self._file is None:
            self._file = self._begin(table)
        try:
            self._file.write(rows)
        except TooNarrowError as e:
            raise TooNarrowColumnError(((table.model.id, tuple(e.column_ids)),)) from None
        except NewFileError:
            self._save()
            self._file = self._begin(table)
            self._file.write(rows)
        self._rows += len(rows)
        self.total_kvs += len(rows)
        self._memory += self._memory_of(table, rows) if memory is None else memory
        is_full = self._memory > 0 and self._memory + self._file.plain_bytes >= TRANSACTION_BYTES
        if is_full or self._file.size >= self._format.file_size:
            self._save()

    def _begin(self, table: ExportedTable) -> RowsFile:
        ending = self._format.file_format
        if ending != "parquet":
            ending += ENDINGS[self._format.compression]
        self._name = file_name(table.database, table.name, self._number, self._count, ending)
        self._count += 1
        output = self._stage()
        columns = data_columns(table.model)
        if self._format.file_format == "parquet":
            compression, size = self._format.compression, self._format.file_size
            return ParquetFile(output, columns, table.wide, compression, size)
        kind = CsvRows if self._format.file_format == "csv" else SqlRows
        zone = time_zone_converter(self._format.time_zone)
        text = kind(table.name, columns, zone, self._rules_of(table))
        return TextFile(output, text, self._format.compression)

    def _save(self) -> None:
        if self._file is None:
            return
        if isinstance(self._file, ParquetFile):
            self._file.flush_if_backlogged()
        file, self._file = self._file, None
        assert self._table is not None
        self._hand_over(file, self._name, self._table.stem, self._rows)
        self._rows = self._memory = 0

    def _save_damaged(self) -> None:
        name = f"{DAMAGED}.{self._number:09}.txt"
        listed = _List(self._stage(), self._damaged)
        self._hand_over(listed, name, DAMAGED, len(self._damaged))

    def _stage(self) -> OutputFile:
        """Create the local file that will be saved under its final name."""
        task = self._task
        # The locale may lack the final name's characters, and a lost host may have left that file.
        return OutputFile(task.staging / uuid4().hex, self._saver.grown, task.staging_cipher)

    def _hand_over(self, file: RowsFile | _List, name: str, table: str, rows: int) -> None:
        """Queue a complete export file to be closed and saved to the destination in the background.

        The file is saved as `name` and has `rows` rows. `table` identifies the table that the rows
        are from, in the form used in file names, such as `shop.orders`.
        """
        plain_bytes, brange = file.plain_bytes, self._range
        self._saved_bytes += plain_bytes
        sums = file.text.sums if isinstance(file, TextFile) else 0
        risks = load_risks.packed(file.text.risks) if isinstance(file, TextFile) else b""

        def describe(finished: FinishedSst) -> BackupFile:
            return BackupFile(
                name=name,
                sha256=finished.sha256,
                start_key=brange.raw_start_key,
                end_key=brange.raw_end_key,
                start_version=0,
                end_version=self._task.end_ts,
                crc64xor=sums,
                total_kvs=rows,
                total_bytes=plain_bytes,
                cf=table,
                size=finished.size,
                content=risks,
            )

        self._files.append(self._saver.save(file, describe))


class _List:
    """A text file in the export that lists the corrupt rows that were skipped, one per line."""

    def __init__(self, output: OutputFile, lines: list[str]) -> None:
        self._output = output
        output.write(unmarked("".join(f"{line}\n" for line in lines)).encode())
        self.plain_bytes = output.size

    def finish(self, *, sync: bool) -> FinishedSst:
        return self._output.finish(sync=sync)

    def abandon(self) -> None:
        self._output.abandon()


def export_raw(settings: ExportSettings, scan: RangeScan) -> list[PendingFile]:
    """Write the RawKV data of the key range `scan.brange` to export files, and return the files.

    `scan.advance` receives the numbers of pairs and bytes written so far. Errors from writing the
    files or from `scan.advance` propagate to the caller.
    """
    task, brange, files = scan.task, scan.brange, RowFiles(settings, scan)
    bounds = brange.data_start_key, brange.data_end_key
    scanner = RawScanner(scan.database, task.family, *bounds, task.raw_layout)
    try:
        while (batch := scanner.scan_batch()) is not None:
            scan.advance(files.total_kvs, files.total_bytes)
            files.write_raw(*batch)
        return files.finish()
    except BaseException as e:
        files.abandon()
        if isinstance(e, LowSpaceError):
            files.discard()
        raise


def _row_name(table: ExportedTable, raw_key: bytes) -> str:
    """Return a row's key in the form that bkctl's commands accept, such as `shop.orders_r7`."""
    part = (
        next(
            each.name.text for each in table.model.partitions if _is_row_in_table(raw_key, each.id)
        )
        if table.model.partitions
        else ""
    )
    handle = raw_key[RECORD_SIZE:]
    handle_text = handle.hex().upper()
    if len(handle) == _INT_HANDLE_SIZE:
        handle_text = str(int.from_bytes(handle, "big") - (1 << 63))
    return f"{table.full_name}{'/' if part else ''}{part}_r{handle_text}"


def _is_row_in_table(raw_key: bytes, table_id: int) -> bool:
    return raw_key.startswith(TablePart(table_id).prefix)


def are_schemas(raw_keys: ByteStrings) -> Mask:
    """Return a boolean array that marks which of `raw_keys` hold TiDB's schema metadata.

    Such keys start with `m`, followed by a name in groups of eight bytes, each with a marker byte
    (F7 to FF) after it. An application key that merely starts with `m`, such as `metrics/1`, is not
    marked.
    """
    found = np.zeros(len(raw_keys), np.bool_)
    long = np.flatnonzero(raw_keys.lengths > _MARK)
    heads = gather(raw_keys.data, raw_keys.starts[long], _MARK + 1)
    found[long] = (heads[:, 0] == META[0]) & (heads[:, _MARK] >= _LEAST_MARK)
    return found
