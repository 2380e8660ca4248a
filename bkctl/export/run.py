"""Writes what stores or a chain of backups hold into files of rows.

1. claim    the folder, or take an unfinished export up again
2. run      the ranges on the workers; tables anew of which a column turns out too narrow
3. finish   the schemas, then `metadata`, which makes it whole
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from bkctl.backup.dispatch.dispatcher import RunResult
from bkctl.backup.dispatch.local_executor import LocalExecutor, run_range_job
from bkctl.backup.model.context import Claimed, RunContext
from bkctl.backup.worker.messages import BackupTask
from bkctl.codec.memcomparable import encode
from bkctl.export.loading.load_files import load_files
from bkctl.export.loading.schema_files import SchemaFiles
from bkctl.export.model.report import ExportReport, LeftOutTable, TableCounts
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.tables import ExportedTable, ExportedTables
from bkctl.export.output.destination import Destination, Wide
from bkctl.export.output.row_files import DAMAGED, TooNarrowColumnError
from bkctl.export.sources.source import Contents
from bkctl.export.sources.task import ExportTask
from bkctl.process.events import Listener
from bkctl.process.folders import PrivateFolder
from bkctl.process.pool import started_pool
from bkctl.regions.plan import BackupRange
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.storage.base import side_by_side
from bkctl.tidb.tablecodec import META, META_END, table_of
from bkctl.tidb.values.decode_column import MOMENTS, WHOLE
from bkctl.tidb.values.encode_default import describe_read_time, with_read_time

_NUMBER = re.compile(r"\.(\d{9})(?:\d{4,})?\.\w+(?:\.\w+)?$")
_DAMAGED_FILE = f"{DAMAGED}.txt"
_LEFT_OUT_FILE = "left-out-tables.txt"


class _Staying(LocalExecutor):
    """Workers that stay when all ranges are done: some may have to be done again."""

    def dismiss(self) -> None:
        """Let none go."""


@contextlib.contextmanager
def export_workers(count: int) -> Iterator[LocalExecutor]:
    """Processes that start now; none is left at the end of the block."""
    with started_pool(count, run_range_job, "bkctl.export.output.row_files") as pool:
        yield _Staying(pool, count)


def plan_export(request: ExportRequest, contents: Contents) -> ExportReport:
    """What an export would be, as far as that is known before rows are read."""
    sizes: dict[str, int] = {}
    pairs = "" if contents.tables.pairs is None else contents.tables.pairs.stem
    for brange in contents.ranges:
        table = contents.tables.by_id.get(table_of(brange.raw_start_key) or 0)
        name = pairs if table is None else table.stem
        parts = [brange]
        if table is None and contents.tables.has_schemas:
            parts = list(_without_schemas(brange))
        sizes[name] = sizes.get(name, 0) + sum(map(contents.size_of, parts))
    counts = [
        TableCounts(each.database, each.name, size=sizes.get(each.stem, 0))
        for each in _all_tables(contents.tables)
        if each is not contents.tables.pairs or sizes.get(pairs)
    ]
    report = _report(request, contents, counts)
    return replace(report, is_planned=True, failures=tuple(contents.refused))


def _without_schemas(brange: BackupRange) -> Iterator[BackupRange]:
    """What of a range cannot be TiDB's schemas, which are not exported."""
    keys = KeySet.of([KeyRange(brange.raw_start_key, brange.raw_end_key)])
    for each in (keys - KeySet.of([KeyRange(META, META_END)])).ranges:
        start, end = (key and encode(key) for key in (each.start_key, each.end_key))
        yield replace(brange, start_key=start, end_key=end)


