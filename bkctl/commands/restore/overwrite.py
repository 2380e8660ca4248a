"""`bkctl restore --pd --as-new`: puts keys back as they were, over what a cluster shows now."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import ProgressMode, option
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.errors import UsageError
from bkctl.process import interrupts
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration, format_names
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.restore.cluster.run import ClusterRequest
    from bkctl.restore.overwrite.run import AsNewResult
    from bkctl.ui.terminal.output import Page

AsNew = Annotated[
    bool,
    option("--as-new", help="With --pd: make the keys as the backup has them, by writes of now."),
]


def put_back(
    request: ClusterRequest, progress: ProgressMode, as_json: bool, *, dry_run: bool
) -> int:
    """Put the keys back, or only count what that would change; the exit code."""
    from bkctl.restore.overwrite.run import put_back as put_keys_back
    from bkctl.ui.progress.transfer import TransferLine

    if request.resume:
        raise UsageError("--as-new needs no --resume: run it again, and it goes on; leave it out")
    if request.into_nonempty:
        raise UsageError("--as-new is for keys that are there; leave --into-nonempty out")
    line = TransferLine(progress.value)
    try:
        result = put_keys_back(
            request,
            lambda message: log.warning("cluster", message),
            line.show,
            dry_run=dry_run,
        )
        interrupts.settle()
    finally:
        line.close()
    if result.uncovered:
        message = f"not in the backup, and left as they are: keys {result.uncovered}"
        log.warning("gaps", message, gaps=len(result.uncovered.ranges))
    document = _document(request, result, dry_run=dry_run)
    tasks.tell(document, name=result.backups[-1])
    if as_json:
        print_json(document)
    else:
        _print(Page.of_stdout(), result, dry_run=dry_run)
    return 0


def _document(request: ClusterRequest, result: AsNewResult, *, dry_run: bool) -> dict[str, object]:
    counts = result.counts
    return {
        "pd": request.pd,
        "cluster_id": result.cluster_id,
        "status": "planned" if dry_run else "ok",
        "backups": list(result.backups),
        "end_ts": result.end_ts,
        "tables": list(result.tables),
        "keys_back": counts.missing,
        "keys_changed": counts.changed,
        "keys_deleted": counts.surplus,
        "keys_equal": counts.equal,
        "commit_ts": result.commit_ts or None,
        "uncovered": [
            {"start_key": keys.start_key.hex().upper(), "end_key": keys.end_key.hex().upper()}
            for keys in result.uncovered.ranges
        ],
        "seconds": result.seconds,
    }


def _print(page: Page, result: AsNewResult, *, dry_run: bool) -> None:
    counts = result.counts
    if dry_run:
        state = "would be put back into, nothing is done"
    elif not counts.different:
        state = "is as the backup already"
    else:
        state = f"put back in {format_duration(result.seconds)}"
    page.line(f"{page.bold(f'cluster {result.cluster_id}')}: {state}")
    page.line(f"  from    {' → '.join(result.backups)}")
    if result.end_ts:
        page.line(f"  as of   {result.end_ts} ({format_ts(result.end_ts)})")
    if result.tables:
        page.line(f"  tables  {format_names(result.tables)}")
    verbs = ("come back", "change", "go") if dry_run else ("came back", "changed", "deleted")
    numbers = (counts.missing, counts.changed, counts.surplus)
    told = [f"{number:,} {verb}" for number, verb in zip(numbers, verbs, strict=True)]
    page.line(f"  keys    {', '.join(told)}; {format_count(counts.equal)} equal")
    if result.commit_ts:
        page.line(f"  since   {result.commit_ts} ({format_ts(result.commit_ts)})")
