"""`bkctl backup`: takes a full, incremental or raw backup."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING

from bkctl.commands.backup.executors import executor_for
from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.options.region_map import naming_region_map
from bkctl.commands.runtime.backup_reporting import Watchers, watched
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.errors import BkctlError, CancelledError, UsageError

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report

HELP = """\
With --start-ts 0, the default, it is a full one; with a later --start-ts an incremental one: what
changed after it, deletes included. --incremental finds --start-ts itself: it is where the newest
backup of this data in --storage ends; with none there, or one --full-every ago, a full backup is
taken. Where garbage collection may have taken deletes, the store is compared with that backup:
slower, and as exact; --pd with --gc-ttl 25h holds collection back from one night to the next. A
backup is published in one step, and only if every range succeeds and all keys are covered
(--allow-gaps publishes what there is, and says what is not). Of a store that is damaged,
--skip-damaged takes what can be read (docs/backups.md).

Where regions split, merged or moved since the region map was made, the backup is planned again, up
to three times: a running store is pinned anew, and the map read again (--region-map pd asks --pd).
What is contradicted then is read by the store's own records, where those prove that regions which
it led have split or merged, and fails otherwise.

Of a TiDB cluster, a full backup is laid out by table, so that br restore full, db and table take it
(--no-schemas leaves that out). --filter takes some tables only.

\b
Example:
  bkctl backup --db /var/lib/tikv --storage local:///backups
  bkctl backup --incremental --full-every 7d --end-ts -5m
  bkctl backup --db '/mnt/tikv*' --storage local:///srv/last
  bkctl backup --start-ts 440000000000500000 --end-ts 440000000001000000
  bkctl backup --db /var/lib/tikv --region-map none --raw --storage /backups
  bkctl backup --part --end-ts 2026-11-24T01:00:00Z --name night-1 --wait 30m
  bkctl backup --executor dask://scheduler:8786 --cluster cluster.toml

\b
Exit codes: 0 published; 1 failed; 2 bad option or unreadable input, nothing
was started; 3 some ranges failed, nothing is published, what is finished is
kept for --resume; 4 the same, all of them on locked keys; 6 another run backs
up this store or holds the repository's lock, nothing was started; 7 published,
but with regions of which fewer than a majority of voters were available
(--allow-minority); 8 published, but without keys that the store has lost
(--skip-damaged); 129/130/143 interrupted.
"""


def backup(*, asked: BackupOptions) -> None:
    """Take a backup and say what came of it."""
    jobs, parts = bounded_jobs(asked.jobs), asked.parts
    watchers = Watchers("backup", asked.hooks, is_raw=asked.raw.raw)
    with (
        watched(watchers, partial(_unbegun_report, asked, time.time())) as watch,
        naming_region_map(asked.regions_from),
    ):
        from bkctl.backup.plan.damaged_store import check_salvage
        from bkctl.commands.backup.run import Reporting, run_backup, run_part
        from bkctl.storage.url import load_backend

        parts.check(asked.window)
        asked.window.check()
        asked.window.warn_of_future()
        dask = asked.dask()
        request = asked.request(dask, jobs)
        check_salvage(request, is_local=dask is None and not parts.part)
        load_backend(request.storage)
        reporting = Reporting(watch, asked.progress, asked.jobs, asked.output.json)
        if parts.part:
            if dask is not None:
                raise UsageError(
                    "--part takes the part of a store of this machine; leave --executor out"
                )
            run_part(request, parts.wait, reporting)
            return
        with executor_for(dask, request, jobs) as workers:
            run_backup(request, workers, reporting)


def _unbegun_report(asked: BackupOptions, begun: float, error: BkctlError) -> Report:
    """The report of a run whose options were no good."""
    from bkctl.repository.backup_dir.report import RangeError, Report

    return Report(
        name=asked.naming.name or "",
        status="cancelled" if isinstance(error, CancelledError) else "failed",
        mode="raw" if asked.raw.raw else "txn",
        start_ts=asked.window.start,
        end_ts=asked.window.end_ts or 0,
        seconds=round(time.time() - begun, 3),
        errors=(RangeError(0, b"", b"", error.kind, str(error)),),
        started_at=begun,
    )