def export(
    request: ExportRequest,
    contents: Contents,
    destination: Destination,
    executor: LocalExecutor,
    listener: Listener,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Callable[[str], None] = lambda message: None,
) -> ExportReport:
    """Export it with the workers of `executor`, which end with that.

    What is not whole has no `metadata`, and can be taken up again. Raises UsageError where the
    folder is not free, StorageError where the storage fails.
    """
    begun = time.time()
    settings = {**request.settings(), **contents.settings}
    supported = [each for each in contents.tables.tables if not each.refusal]
    schemas = SchemaFiles(contents.databases, supported, contents.schemas.policies)
    with destination.taken(settings, notify, resumes=request.resume):
        run = _ExportRun(request, contents, destination, listener, is_cancelled)
        result, files = run.until_all_fit(executor, notify)
        report = replace(
            _report(request, contents, _counts(contents.tables, files)),
            failures=tuple(result.failures),
            is_cancelled=result.cancelled,
        )
        report = replace(report, notes=(*report.notes, *schemas.notes))
        if report.is_whole:
            report = _finish(request, destination, contents, schemas, files, report, begun)
    return replace(report, seconds=round(time.time() - begun, 3))


class _ExportRun:
    """Runs an export's ranges."""

    def __init__(
        self,
        request: ExportRequest,
        contents: Contents,
        destination: Destination,
        listener: Listener,
        is_cancelled: Callable[[], bool],
    ) -> None:
        self._request, self._contents, self._destination = request, contents, destination
        self._listener, self._is_cancelled = listener, is_cancelled

    def until_all_fit(
        self, executor: LocalExecutor, notify: Callable[[str], None]
    ) -> tuple[RunResult, list[BackupFile]]:
        """Run them, and again what has to be written with wider columns; with all files."""
        wide = self._destination.wide()
        result, files = self._once(executor, wide, notify)
        while found := _too_narrow(result):
            tables = {each.model.id: each for each in self._contents.tables.tables}
            for table_id, columns in found.items():
                wide[table_id] = wide.get(table_id, frozenset()) | columns
                notify(_widened(tables[table_id], columns))
            stems = {tables[each].stem for each in found}
            self._destination.remove(file.name for file in files if file.cf in stems)
            result, files = self._once(executor, wide, notify)
        executor.pool.dismiss()
        return result, files

    def _once(
        self, executor: LocalExecutor, wide: Wide, notify: Callable[[str], None]
    ) -> tuple[RunResult, list[BackupFile]]:
        contents, request = self._contents, self._request
        finished = self._destination.keep_finished(contents.ranges, contents.has_plain_keys, wide)
        files = [file for record in finished for file in record.files]
        tables = [
            replace(
                each,
                model=with_read_time(each.model, contents.end_ts),
                wide=wide.get(each.model.id, each.wide),
            )
            for each in contents.tables.tables
        ]
        with PrivateFolder("bkctl-export-", request.work_dir) as folder:
            replace(contents.tables, tables=tuple(tables)).save(folder / "tables.json")

            def specify(task: BackupTask) -> BackupTask:
                return _task(task, request, folder / "tables.json", _next_number(files))

            result = contents.run(
                self._destination.storage,
                Claimed(self._destination.backup_dir, finished),
                RunContext(executor, self._listener, self._is_cancelled, notify),
                specify,
            )
        return result, [*files, *result.files]


def _task(task: BackupTask, request: ExportRequest, tables: Path, first_number: int) -> ExportTask:
    known: dict[str, Any] = {name: getattr(task, name) for name in task.__struct_fields__}
    known |= {
        "tables": tables,
        "file_format": request.file_format,
        "file_compression": request.compression,
        "file_size": request.file_size,
        "first_number": first_number,
        "time_zone": request.time_zone,
        "key_format": request.key_format,
        "skips_damaged": request.skips_damaged,
    }
    return ExportTask(**known)


def _next_number(files: Iterable[BackupFile]) -> int:
    """The first number that no file's range has."""
    numbers = (int(found[1]) for file in files if (found := _NUMBER.search(file.name)))
    return max(numbers, default=-1) + 1


def _too_narrow(result: RunResult) -> Wide:
    """The columns, by their tables, that failures are about."""
    found: dict[int, set[int]] = {}
    for failure in result.failures:
        if failure.kind == TooNarrowColumnError.kind and not result.cancelled:
            table_id, *columns = map(int, failure.message.split())
            found.setdefault(table_id, set()).update(columns)
    return {table_id: frozenset(columns) for table_id, columns in found.items()}


