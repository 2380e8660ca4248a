"""Exports the rows of stores or of a backup chain to files.

1. claim    claim the directory, or resume an unfinished export in it
2. run      export the key ranges in workers; repeat tables that need wider or more columns
3. finish   write the schema files, then `metadata`, which marks the export as complete
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.codec.memcomparable import encode
from bkctl.export.loading.load_files import load_files
from bkctl.export.loading.load_script import ZoneSamples, describe_time_zone
from bkctl.export.loading.schema_files import SchemaFiles
from bkctl.export.model.report import ExportReport, LeftOutTable, TableCounts
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.tables import ExportedTable, ExportedTables
from bkctl.export.output.check_destination import split_destination
from bkctl.export.output.destination import Destination, Wide
from bkctl.export.output.row_files import DAMAGED
from bkctl.export.sources.source import Contents
from bkctl.export.sources.task import RowExporter
from bkctl.keys import KeyRange, KeySet
from bkctl.process.events import Listener
from bkctl.process.folders import PrivateFolder
from bkctl.process.workers.pool import started_pool
from bkctl.regions.plan import BackupRange
from bkctl.remote.topology.backup_hosts import BackupHosts
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.lost_keys import TablesByKey
from bkctl.source.chain import PlannedChain
from bkctl.source.checkpoints import finished_span
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import ScanOutput
from bkctl.source.results import RunResult
from bkctl.source.workers import Executor, LocalExecutor, Workers, run_range_job
from bkctl.storage.base import map_concurrently
from bkctl.tidb.schema.meta_reader import DatabaseInfo
from bkctl.tidb.tablecodec import META_KEYS, TablePart, table_of
from bkctl.tidb.values.decode_column import INTEGER_TYPES, MOMENTS
from bkctl.tidb.values.encode_default import describe_read_time, with_read_time
from bkctl.user_data import private, unmarked
from bkctl.verdict.notice import Notify, routine

_NUMBER = re.compile(r"\.(\d{9})(?:\d{4,})?\.\w+(?:\.\w+)?$")
_DAMAGED_FILE = f"{DAMAGED}.txt"
_LEFT_OUT_FILE = "left-out-tables.txt"


@contextlib.contextmanager
def export_workers(count: int) -> Iterator[LocalExecutor]:
    """Start `count` export workers immediately, and stop them when the block ends."""
    with started_pool(count, run_range_job, "bkctl.export.output.row_files") as pool:
        yield LocalExecutor(pool, count)


def plan_export(request: ExportRequest, contents: Contents) -> ExportReport:
    """Return the report for a dry run of an export: the tables and their estimated sizes."""
    sizes: dict[str, int] = {}
    pairs = "" if contents.tables.pairs is None else contents.tables.pairs.stem
    for brange in contents.source.ranges:
        table = contents.tables.by_id.get(table_of(brange.raw_start_key) or 0)
        name = pairs if table is None else table.stem
        parts = [brange]
        if table is None and contents.tables.has_schemas:
            parts = list(_without_schemas(brange))
        sizes[name] = sizes.get(name, 0) + sum(map(contents.source.size_of, parts))
    counts = [
        TableCounts(each.database, each.name, size=sizes.get(each.stem, 0))
        for each in _all_tables(contents.tables)
        if each is not contents.tables.pairs or sizes.get(pairs)
    ]
    report = _report(request, contents, counts, {})
    return replace(report, is_planned=True, failures=tuple(contents.source.refused))


def _without_schemas(brange: BackupRange) -> Iterator[BackupRange]:
    """Remove TiDB's meta keys from a key range, and yield the ranges that remain to be exported."""
    keys = KeySet.of([KeyRange(brange.raw_start_key, brange.raw_end_key)])
    for each in (keys - META_KEYS).ranges:
        start, end = (key and encode(key) for key in (each.start_key, each.end_key))
        yield replace(brange, start_key=start, end_key=end)


