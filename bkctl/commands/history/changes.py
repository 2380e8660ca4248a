"""`bkctl changes`: lists the transactions and row changes of a time range."""

from __future__ import annotations

import contextlib
import sys
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import only_if_given
from bkctl.commands.history.notes import admit_notes
from bkctl.commands.history.selection import Selection
from bkctl.commands.history.sources import HistorySources, open_history, open_remains, reads_stores
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.table_filter import table_filter
from bkctl.commands.parsing.keys import KeyFormat, is_named, parse_key
from bkctl.commands.parsing.storage_url import for_readable_data, parse_storage_option
from bkctl.commands.runtime.advice import advice_of
from bkctl.commands.runtime.cross_check import cross_check_fields, log_cross_check
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import BkctlError, GcPassedError, StorageError, UsageError, missing_library
from bkctl.history.sources.omissions import Omissions
from bkctl.keys import ALL_KEYS
from bkctl.ui.reports.changes import describe_ddl, print_transactions, print_transactions_json
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page, print_json
from bkctl.user_data import private
from bkctl.verdict.kinds import Flag, Kind
from bkctl.verdict.notice import Notice

if TYPE_CHECKING:
    from bkctl.history.changes import ChangeBatch
    from bkctl.history.ddl import Ddl
    from bkctl.history.model import History
    from bkctl.history.schemas import PhysicalTable
    from bkctl.storage.url import StorageSpec
    from bkctl.tidb.table_filter import TableFilter

HELP = """\
Prints one line per transaction and DDL statement that was committed after --start-ts and up to
--end-ts (default: the newest time that the source has). Large transactions are marked, and bkctl
undo reverts one. With --format, the rows are written with their values before and after each
change, ordered by table and key.

The source is a running cluster (--pd), its stores (--db, or --topology on their hosts), or a
repository and a br log backup (--storage and --log), which also has what GC has removed. A
repository alone gives the net difference between the backups at the two times.

\b
Example:
  bkctl changes --pd 10.0.0.1:2379 --start-ts -10m --filter 'shop.*'
  bkctl changes --pd 10.0.0.1:2379 --txn 463269003264000001 --format jsonl
  bkctl changes shop.orders_r625 --storage /backups --log /logs --start-ts -3d
  bkctl changes --storage /backups --start-ts -24h --format parquet --to s3://lake/monday

\b
Exit codes: 0 success; 1 failure; 2 invalid option, no such transaction, or the
source does not have the time range; 3 the stores do not have some of the keys;
4 transaction locks; 5 a backup is corrupt; 7 some Regions had no Raft quorum;
8 changes may be missing or wrong, and it says why; 129/130/143 interrupted.
"""


class ChangeFormat(StrEnum):
    """The formats in which rows can be written."""

    JSONL = "jsonl"
    CSV = "csv"
    PARQUET = "parquet"


RowKey = Annotated[
    str | None,
    typer.Argument(metavar="[KEY]", help="List only the changes of this row: shop.orders_r625."),
]
# In a configuration file, these two options are meant for export.
RowFormat = Annotated[
    str | None,
    typer.Option(
        "--format",
        metavar="jsonl|csv|parquet",
        callback=only_if_given,
        help="Write the changed rows in this format, instead of listing the transactions.",
    ),
]
To = Annotated[
    str | None,
    typer.Option(
        "--to",
        metavar="DIR|URL",
        callback=only_if_given,
        help="With --format, write files to this empty directory or URL instead of to stdout.",
    ),
]


def changes(
    *,
    row: RowKey = None,
    selection: Selection,
    row_format: RowFormat = None,
    to: To = None,
    sources: HistorySources,
    output: Output,
) -> None:
    """Run `bkctl changes`: list the selected transactions, or write their row changes."""
    from bkctl.history.changes import decodable, expect_rows, select_tables
    from bkctl.history.ddl import list_ddl
    from bkctl.history.schemas import physical_tables

    start_ts, wanted = selection.checked_start(), table_filter(selection.tables)
    chosen_format = _check_format(row_format, to, as_json=output.json)
    spec = None if to is None else _check_destination(to, sources)
    omissions = Omissions(current_verdict())
    with (
        _advising_new_destination(to, spec),
        _opened(sources, start_ts, selection, omissions) as history,
    ):
        from bkctl.history.model import Audits

        if isinstance(history, Audits):
            history.limit_audits()
        selection.check_source(is_net=history.is_net)
        tables = physical_tables(history, wanted or _tables_named_by(row))
        selected = select_tables(history, tables, wanted, omissions)
        raw_key = None
        if row is not None:
            raw_key, selected = _find_row(row, selected)
        expect_rows(history, selected, raw_key)
        ddl = [] if selection.txns or row else list_ddl(history, selected, wanted)
        # With --txn, the gaps that matter depend on the commit times, which only the read finds.
        if not selection.txns:
            _admit_gaps(history, selected, is_read=False)
        batches = _read(history, selected, selection, raw_key, omissions)
        if chosen_format is None:
            _list_transactions(history, batches, ddl, sources, omissions, as_json=output.json)
        else:
            if omissions.skips_damaged:
                batches = (part for each in batches for part in decodable(each, omissions))
            for each in ddl:
                log.info("ddl", describe_ddl(each))
            if spec is None:
                _write_to_stdout(batches, chosen_format)
            else:
                _write_files(
                    history, batches, ddl, chosen_format, spec, sources, omissions, output.json
                )
        admit_notes(history.notes)
        log_cross_check()


