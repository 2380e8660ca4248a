"""A run as Prometheus metrics: TiKV's own backup metrics with our prefix, and how the run ended.

docs/operations.md says what each means.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import asdict
from prometheus_client import Counter, Gauge, Histogram

from bkctl.codec.tso import physical_ms
from bkctl.errors import KINDS
from bkctl.process.events import DoneRange, OperationCounts
from bkctl.repository.backup_dir.report import Report
from bkctl.ui.metrics.command_metrics import CommandMetrics, MetricFamily
from bkctl.ui.metrics.outcome import CommandOutcome

# As TiKV's: from 10 ms and from 4 KiB, doubling.
SECONDS_BUCKETS = tuple(0.01 * 2**power for power in range(16))
SIZE_BUCKETS = tuple(float(4096 << power) for power in range(20))


def _last_success(what: str) -> str:
    return f"{what} of the last run that published; 0 while there was none."


FAMILIES = (
    MetricFamily(
        "range_duration_seconds",
        Histogram,
        "Seconds a range took, by phase: snapshot, scan (raw_scan) or save.",
        ("type",),
        SECONDS_BUCKETS,
    ),
    MetricFamily(
        "range_size_bytes",
        Histogram,
        "Bytes of each file of a range as stored, by column family.",
        ("cf",),
        SIZE_BUCKETS,
    ),
    MetricFamily("thread_pool_size", Gauge, "Worker processes of the last run."),
    MetricFamily("error_counter", Counter, "Errors that runs ended with, by kind.", ("error",)),
    MetricFamily("scan_kv_count", Counter, "Records of ranges that were saved.", ("cf",)),
    MetricFamily("scan_kv_size_bytes", Counter, "Plain bytes of ranges that were saved.", ("cf",)),
    MetricFamily("runs_total", Counter, "Runs, by how they ended.", ("status",)),
    MetricFamily("storage_requests_total", Counter, "Calls of the storage.", ("operation",)),
    MetricFamily(
        "storage_failures_total", Counter, "Calls that failed in the end.", ("operation",)
    ),
    MetricFamily(
        "storage_retries_total", Counter, "Times that a call was tried again.", ("operation",)
    ),
    MetricFamily("storage_sent_bytes_total", Counter, "Bytes of objects that were sent."),
    MetricFamily("storage_received_bytes_total", Counter, "Bytes of objects that were read."),
    MetricFamily("last_run_status", Gauge, "1 if the last run published, otherwise 0."),
    MetricFamily("last_run_exit_code", Gauge, "The last run's exit code."),
    MetricFamily("last_run_timestamp_seconds", Gauge, "When the last run ended, in unix time."),
    MetricFamily("last_run_duration_seconds", Gauge, "How long the last run took."),
    MetricFamily("last_run_start_ts", Gauge, "The last run's start timestamp, a TSO."),
    MetricFamily("last_run_end_ts", Gauge, "The last run's end timestamp, a TSO."),
    MetricFamily("last_run_ranges", Gauge, "The last run's ranges.", ("state",)),
    MetricFamily("last_run_kvs", Gauge, "Records of the last run."),
    MetricFamily("last_run_bytes", Gauge, "Plain bytes of the last run's keys and values."),
    MetricFamily("last_run_files", Gauge, "SST files of the last run."),
    MetricFamily("last_run_size_bytes", Gauge, "Bytes of the last run's SST files as stored."),
    MetricFamily("last_success_timestamp_seconds", Gauge, _last_success("End, in unix time,")),
    MetricFamily("last_success_end_ts", Gauge, _last_success("End timestamp, a TSO,")),
    MetricFamily(
        "last_success_data_timestamp_seconds",
        Gauge,
        _last_success("Up to when it is complete, as unix time"),
    ),
)


class RunMetrics(CommandMetrics):
    """Measures one run that makes a backup."""

    def __init__(self, command: str = "backup", *, is_raw: bool = False) -> None:
        super().__init__(command, FAMILIES)
        self._scan = "raw_scan" if is_raw else "scan"
        # Series that are there from the first run on: an increase from nothing is not seen.
        for kind in sorted(KINDS):
            self._metrics["error_counter"].labels(kind)
        for status in ("ok", "partial", "failed", "cancelled"):
            self._metrics["runs_total"].labels(status)

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        self._metrics["thread_pool_size"].set(jobs)

    def range_done(self, worker: int, done: DoneRange) -> None:
        if done.seconds is not None:
            durations = self._metrics["range_duration_seconds"]
            for phase, seconds in asdict(done.seconds).items():
                durations.labels(self._scan if phase == "scan" else phase).observe(seconds)
        for file in done.files:
            self._metrics["range_size_bytes"].labels(file.cf).observe(file.size)
            self._metrics["scan_kv_count"].labels(file.cf).inc(file.total_kvs)
            self._metrics["scan_kv_size_bytes"].labels(file.cf).inc(file.total_bytes)

    def storage_used(self, counts: Sequence[OperationCounts]) -> None:
        for count in counts:
            self._metrics["storage_requests_total"].labels(count.operation).inc(count.calls)
            self._metrics["storage_failures_total"].labels(count.operation).inc(count.failures)
            self._metrics["storage_retries_total"].labels(count.operation).inc(count.retries)
            self._metrics["storage_sent_bytes_total"].inc(count.bytes_sent)
            self._metrics["storage_received_bytes_total"].inc(count.bytes_received)

    def finish(self, report: Report | CommandOutcome, exit_code: int, now: float) -> None:
        """Take the run's outcome; `now` is in unix seconds."""
        assert isinstance(report, Report)
        for error in report.errors:
            self._metrics["error_counter"].labels(error.kind).inc()
        self._metrics["runs_total"].labels(report.status).inc()
        for state, count in asdict(report.ranges).items():
            self._metrics["last_run_ranges"].labels(state).set(count)
        is_published = report.status == "ok"
        self._set("last_run_status", int(is_published))
        self._set("last_run_exit_code", exit_code)
        self._set("last_run_timestamp_seconds", now)
        self._set("last_run_duration_seconds", report.seconds)
        self._set("last_run_start_ts", report.start_ts)
        self._set("last_run_end_ts", report.end_ts)
        self._set("last_run_kvs", report.total_kvs)
        self._set("last_run_bytes", report.total_bytes)
        self._set("last_run_files", report.files)
        self._set("last_run_size_bytes", report.size)
        if is_published:
            self._set("last_success_timestamp_seconds", now)
            self._set("last_success_end_ts", report.end_ts)
            through = report.end_ts if report.complete_through is None else report.complete_through
            if through:  # else latest stays what it was
                data = physical_ms(through) / 1000
                self._set("last_success_data_timestamp_seconds", data)