def export(
    request: ExportRequest,
    contents: Contents,
    destination: Destination,
    executor: Executor,
    listener: Listener,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Notify = lambda message: None,
    hosts: BackupHosts | None = None,
) -> ExportReport:
    """Export tables to files in the directory `destination`, and return a report of the outcome.

    `contents` is the source (stores or a backup chain) with its selected tables. The workers of
    `executor` write the files, and are stopped afterwards. `listener` receives progress, and
    `notify` receives messages for the user. `hosts` read a backup chain instead, if they can.

    An incomplete export has no `metadata` file and can be resumed. Raise UsageError if the
    directory is already in use, and StorageError if the storage fails.
    """
    started_at = time.time()
    settings = {**request.settings(), **contents.settings}
    if contents.tables.id_database:
        settings["rows_by_id"] = True
    supported = [each for each in contents.tables.tables if not each.refusal]
    schema_files = partial(
        SchemaFiles, policies=contents.schemas.policies, keeps_ttl=request.keeps_ttl
    )
    schemas = schema_files(contents.databases, supported)
    with destination.taken(settings, notify, resumes=request.resume):
        remote = None if hosts is None else _move_to_hosts(request, contents, hosts)
        if remote is not None:
            executor.dismiss()
        run = _ExportRun(request, contents, destination, listener, is_cancelled, remote)
        result, files = run.run_until_types_fit(executor, notify)
        if by_id := [each for each in run.tables.tables if each.fields]:
            database = DatabaseInfo(0, by_id[0].database, {"charset": "utf8mb4"})
            schemas = schema_files([*contents.databases, database], [*supported, *by_id])
        is_loadable = request.files.file_format != "parquet" and not result.cancelled
        zones = contents.sample_zones(is_cancelled) if is_loadable and not result.failures else {}
        report = replace(
            _report(request, contents, _counts(run.tables, files), zones),
            failures=tuple(result.failures),
            is_cancelled=result.cancelled or is_cancelled(),
            read_on=None if hosts is None else hosts.take_place(),
        )
        report = replace(report, lost=(*report.lost, *result.lost))
        report = replace(report, notes=(*report.notes, *schemas.notes))
        if report.is_whole and schemas.ttl_remark:
            report = replace(report, remarks=(schemas.ttl_remark, *report.remarks))
        report = _with_schema_losses(report, request, contents, by_id)
        if report.is_whole:
            pairs = contents.tables.pairs
            if pairs is not None and any(file.cf == pairs.stem for file in files):
                schemas.add_pairs(pairs)
            texts = schemas.texts | load_files(request, schemas, files, zones)
            report = _finish(destination, contents, texts, files, report, started_at)
    return replace(report, seconds=round(time.time() - started_at, 3))


def write_texts(
    request: ExportRequest,
    contents: Contents,
    destination: Destination,
    texts: Mapping[str, str],
    started_at: float,
    notify: Notify,
) -> None:
    """Write a complete export that consists only of `texts`, by their files' names."""
    settings = {**request.settings(), **contents.settings}
    with destination.taken(settings, notify, resumes=request.resume):
        for name, text in texts.items():
            destination.write(name, text)
        destination.finish(_metadata(contents.source.scope.end_ts, started_at), texts)


def _move_to_hosts(
    request: ExportRequest, contents: Contents, hosts: BackupHosts
) -> Workers | None:
    """Return workers on the remote hosts to export a backup chain, or None if they cannot."""
    assert isinstance(contents.source, PlannedChain)
    workers = hosts.scanning(contents.source, split_destination(request.to)[0])
    if workers is not None:
        contents.source = replace(contents.source, jobs=workers.jobs_in(0))
    return workers


def _with_schema_losses(
    report: ExportReport, request: ExportRequest, contents: Contents, by_id: Sequence[ExportedTable]
) -> ExportReport:
    """Return a copy of the export report with messages about missing table schemas.

    `by_id` are the tables that were exported without a schema.
    """
    losses = [contents.schemas.loss] if contents.schemas.loss else []
    if not by_id:
        return replace(report, damaged=tuple(losses))
    note = (
        f"tables without a schema: {len(by_id):,}, such as {by_id[0].shown_name}. Their rows are "
        "exported with columns by ID, and can belong to system tables or dropped tables"
    )
    if request.skips_damaged or request.borrowed is not None:
        losses += [f"the schema of table {each.shown_name}" for each in by_id]
    return replace(report, notes=(*report.notes, note), damaged=tuple(losses))