def _widened(table: ExportedTable, columns: Iterable[int]) -> str:
    told: dict[str, list[str]] = {}
    for each in table.model.columns:
        if each.id not in columns:
            continue
        if each.type.kind in MOMENTS:
            why = "as text, for dates like 0000-00-00"
        elif each.type.kind in WHOLE:
            why = "in 64 bits, for numbers that its type does not have"
        else:
            why = "as bytes, for texts that are no UTF-8"
        told.setdefault(why, []).append(each.name.text)
    shown = " and ".join(f"{', '.join(names)} {why}" for why, names in told.items())
    return f"table {table.shown_name}: has {shown}, which Parquet has no other type for"


def _all_tables(tables: ExportedTables) -> Iterator[ExportedTable]:
    yield from (each for each in tables.tables if each.ids)
    if tables.pairs is not None:
        yield tables.pairs


def _counts(tables: ExportedTables, files: Sequence[BackupFile]) -> list[TableCounts]:
    by_table: dict[str, list[BackupFile]] = {}
    for file in files:
        by_table.setdefault(file.cf, []).append(file)
    counts = []
    for each in _all_tables(tables):
        own = by_table.get(each.stem, [])
        if own or each is not tables.pairs:
            rows = sum(file.total_kvs for file in own)
            size = sum(file.size for file in own)
            counts.append(TableCounts(each.database, each.name, rows, len(own), size))
    return counts


def _report(
    request: ExportRequest, contents: Contents, counts: Iterable[TableCounts]
) -> ExportReport:
    return ExportReport(
        to=str(request.to),
        end_ts=contents.end_ts,
        file_format=request.file_format,
        tables=tuple(counts),
        notes=(*contents.notes, *_computed(request, contents), *_table_notes(contents)),
        backups=contents.backups,
        minority=contents.minority,
        left_out=tuple(
            LeftOutTable(each.database, each.name, each.refusal)
            for each in contents.tables.tables
            if each.refusal
        ),
    )


def _table_notes(contents: Contents) -> Iterator[str]:
    for table in contents.tables.tables:
        for note in (*table.notes, *describe_read_time(table.model, contents.end_ts)):
            yield f"table {table.shown_name}: {note}"


def _computed(request: ExportRequest, contents: Contents) -> Iterator[str]:
    if request.file_format != "sql":
        for table in contents.tables.tables:
            if table.is_computed:
                yield (
                    f"table {table.shown_name}: all of its columns are generated, and only "
                    "--format sql has rows without any other"
                )


def _finish(
    request: ExportRequest,
    destination: Destination,
    contents: Contents,
    schemas: SchemaFiles,
    files: Sequence[BackupFile],
    report: ExportReport,
    begun: float,
) -> ExportReport:
    """Write what is beside the rows, `metadata` last."""
    if destination.storage.discards:
        return report
    named = [file.name for file in files if file.cf != DAMAGED]
    lists = (destination.read(file.name) for file in files if file.cf == DAMAGED)
    damaged = (*contents.lost, *(line for text in lists for line in text.splitlines()))
    if damaged:
        destination.write(_DAMAGED_FILE, "".join(f"{line}\n" for line in damaged))
        named.append(_DAMAGED_FILE)
    if report.left_out:
        destination.write(_LEFT_OUT_FILE, "".join(f"{each}\n" for each in report.left_out))
        named.append(_LEFT_OUT_FILE)
    pairs = contents.tables.pairs
    if pairs is not None and any(file.cf == pairs.stem for file in files):
        schemas.add_pairs(pairs)
    texts = schemas.texts | load_files(request, schemas, files)
    side_by_side(lambda each: destination.write(*each), texts.items())
    named += texts
    destination.finish(_metadata(report, begun), named)
    return replace(report, damaged=damaged)


def _metadata(report: ExportReport, begun: float) -> str:
    """What dumpling writes, whose position is the snapshot's TSO."""
    started, finished = (
        time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(each)) for each in (begun, time.time())
    )
    return (
        f"Started dump at: {started}\n"
        f"SHOW MASTER STATUS:\n\tLog: tidb-binlog\n\tPos: {report.end_ts}\n\tGTID:\n\n"
        f"Finished dump at: {finished}\n"
    )
