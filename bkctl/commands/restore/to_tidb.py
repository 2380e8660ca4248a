"""`bkctl restore --pd --tidb`: restores tables into a TiDB cluster in use, and reports them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import ProgressMode, only_if_given, option
from bkctl.commands.options.tidb_login import TidbLogin
from bkctl.commands.restore import damage_report
from bkctl.commands.restore.replace_report import print_replacement, replacement_fields
from bkctl.commands.restore.sql_file import SqlFiles, save_sql
from bkctl.commands.restore.to_cluster import record_restore_result, tell_of_cluster
from bkctl.commands.runtime.command_reporting import finish
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.errors import UsageError
from bkctl.process import interrupts
from bkctl.ui.reports.read_places import read_place_fields, route_line
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.notice import is_routine
from bkctl.verdict.outcome import DAMAGED, DIFFERENT, OK, PLANNED, Outcome

if TYPE_CHECKING:
    from bkctl.restore.cluster.request import ClusterRequest
    from bkctl.restore.tidb.model import RestoredTable, TablesRequest, TablesResult

_MAX_SHOWN = 50

# As with --pd, only the command line may select the cluster that is written to.
TiDb = Annotated[
    str | None,
    typer.Option(
        "--tidb",
        metavar="HOST:PORT",
        callback=only_if_given,
        help=(
            "With --pd, restore tables as new tables through the TiDB server at this "
            "address. The cluster can stay in use; the tables get new IDs."
        ),
    ),
]


class IntoTidb(TidbLogin, frozen=True):
    """Restore tables into a running TiDB

    The options for restoring tables from a backup as new tables in a TiDB cluster that is in use.
    """

    tidb: TiDb = None
    rename: Annotated[
        list[str] | None,
        option(
            "--rename",
            metavar="OLD=NEW",
            help=(
                "With --tidb, restore a table or database under a new name. Example: "
                "shop.orders=shop.orders_old."
            ),
        ),
    ] = None
    replace: Annotated[
        bool,
        typer.Option(
            "--replace",
            callback=only_if_given,
            help=(
                "With --tidb, swap the restored tables with existing ones of the same name. An "
                "old table is dropped only if an earlier --replace has put it there, and never in "
                "the backup's own cluster. This option is read only from the command line."
            ),
        ),
    ] = False


def check_table_options(request: ClusterRequest) -> None:
    """Raise UsageError if `request` has an option that --tidb does not support."""
    what = request.what
    for name, is_given in (
        ("--start-key and --end-key", what.keys.start_key or what.keys.end_key),
        ("--into-nonempty", request.into_nonempty),
    ):
        if is_given:
            raise UsageError(
                f"--tidb restores entire tables and does not support {name}; remove {name}"
            )


def into_tidb(
    tables: TablesRequest,
    progress: ProgressMode,
    as_json: bool,
    *,
    dry_run: bool,
    then: Callable[[], dict[str, object]] | None = None,
) -> None:
    """Restore tables from a backup into a running TiDB, and print the result.

    With `dry_run`, the restore is only planned. `then` restores the accounts after the tables, and
    returns their JSON fields.
    """
    from bkctl.restore.tidb.run import plan_tables, restore_tables
    from bkctl.ui.progress.transfer import TransferLine

    request, what = tables.into, tables.into.what
    if dry_run:
        result = plan_tables(tables)
    else:
        with closing(TransferLine(progress.value)) as line:
            result = restore_tables(tables, tell_of_cluster, line.show)
            if then is None:
                interrupts.settle()
    damage_report.warn_of_damage(what, result.plan)
    damage_report.warn_of_gaps(what, result.plan)
    files = SqlFiles()
    if not dry_run:
        left, stops_ttl = result.left_sql, result.stops_ttl
        files = save_sql(left, result.run_id, as_json=as_json, stops_ttl=stops_ttl)
    fields = _document(request, result)
    fields |= files.fields() | {"ttl_file": files.ttl and str(files.ttl)}
    warn_of_skipped(result.plan.warnings)
    for each in result.left_out:
        log.error("table_left_out", f"table {each.old_name}: not restored: {each.left_out}")
    if not as_json:
        page = Page.of_stdout()
        _print(page, request, result, dry_run=dry_run)
        print_replacement(page, result.replacement, dry_run=dry_run)
        _print_put_back(page, result.statements, files.all)
        _print_ttl(page, result, files.ttl)
        files.print(page)
    for message in (*result.problems, *result.notes):
        log.tell_once(message, "note")
    for message in filter(None, (each.warning for each in result.orphans)):
        log.warning("orphans", message)
    for message in result.warnings:
        log.warning("cluster", message)
    own = PLANNED if dry_run else OK
    own = DIFFERENT if result.is_different else DAMAGED if result.findings else own
    lacks_data = bool(result.left_out) or result.plan.is_inexact
    try:
        if then is not None and not result.findings:
            fields |= then()
    except BaseException:
        own = Outcome("failed")
        raise
    finally:
        document = finish(fields, own, is_partial=lacks_data if dry_run else result.needs_attention)
        record_restore_result(document, result.plan, result.findings)
        if as_json:
            print_json(document)
    if own.code:
        damage_report.report_corruption(what, result.findings)


def _document(request: ClusterRequest, result: TablesResult) -> dict[str, object]:
    return {
        "pd": request.pd,
        "cluster_id": result.cluster_id,
        "backups": [backup.name for backup in result.plan.chain],
        "end_ts": result.plan.end_ts,
        "tables": [
            {
                "name": each.new_name,
                "from": each.old_name,
                "kind": each.kind,
                "rows": each.rows,
                "bytes": each.size,
                "notes": list(map(str, each.notes)),
                "problem": each.problem,
                "stands_as": each.temporary,
                "left_out": each.left_out,
                "written_for": list(each.written_for),
                "copied_to": each.copied_to,
                "checks": list(each.checks),
                "enable_ttl": each.enable_ttl,
            }
            for each in result.tables
        ],
        "holes": [str(hole) for hole in result.plan.holes],
        "uncovered": [keys.to_json_dict() for keys in result.plan.uncovered.ranges],
        "damages": [asdict(each) for each in result.findings],
        "seconds": result.seconds,
        "space": asdict(result.space) if result.space else None,
        "bytes_taken_up": result.taken_up,
        "check_seconds": result.check_seconds,
        "problems": list(result.problems),
        "notes": list(map(str, result.notes)),
        "pairs_read_back": result.pairs_read,
        "statements": list(result.statements),
        "orphans": [asdict(each) for each in result.orphans],
        "subscriber_warnings": list(result.warnings),
        **replacement_fields(result.replacement),
        **read_place_fields(result.route),
        **damage_report.ranges_document(result.plan),
    }


def _print(page: Page, request: ClusterRequest, result: TablesResult, *, dry_run: bool) -> None:
    restored = [each for each in result.tables if not each.problem and not each.left_out]
    where = f"cluster {result.cluster_id}" if result.cluster_id else request.pd
    tables = format_count(len(restored), "table")
    if result.findings:
        state = "nothing was restored, because the backup is corrupt"
    elif dry_run:
        state = f"{tables} would be restored (dry run)"
    else:
        state = f"{tables} restored in {format_duration(result.seconds)}"
    if failed := sum(bool(each.problem) for each in result.tables):
        state += f"; {format_count(failed, 'table')} failed the checks"
    if result.left_out:
        state += f"; {format_count(len(result.left_out), 'table')} skipped"
    page.line(f"{page.bold(where)}: {state}")
    page.line(f"  from    {' → '.join(backup.name for backup in result.plan.chain)}")
    if end_ts := result.plan.end_ts:
        page.line(f"  as of   {end_ts} ({format_ts(end_ts)})")
    print_cross_check(page)
    if result.taken_up:
        page.line(f"  resumed {format_size(result.taken_up)} were restored by an earlier run")
    if result.cluster_id:
        page.line(f"  {route_line(result.route)}")
    if dry_run and result.space:
        page.line(f"  space   {result.space}")
    if result.pairs_read is not None:
        equal = "" if result.is_different else ", matching the backup"
        page.line(f"  read    {result.pairs_read:,} key-value pairs{equal}")
    _print_checks(page, restored)
    damage_report.print_ranges(page, result.plan)
    _print_tables(page, result.tables)
    for finding in result.findings[:_MAX_SHOWN]:
        page.line(f"  {finding}")


def _print_checks(page: Page, tables: Sequence[RestoredTable]) -> None:
    from bkctl.restore.tidb.model import ADMIN_CHECK, COMPARISON

    names = {COMPARISON: "the comparison with the backup", ADMIN_CHECK: "ADMIN CHECK TABLE"}
    for checks, count in Counter(each.checks for each in tables if each.checks).items():
        passed = " and ".join(names[each] for each in checks)
        page.line(f"  checked {format_count(count, 'table')} by {passed}")


def _print_put_back(page: Page, statements: Sequence[str], file: Path | None) -> None:
    if statements:
        is_listed = file is None or len(statements) <= _MAX_SHOWN
        which = "these statements" if is_listed else "the saved statements"
        page.line(f"To put the rows back, run {which} once, in one session.")
        page.line("A live row stays as it is, also if a restored row has one of its unique keys.")
        damage_report.print_sql(page, statements if is_listed else ())


def _print_tables(page: Page, tables: Sequence[RestoredTable]) -> None:
    """List the first tables, and all others that need attention."""
    unlisted = []
    for number, each in enumerate(tables):
        differs = not all(is_routine(note) for note in each.notes)
        if number < _MAX_SHOWN or each.problem or each.left_out or differs:
            _print_table(page, each)
        else:
            unlisted.append(each)
    if unlisted:
        noted = sum(bool(each.notes) for each in unlisted)
        notes = f", {noted:,} with routine notes, as on statistics" if noted else ""
        page.line(f"  and {len(unlisted):,} more{notes} (see --json)")


def _print_ttl(page: Page, result: TablesResult, file: Path | None) -> None:
    statements = [each.enable_ttl for each in result.tables if each.enable_ttl]
    if statements:
        tables = format_count(len(statements), "table")
        page.line(f"TTL_ENABLE is OFF for {tables}. When TiDB may delete expired rows again, run:")
        is_listed = file is None or len(statements) <= _MAX_SHOWN
        damage_report.print_sql(page, statements if is_listed else ())
        if file is not None:
            page.line(f"  -- {'also saved' if is_listed else 'the statements'} in {file}")


def _print_table(page: Page, each: RestoredTable) -> None:
    parts = [each.new_name if each.kind == "table" else f"{each.new_name}, a {each.kind}"]
    if each.new_name != each.old_name:
        parts.append(f"from {each.old_name}")
    if each.rows is not None:
        parts.append(format_count(each.rows, "row"))
    if each.size is not None:
        parts.append(format_size(each.size))
    page.line(f"  table   {', '.join(parts)}")
    if each.left_out:
        page.line(f"          skipped: {each.left_out}")
    if each.written_for:
        page.line(f"          in transactions, for {' and '.join(each.written_for)}")
    if each.copied_to:
        page.line(f"          ingested, with a copy of the files for {each.copied_to}")
    if each.problem and each.temporary == each.new_name:
        page.line(f"          {each.problem}; do not use the table")
    elif each.problem:
        page.line(f"          {each.problem}; the table keeps its temporary name {each.temporary}")
    for note in each.notes:
        page.line(f"          {note}")