class _ExportRun:
    """Exports the key ranges of one export in worker processes.

    `tables` are the tables to export, including those without a schema that have been found.
    """

    def __init__(
        self,
        request: ExportRequest,
        contents: Contents,
        destination: Destination,
        listener: Listener,
        is_cancelled: Callable[[], bool],
        hosts: Workers | None,
    ) -> None:
        self._request, self._contents, self._destination = request, contents, destination
        self._listener, self._is_cancelled, self._hosts = listener, is_cancelled, hosts
        self.tables = contents.tables

    def run_until_types_fit(
        self, executor: Executor, notify: Notify
    ) -> tuple[RunResult, list[BackupFile]]:
        """Export all key ranges, repeating any table whose values did not fit their Parquet types.

        The repeated export uses more permissive types. Return the result of the last pass and the
        files of all passes.
        """
        wide = self._destination.wide()
        result, files = self._run_once(executor, wide, notify)
        while found := _too_narrow(result):
            tables = {each.model.id: each for each in self.tables.tables}
            for table_id, columns in found.items():
                wide[table_id] = wide.get(table_id, frozenset()) | columns
                if not self.tables.lacks_schema(TablePart(table_id)):
                    notify(routine(_describe_widened(tables[table_id], columns)))
            stems = {tables[each].stem for each in found if each in tables}
            self._destination.remove(file.name for file in files if file.cf in stems)
            result, files = self._run_once(executor, wide, notify)
        executor.dismiss()
        return result, files

    def _run_once(
        self, executor: Executor, wide: Wide, notify: Notify
    ) -> tuple[RunResult, list[BackupFile]]:
        contents, request = self._contents, self._request
        finished = self._destination.keep_finished(
            contents.resumable, contents.source.scope.has_plain_keys, wide
        )
        files = [file for record in finished for file in record.files]
        tables = [
            replace(
                each,
                model=with_read_time(each.model, contents.source.scope.end_ts),
                wide=wide.get(each.model.id, each.wide),
            )
            for each in contents.tables.tables
        ]
        self.tables = replace(contents.tables, tables=tuple(tables)).with_found(wide)
        context = RunContext(
            executor, self._listener, self._is_cancelled, notify, hosts=self._hosts
        )
        with PrivateFolder("bkctl-export-", request.work_dir) as folder:
            self.tables.save(folder / "tables.json", cipher := random_cipher())
            context.workers.share_file(folder / "tables.json")
            exporter = RowExporter(
                folder / "tables.json",
                request.files,
                _next_number(files),
                request.skips_damaged,
                cipher,
            )
            destination, spec = self._destination, split_destination(request.to)[0]
            result = contents.run(
                ScanOutput(
                    destination.storage,
                    spec,
                    destination.name,
                    rate_limit=request.rate_limit,
                    consumer=exporter,
                ),
                [
                    finished_span(record, contents.source.scope.has_plain_keys)
                    for record in finished
                ],
                context,
            )
        return result, [*files, *result.files]


def _next_number(files: Iterable[BackupFile]) -> int:
    """Return the number at which a resumed export continues numbering its files.

    Export file names contain a key range number. The result is one more than the highest such
    number in the existing `files`, so that none of them is overwritten.
    """
    numbers = (int(found[1]) for file in files if (found := _NUMBER.search(file.name)))
    return max(numbers, default=-1) + 1


def _too_narrow(result: RunResult) -> Wide:
    """Return the columns that made an export run fail because a value did not fit the Parquet type.

    The result maps each table ID to column IDs.
    """
    found: dict[int, set[int]] = {}
    for failure in () if result.cancelled else result.failures:
        for table_id, columns in failure.columns:
            found.setdefault(table_id, set()).update(columns)
    return {table_id: frozenset(columns) for table_id, columns in found.items()}


