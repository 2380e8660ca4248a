"""Wait for a running log backup whose checkpoint is about to reach the requested time.

A log's storage does not show whether its task still runs, so the age of the checkpoint decides.
The log's own cluster knows, and is asked if the command has its PD.
"""

from __future__ import annotations

import math
from time import sleep, time
from typing import TYPE_CHECKING

from bkctl.codec.tso import describe_ts, fit_end, format_ts, physical_ms
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import Advice, UsageError
from bkctl.process import phases, progress
from bkctl.ui.terminal import log
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from bkctl.commands.options.stored.log_backup import LogOptions
    from bkctl.pitr.log.backup import LogBackup
    from bkctl.security import Tls

# TiKV flushes every three minutes by default, and then the checkpoint has to be agreed and saved.
_MOST_LAG_SECONDS = 300
_CLOCK_SKEW_SECONDS = 60
_POLL_SECONDS = 3.0
_FLUSH = "br operator force-flush --pd PD (br and TiKV 8.5.6 or later)"


def wait_for_log(
    options: LogOptions, ts: int, parameter: str, pd: str | None = None, tls: Tls | None = None
) -> None:
    """Wait until the log reaches `ts`, if that time is recent. Raise UsageError if it does not.

    `parameter` names the command's parameter for `ts`, or is "" if no earlier value would help.
    A time that is long ago or in the future is left to the reader of the log to check. So is one
    that only the files of a new log reach, if its first checkpoint does not come.
    """
    from bkctl.pitr.log.backup import open_log
    from bkctl.storage.url import open_storage

    started_at = time()
    if not -_CLOCK_SKEW_SECONDS < started_at - _seconds(ts) < _MOST_LAG_SECONDS:
        return
    with open_storage(options.spec()) as storage:
        found = open_log(storage)
        if _reaches(found, ts) or (found.range.lacks_checkpoint and not found.range.is_new(time())):
            return
        if state := _idle_state(found, pd, tls):
            _require_files(found, ts, parameter, f"Its task is {state}, so it does not advance")
            return
        if (left := _seconds_left(found, started_at)) > 0:
            way_out = "add --skip-damaged" if _files_reach(found, ts) else "specify that time"
            log.info(
                "notice",
                f"the log backup ends at {describe_ts(found.range.end_ts)}; waiting for its next "
                f"flush, which is due within {math.ceil(left)} s. To force it, run: {_FLUSH}. If "
                f"the task or its cluster has stopped, interrupt this, and {way_out}",
            )
        with phases.phase(f"waiting for the log backup to reach {format_ts(ts)}"):
            while _seconds_left(found, started_at) > 0:
                sleep(_POLL_SECONDS)
                progress.made()
                phases.waiting()
                if _reaches(found := open_log(storage), ts):
                    return
    why = (
        f"No flush has brought that time within {_MOST_LAG_SECONDS // 60} minutes. If br log "
        f"status shows that the task is running, force one with {_FLUSH}, and repeat this command"
    )
    _require_files(found, ts, parameter, why)


def _seconds(ts: int) -> float:
    return physical_ms(ts) / 1000


def _files_reach(found: LogBackup, ts: int) -> bool:
    return fit_end(ts, found.range.end_ts) <= found.range.end_ts


def _reaches(found: LogBackup, ts: int) -> bool:
    """Return whether the log can be read at `ts`. Only --skip-damaged needs no checkpoint."""
    is_readable = not found.range.lacks_checkpoint or current_verdict().allows(Flag.SKIP_DAMAGED)
    return is_readable and _files_reach(found, ts)


def _seconds_left(found: LogBackup, started_at: float) -> float:
    """Return the time until the next checkpoint is overdue, or the wait has taken too long."""
    return min(_seconds(found.range.end_ts), started_at) + _MOST_LAG_SECONDS - time()


def _idle_state(found: LogBackup, endpoints: str | None, tls: Tls | None) -> str:
    """Return "stopped" or "paused" if the log's own cluster says so of its task, or else ""."""
    if endpoints is None:
        return ""
    from bkctl.clients.etcd.log_state import read_idle_state
    from bkctl.clients.pd import PdClient

    with PdClient(endpoints, tls) as pd:
        if pd.cluster_id != found.cluster_id:
            return ""
        return read_idle_state(pd, found.task_start_ts, found.range.end_ts)


def _require_files(found: LogBackup, ts: int, parameter: str, why: str) -> None:
    if _files_reach(found, ts):
        return
    error = UsageError(
        f"{found.where}: the log backup does not reach to {describe_ts(ts)}; it covers "
        f"{found.range.describe()}. {why}"
    )
    earlier = Advice("To do without the later commits", {parameter: found.range.end_ts})
    raise error.advising(earlier) if parameter else error
