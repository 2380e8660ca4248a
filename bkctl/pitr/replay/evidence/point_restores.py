"""Find the tables of a `br restore point` by what it wrote into the logged cluster.

br names them in a file only when it has succeeded. br 8.5 also omits that file if it resumes after
the full backup's phase or has no full backup, and `br log truncate --dry-run` deletes it. But:

    with a filter    the definitions have a mode until a DDL job resets it, as after an import
    without one      the definitions are written without a DDL job, all with one timestamp, which
                     br takes before it creates the database for its checkpoints
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from bkctl.codec.tso import format_ts
from bkctl.keys import KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.restores import Restore
from bkctl.pitr.log.schemas import FinishedJob
from bkctl.pitr.replay.table_events import TableEvents
from bkctl.pitr.replay.versions import LogWindow
from bkctl.tidb.schema.ddl_jobs import ALTER_TABLE_MODE
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

POINT_RESTORE, ANY_LOADER = "br restore point", "an import or a restore"
_RESTORE_MODE = 2
_CHECKPOINTS = "__TiDB_BR_Temporary_Log_Restore_Checkpoint"


def loader_in(mode: int) -> str:
    """Return what loads a table while its definition has the nonzero `mode`."""
    return POINT_RESTORE if mode == _RESTORE_MODE else ANY_LOADER


def restores_during_base(log: LogWindow) -> list[Restore]:
    """Return the runs whose definitions may be in neither the base backup nor `log`."""
    return [
        each
        for each in log.log.restores
        if each.is_point and each.times.first <= log.start_ts < min(each.times.last, log.end_ts)
    ]


def missing_tables(restore: Restore, keys: KeySet) -> Notice:
    """Return the notice that a result lacks the tables `keys` of one of those runs."""
    reason = (
        f"{restore.command} was running during the base backup, so tables that it created are "
        f"missing; use a backup from after {format_ts(restore.times.last)}"
    )
    return Notice(Kind.LOG_INCOMPLETE, {"reason": reason}, keys)


def checkpoint_times(jobs: Iterable[FinishedJob]) -> list[int]:
    """Return when runs created or dropped the databases for the checkpoints of their replay."""
    return [each.job.start_ts for each in jobs if _CHECKPOINTS in each.job.query]


def marked_loads(
    events: TableEvents, jobs: Sequence[FinishedJob]
) -> Iterator[tuple[Iterable[int], str, int]]:
    """Yield (table and partition IDs, loader, timestamp) for each sign of such a load.

    `jobs` must be in the order in which they finished.
    """
    began = max(checkpoint_times(jobs), default=0)
    ends = [each.commit_ts for each in jobs]
    # For each position in `ends`, the earliest start of the jobs from there on.
    starts = [*accumulate((e.job.start_ts for e in reversed(jobs)), min, initial=MAX_TS)][::-1]
    for ts, shape in events.definitions():
        ids = (shape.id, *shape.row_ids)
        if shape.mode:
            yield ids, loader_in(shape.mode), ts
        elif ts < began:
            has_job = starts[bisect_left(ends, ts)] <= ts
            if not has_job and events.shapes(shape.id)[0][0] == ts:
                yield ids, POINT_RESTORE, ts
    # The mode may have been set before the base backup.
    for each in jobs:
        if each.job.type == ALTER_TABLE_MODE:
            shapes = events.shapes(table_id := each.job.table_id)
            own = {table_id, *(id for _, shape in shapes for id in shape.row_ids)}
            mode = max((shape.mode for _, shape in shapes), default=0)
            yield own, loader_in(mode), each.commit_ts