@contextlib.contextmanager
def _advising_new_destination(to: str | None, spec: StorageSpec | None) -> Iterator[None]:
    """Change --to in the commands that an error advises, if the block has left files there."""
    from bkctl.storage.url import open_storage

    try:
        yield
    except BkctlError as e:
        if to is not None and spec is not None and (advice := advice_of(e)):
            with contextlib.suppress(StorageError), open_storage(spec) as storage:
                if next(storage.list(), None) is not None:
                    other = {"to": for_readable_data(to)}
                    e.advice = tuple(one._replace(values={**one.values, **other}) for one in advice)
        raise


@contextlib.contextmanager
def _opened(
    sources: HistorySources, start_ts: int, selection: Selection, omissions: Omissions
) -> Iterator[History]:
    """Yield the selected history, or with --skip-damaged, what GC has left of it in stores."""
    end_ts = selection.end_ts
    with contextlib.ExitStack() as stack:
        try:
            opened = open_history(sources, start_ts, end_ts, selection.tables, omissions)
            history = stack.enter_context(opened)
        except GcPassedError as e:
            if e.safe_point is None or not reads_stores(sources):
                raise
            reason = f"the GC safe point {format_ts(e.safe_point)} is past the start"
            omissions.skip(ALL_KEYS, e, Flag.SKIP_DAMAGED, reason)
            remains = open_remains(
                sources, start_ts, e.safe_point, omissions, end_ts and int(end_ts)
            )
            history = stack.enter_context(remains)
        yield history


def _admit_gaps(
    history: History, tables: Sequence[PhysicalTable], commits: Sequence[int] = (), *, is_read: bool
) -> None:
    """Bring the tables whose changes `history` may lack to the verdict.

    With `is_read`, the changes have been read, and the warnings concern rows that bypassed the log.
    Without it, they concern tables that the source does not fully record. `commits`, unless empty,
    has the sorted commit timestamps of the only transactions that matter.
    """
    from bkctl.history.model import HasGaps
    from bkctl.repository.backup_dir.table_scope import keys_of_ids

    def explain(table: PhysicalTable) -> str:
        # A transaction cannot have written to a table that was created after its commit.
        first = bisect_left(commits, table.definitions[0].since)
        if commits and first == len(commits):
            return ""
        is_after_restore = bool(commits) and commits[first] > table.loaded_until
        restore = "" if is_read or is_after_restore else table.describe_restore()
        if restore or not isinstance(history, HasGaps):
            return restore
        if not is_read:
            return history.unobserved(table.id)
        # A transaction has no restored rows, and a restore of bkctl is reported above.
        return history.ingested(table.id, with_copied=not (commits or table.loaded_until))

    reasons = {
        table.definitions[-1].info.full_name: (reason, keys_of_ids([table.id]))
        for table in tables
        if (reason := explain(table))
    }
    problem = "some rows are not listed, and writes to them can have wrong old values"
    problem = problem if is_read else "changes may be missing"
    current_verdict().admit(
        Notice(Kind.CHANGES_UNSEEN, {"table": name, "problem": problem, "reason": reason}, keys)
        for name, (reason, keys) in reasons.items()
    )


def _check_format(text: str | None, to: str | None, *, as_json: bool) -> ChangeFormat | None:
    if text is None:
        if to is not None:
            raise UsageError("--to requires --format jsonl, csv or parquet")
        return None
    try:
        chosen = ChangeFormat(text.strip().lower())
    except ValueError:
        raise UsageError(f"--format {text!a} is not one of jsonl, csv and parquet") from None
    if to is None and chosen is ChangeFormat.PARQUET:
        raise UsageError("--format parquet requires --to, because each table has its own files")
    if to is None and as_json:
        raise UsageError("--json and --format both write to stdout; remove --json, or add --to")
    if to is not None or chosen is not ChangeFormat.JSONL:
        try:
            import pyarrow  # noqa: F401 - the file writers need it
        except ImportError:
            raise missing_library("writing changes as files or CSV", "pyarrow>=20.0") from None
    return chosen


