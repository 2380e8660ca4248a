"""`bkctl restore --pd --as-new`: resets keys in a running cluster to their state in a backup."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Annotated

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import ProgressMode, option
from bkctl.commands.restore.sql_file import SqlFiles, save_sql
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.errors import UsageError
from bkctl.process import interrupts
from bkctl.ui.reports.keyspaces import keyspace_fields, print_keyspaces
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration, format_names
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.outcome import OK, PLANNED

if TYPE_CHECKING:
    from bkctl.restore.cluster.request import ClusterRequest
    from bkctl.restore.reset.run import ResetResult

AsNew = Annotated[
    bool,
    option(
        "--as-new",
        help=(
            "With --pd, reset a running cluster's data to the backup, and delete the rows added "
            "since. This affects all keys in the restored range. Rows are written with a new "
            "commit timestamp."
        ),
    ),
]


def check_reset_options(request: ClusterRequest) -> None:
    """Raise UsageError if `request` has an option that --as-new does not support."""
    if request.resume:
        raise UsageError(
            "--as-new cannot be used with --resume. To continue an interrupted restore, run "
            "the command again without --resume"
        )
    if request.into_nonempty:
        raise UsageError("--as-new already overwrites existing keys; remove --into-nonempty")


def reset_cluster(
    request: ClusterRequest, progress: ProgressMode, as_json: bool, *, dry_run: bool
) -> None:
    """Reset keys in a running cluster to their state in the backup, and print the result.

    A dry run only counts the keys that would change.
    """
    from bkctl.process.host.heap import keep_memory
    from bkctl.restore.reset.run import reset
    from bkctl.ui.progress.transfer import TransferLine

    check_reset_options(request)
    keep_memory()
    with closing(TransferLine(progress.value)) as line:
        result = reset(
            request,
            lambda text: log.tell_once(text, "cluster"),
            line.show,
            dry_run=dry_run,
        )
        interrupts.settle()
    if result.uncovered:
        message = (
            f"the backup does not cover keys {result.uncovered}, so they are left unchanged; "
            "use another backup for them"
        )
        log.warning("gaps", message, gaps=len(result.uncovered.ranges))
    files = SqlFiles() if dry_run else _save_sql(result)
    document = tasks.finish(
        _document(request, result) | files.fields(),
        PLANNED if dry_run else OK,
        is_partial=result.is_incomplete if dry_run else result.needs_attention,
    )
    tasks.record_result(document, name=result.backups[-1])
    if as_json:
        print_json(document)
    else:
        page = Page.of_stdout()
        _print(page, result, dry_run=dry_run)
        files.print(page)
    if result.disable_ttl:
        message = (
            "TTL is on, and TiDB will delete restored rows that have expired. To keep them, run "
            f"this SQL, and then the restore again: {' '.join(result.disable_ttl)}"
        )
        log.warning("settings", message)
    for query in result.orphan_queries:
        message = (
            "after the restore, rows may lack the parent that their foreign key refers to. Reset "
            f"both tables together, or count these rows with: {query}"
        )
        log.warning("orphans", message)


def _save_sql(result: ResetResult) -> SqlFiles:
    from bkctl.restore.left_sql import LeftSql, Phase

    keep = "To keep the rows that have expired, run this, and then the restore again:"
    left = [LeftSql(Phase.REPAIR, result.disable_ttl, keep)]
    left += [LeftSql(Phase.STATISTICS, (result.analyze,))] * bool(result.analyze)
    return save_sql(left, f"{result.cluster_id}-{result.commit_ts}")


def _document(request: ClusterRequest, result: ResetResult) -> dict[str, object]:
    counts = result.counts
    return {
        "pd": request.pd,
        "cluster_id": result.cluster_id,
        "backups": list(result.backups),
        "end_ts": result.end_ts,
        "tables": list(result.tables),
        "keys_back": counts.missing,
        "keys_changed": counts.changed,
        "keys_deleted": counts.surplus,
        "keys_equal": counts.equal,
        "commit_ts": result.commit_ts or None,
        "uncovered": [keys.to_json_dict() for keys in result.uncovered.ranges],
        "seconds": result.seconds,
        "analyze": result.analyze or None,
        "disable_ttl": list(result.disable_ttl),
        "orphan_queries": list(result.orphan_queries),
        **keyspace_fields(result.keyspaces),
    }


def _print(page: Page, result: ResetResult, *, dry_run: bool) -> None:
    counts = result.counts
    if dry_run:
        state = "would be reset to the backup (dry run)"
    elif not counts.different:
        state = "already matches the backup"
    else:
        state = f"reset to the backup in {format_duration(result.seconds)}"
    page.line(f"{page.bold(f'cluster {result.cluster_id}')}: {state}")
    page.line(f"  from    {' → '.join(result.backups)}")
    if result.end_ts:
        page.line(f"  as of   {result.end_ts} ({format_ts(result.end_ts)})")
    print_cross_check(page)
    if result.tables:
        page.line(f"  tables  {format_names(result.tables)}")
    verbs = (
        ("to restore", "to change", "to delete") if dry_run else ("restored", "changed", "deleted")
    )
    numbers = (counts.missing, counts.changed, counts.surplus)
    changes = [f"{number:,} {verb}" for number, verb in zip(numbers, verbs, strict=True)]
    page.line(f"  keys    {', '.join(changes)}; {format_count(counts.equal)} equal")
    if result.commit_ts:
        page.line(f"  since   {result.commit_ts} ({format_ts(result.commit_ts)})")
    print_keyspaces(page, result.keyspaces)
    if result.analyze:
        page.line(f"TiDB's statistics do not count these changes. Run: {result.analyze}")