def _describe_widened(table: ExportedTable, columns: Iterable[int]) -> str:
    names_by_reason: dict[str, list[str]] = {}
    for each in table.model.columns:
        if each.id not in columns:
            continue
        if each.type.kind in MOMENTS:
            why = "as text (because of dates such as 0000-00-00)"
        elif each.type.kind in INTEGER_TYPES:
            why = "as 64-bit integers (because of values outside the column's range)"
        else:
            why = "as bytes (because of text that is not valid UTF-8)"
        names_by_reason.setdefault(why, []).append(private(each.name.text))
    details = " and ".join(f"{', '.join(names)} {why}" for why, names in names_by_reason.items())
    return (
        f"table {table.shown_name}: exporting column {details}, since the usual Parquet type "
        "cannot hold all values"
    )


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
    request: ExportRequest, contents: Contents, counts: Iterable[TableCounts], zones: ZoneSamples
) -> ExportReport:
    names = {table_id: table.full_name for table_id, table in contents.tables.by_id.items()}
    exported = [each for each in contents.schemas.tables if each.physical_ids[-1] in names]
    return ExportReport(
        to=str(request.to),
        end_ts=contents.source.scope.end_ts,
        file_format=request.files.file_format,
        tables=tuple(counts),
        notes=(
            *contents.schemas.notes,
            *contents.notes,
            *contents.gaps,
            *(f"table {e.shown_name}: {note}" for e in contents.tables.tables for note in e.notes),
        ),
        remarks=tuple(_remarks(request, contents, zones)),
        backups=contents.backups,
        minority=contents.minority,
        left_out=tuple(_left_out(request, contents)),
        lost=(*contents.source.omitted, *contents.source.lost),
        uncertain=tuple(contents.source.uncertain),
        known_tables=TablesByKey(names, exported),
        unfinished=tuple(each.unfinished for each in contents.tables.tables if each.unfinished),
    )


def _remarks(request: ExportRequest, contents: Contents, zones: ZoneSamples) -> Iterator[str]:
    for table in contents.tables.tables:
        end_ts = contents.source.scope.end_ts
        for remark in (*table.remarks, *describe_read_time(table.model, end_ts)):
            yield f"table {table.shown_name}: {remark}"
        if table.ids and not zones.get(table.stem) and (zone := describe_time_zone(request, table)):
            yield zone


def _left_out(request: ExportRequest, contents: Contents) -> Iterator[LeftOutTable]:
    for table in contents.tables.tables:
        if table.refusal:
            yield LeftOutTable(table.database, table.name, table.refusal)
        elif table.is_computed and request.files.file_format != "sql":
            reason = (
                "all of its columns are generated, so its rows can be exported only with "
                "--format sql"
            )
            yield LeftOutTable(table.database, table.name, reason)


def _finish(
    destination: Destination,
    contents: Contents,
    texts: Mapping[str, str],
    files: Sequence[BackupFile],
    report: ExportReport,
    started_at: float,
) -> ExportReport:
    """Complete an export: write `texts` (schema files and scripts) and lists of skipped data.

    The file `metadata`, which marks the export as complete, is written last.
    """
    if destination.storage.discards:
        return report
    named = [file.name for file in files if file.cf != DAMAGED]
    lists = (destination.read(file.name) for file in files if file.cf == DAMAGED)
    damaged = (
        *report.damaged,
        *contents.lost,
        *contents.doubted,
        *(private(line) for text in lists for line in text.splitlines()),
    )
    if damaged:
        lines = (*damaged, *_row_lines(report))
        destination.write(_DAMAGED_FILE, _stored_lines(lines))
        named.append(_DAMAGED_FILE)
    if report.left_out:
        destination.write(_LEFT_OUT_FILE, _stored_lines(report.left_out))
        named.append(_LEFT_OUT_FILE)
    map_concurrently(lambda each: destination.write(*each), texts.items())
    named += texts
    destination.finish(_metadata(report.end_ts, started_at), named)
    return replace(report, damaged=damaged, doubted=frozenset(contents.doubted))


def _stored_lines(lines: Iterable[object]) -> str:
    return unmarked("".join(f"{line}\n" for line in lines))


def _row_lines(report: ExportReport) -> Iterator[str]:
    """Yield a line with an SQL condition for each range of lost or uncertain rows."""
    for kind, ranges in (("lost", report.lost), ("uncertain", report.uncertain)):
        for keys in KeySet.of(each.keys for each in ranges).ranges:
            yield from (f"{kind}: {rows}" for rows in report.known_tables.rows(keys))


def _metadata(end_ts: int, started_at: float) -> str:
    """Return the text of the export's `metadata` file, in Dumpling's format.

    The export timestamp takes the place of the binlog position.
    """
    started, finished = (
        time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(each)) for each in (started_at, time.time())
    )
    return (
        f"Started dump at: {started}\n"
        f"SHOW MASTER STATUS:\n\tLog: tidb-binlog\n\tPos: {end_ts}\n\tGTID:\n\n"
        f"Finished dump at: {finished}\n"
    )