def _check_destination(to: str, sources: HistorySources) -> StorageSpec:
    from bkctl.export.output import check_destination
    from bkctl.history.output.files import check_empty
    from bkctl.storage.url import open_storage

    spec = parse_storage_option(to)
    if sources.log.log_url is not None:
        check_destination.check_apart_from_log(spec, sources.log.spec())
    if sources.db:
        stores = (each.path for each in sources.access.openings(sources.db))
        check_destination.check_apart_from_stores(spec, stores)
    elif sources.backups.storage is not None:
        with sources.backups.open() as repository:
            check_destination.check_apart_from_backups(spec, sources.backups.spec(), repository)
    with open_storage(spec) as storage:
        check_empty(spec, storage)
    return spec


def _tables_named_by(row: str | None) -> TableFilter | None:
    """Return a filter that selects the table named in a row key such as `shop.orders_r7`.

    Return None if `row` contains no table name.
    """
    from bkctl.tidb.schema.named_keys import filter_for

    return filter_for([row.strip()]) if row and is_named(row, KeyFormat.HEX) else None


def _find_row(text: str, tables: Sequence[PhysicalTable]) -> tuple[bytes, list[PhysicalTable]]:
    """Return the raw key of the row that the user named, and its table."""
    from bkctl.tidb.schema.named_keys import NamedKeys
    from bkctl.tidb.tablecodec import row_of

    if is_named(text, KeyFormat.HEX):
        # If several tables had a name, it means the one that had it last.
        definitions = sorted(
            (d for each in tables for d in each.definitions), key=lambda d: d.since
        )
        newest = {each.info.full_name.lower(): each.info for each in definitions}
        raw_key = NamedKeys(newest.values()).key(text.strip())
    else:
        raw_key = parse_key(text, KeyFormat.HEX)
    row = row_of(raw_key)
    found = [each for each in tables if row is not None and each.id == row[0]]
    if not found:
        raise UsageError(
            f"{private(ascii(text))} is not a row of a selected table; write it like db.table_r7"
        )
    return raw_key, found


def _read(
    history: History,
    tables: Sequence[PhysicalTable],
    selection: Selection,
    key: bytes | None,
    omissions: Omissions,
) -> Iterator[ChangeBatch]:
    """Yield the selected changes, and then admit their gaps, before the output is complete."""
    from bkctl.history.changes import IncomparableError, read_changes
    from bkctl.repository.backup_dir.table_scope import keys_of_ids

    txns, found = selection.txns, dict[int, int]()
    for table in tables:
        try:
            for batch in read_changes(history, table, txns, key):
                if txns:
                    found.update((each.start_ts, each.commit_ts) for each in batch.changes)
                yield batch
        except IncomparableError as e:
            omissions.skip(keys_of_ids([table.id]), e, Flag.ALLOW_GAPS)
    if txns - found.keys():  # A gap may be the reason.
        _admit_gaps(history, tables, is_read=False)
    selection.check_found(found.keys(), history.end_ts)
    if commits := sorted(found.values()):
        _admit_gaps(history, tables, commits, is_read=False)
    _admit_gaps(history, tables, commits, is_read=True)


def _list_transactions(
    history: History,
    batches: Iterable[ChangeBatch],
    ddl: Sequence[Ddl],
    sources: HistorySources,
    omissions: Omissions,
    *,
    as_json: bool,
) -> None:
    from bkctl.history.scratch import scratch_database
    from bkctl.history.summary import Transactions

    with scratch_database(sources.access.work_dir) as database:
        found = Transactions(database, batches, history.end_ts if history.is_net else None)
        if as_json:
            print_transactions_json(history, found, ddl, cross_check_fields() | omissions.fields())
        else:
            print_transactions(Page.of_stdout(), history, found, ddl)


def _write_to_stdout(batches: Iterable[ChangeBatch], row_format: ChangeFormat) -> None:
    if row_format is ChangeFormat.JSONL:
        from bkctl.history.output.rows import json_lines

        sys.stdout.buffer.writelines(map(json_lines, batches))
    else:
        from bkctl.history.output.files import write_csv

        write_csv(batches, sys.stdout.buffer)


def _write_files(
    history: History,
    batches: Iterable[ChangeBatch],
    ddl: Sequence[Ddl],
    row_format: ChangeFormat,
    spec: StorageSpec,
    sources: HistorySources,
    omissions: Omissions,
    as_json: bool,
) -> None:
    from bkctl.history.output.files import change_files

    with change_files(spec, row_format.value, sources.access.work_dir) as files:
        files.write(batches)
        document = files.finish(history, ddl, omissions.fields())
    for column in sorted(files.widened):
        log.warning(
            "note",
            f"{private(column)} has values that need a wider Parquet type in some files; read the "
            "files with a tool that merges their schemas, or use --format csv",
        )
    if as_json:
        print_json(cross_check_fields(), data=document)
    else:
        counts = format_count(files.rows, "row change"), format_count(len(files.names), "file")
        Page.of_stdout().line(f"{spec}: {counts[0]} in {counts[1]}")
