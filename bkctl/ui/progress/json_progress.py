"""Log a run as JSON lines on stderr: its start, each range's result and periodic progress."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import asdict

from bkctl.keys import KeyRange, KeySet
from bkctl.process.events import DoneRange, JobRange
from bkctl.repository.backup_dir.report import Report
from bkctl.ui.progress.lines import failure_line
from bkctl.ui.progress.periodic import PeriodicListener
from bkctl.ui.terminal import log


class JsonListener(PeriodicListener):
    """A progress display for `--log-format json`, which logs progress as JSON events.

    `clock` is a function like `time.monotonic`. If `logs_progress` is false, the periodic totals
    are omitted, but the start and each finished or failed key range are still logged. With
    `may_retry`, a range is logged as unfinished, and as failed only once the run has given it up.
    """

    def __init__(
        self, clock: Callable[[], float], *, logs_progress: bool, may_retry: bool = False
    ) -> None:
        super().__init__(clock, may_retry=may_retry)
        self._logs_progress = logs_progress
        self._unfinished: dict[KeyRange, tuple[str, dict[str, object]]] = {}

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        super().started(total_ranges, approximate_keys, jobs)
        log.detail("running", f"{total_ranges} ranges", ranges=total_ranges, jobs=jobs)

    def range_done(self, worker: int, done: DoneRange) -> None:
        fields: dict[str, object] = {
            **_keys(done.backup_range),
            "worker": worker,
            "kvs": done.kvs,
            "bytes": done.plain_bytes,
            "size": done.size,
        }
        if done.count > 1:
            fields["ranges"] = done.count
        if done.seconds is not None:
            fields["files"] = len(done.files)
            fields["seconds"] = {
                name: round(took, 6) for name, took in asdict(done.seconds).items()
            }
        log.detail("range_done", f"region {done.backup_range.region.id} done", **fields)
        super().range_done(worker, done)

    def range_failed(self, worker: int, backup_range: JobRange, kind: str, message: str) -> None:
        line = failure_line(backup_range, kind, message)
        fields = {**_keys(backup_range), "worker": worker, "kind": kind, "reason": message}
        if self.tally.may_retry:
            keys = KeyRange(backup_range.raw_start_key, backup_range.raw_end_key)
            self._unfinished[keys] = line, fields
            line = failure_line(backup_range, kind, message, may_retry=True)
            log.detail("range_unfinished", line, **fields)
        else:
            log.detail("range_failed", line, "warning", **fields)
        super().range_failed(worker, backup_range, kind, message)

    def gave_up(self, keys: Sequence[tuple[bytes, bytes]]) -> None:
        failed = KeySet.of(KeyRange(*each) for each in keys)
        for each, (line, fields) in self._unfinished.items():
            if failed.meets(each):
                log.detail("range_failed", line, "warning", **fields)
        self._unfinished.clear()

    def show_progress(self, *, finished: bool = False) -> None:
        tally = self.tally
        if not self._logs_progress:
            return
        left, (kvs, plain_bytes) = tally.seconds_left, tally.shown(finished=finished)
        log.detail(
            "progress",
            tally.format_summary(finished=finished),
            ranges_total=tally.total,
            ranges_done=tally.done,
            ranges_failed=tally.failed,
            kvs=kvs,
            bytes=plain_bytes,
            seconds=round(tally.elapsed, 3),
            seconds_left=None if left is None else round(left, 3),
        )


def log_report(report: Report) -> None:
    """Log the result of a backup as JSON events, if the log format is JSON.

    There is one event for each skipped Region. A last event gives the totals, and says whether the
    backup was published by writing its backupmeta.
    """
    for skip in report.skipped:
        message = f"region {skip.region_id} skipped: {skip.reason}"
        log.detail("range_skipped", message, region_id=skip.region_id, reason=skip.reason)
    fields = {
        "name": report.name,
        "status": report.status,
        "mode": report.mode,
        "start_ts": report.start_ts,
        "end_ts": report.end_ts,
        "ranges": asdict(report.ranges),
        "files": report.files,
        "kvs": report.total_kvs,
        "bytes": report.total_bytes,
        "size": report.size,
        "crc64xor": f"{report.crc64xor:016x}",
        "seconds": report.seconds,
        "storage": report.storage,
    }
    if report.is_published:
        log.detail("published", f"{report.name}: published", **fields)
    else:
        message = f"{report.name}: {report.shown_status}, nothing is published"
        log.detail("not_published", message, "error", **fields)


def _keys(backup_range: JobRange) -> dict[str, object]:
    return {
        "region_id": backup_range.region.id,
        "start_key": backup_range.raw_start_key.hex().upper(),
        "end_key": backup_range.raw_end_key.hex().upper(),
    }
