"""Export a backup run as Prometheus metrics: TiKV's backup metrics, and the run's outcome.

TiKV's metric names are reused with bkctl's prefix. The manual describes each metric.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import asdict
from prometheus_client import Counter, Gauge, Histogram

from bkctl.codec.tso import physical_ms
from bkctl.errors import KINDS
from bkctl.process.events import DoneRange, OperationCounts
from bkctl.repository.backup_dir.report import Report
from bkctl.ui.metrics.command_metrics import WARNINGS, CommandMetrics, MetricFamily
from bkctl.ui.metrics.outcome import CommandOutcome

# The same buckets as in TiKV: doubling from 10 ms and from 4 KiB.
SECONDS_BUCKETS = tuple(0.01 * 2**power for power in range(16))
SIZE_BUCKETS = tuple(float(4096 << power) for power in range(20))


def _last_success(what: str) -> str:
    return f"{what} of the last successful backup; 0 if there has been none."


FAMILIES = (
    MetricFamily(
        "range_duration_seconds",
        Histogram,
        "Time spent per key range in seconds, by phase: snapshot, scan (raw_scan) or save.",
        ("type",),
        SECONDS_BUCKETS,
    ),
    MetricFamily(
        "range_size_bytes",
        Histogram,
        "Stored size of each SST file in bytes, by column family.",
        ("cf",),
        SIZE_BUCKETS,
    ),
    MetricFamily("thread_pool_size", Gauge, "Number of worker processes in the last run."),
    MetricFamily(
        "error_counter", Counter, "Number of errors that runs ended with, by kind.", ("error",)
    ),
    MetricFamily(
        "scan_kv_count", Counter, "Number of key-value pairs backed up, by column family.", ("cf",)
    ),
    MetricFamily(
        "scan_kv_size_bytes",
        Counter,
        "Uncompressed bytes of keys and values backed up, by column family.",
        ("cf",),
    ),
    MetricFamily("runs_total", Counter, "Number of runs, by final status.", ("status",)),
    MetricFamily(
        "storage_requests_total", Counter, "Number of storage calls, by operation.", ("operation",)
    ),
    MetricFamily(
        "storage_failures_total",
        Counter,
        "Number of storage calls that failed after all retries.",
        ("operation",),
    ),
    MetricFamily(
        "storage_retries_total", Counter, "Number of retries of storage calls.", ("operation",)
    ),
    MetricFamily("storage_sent_bytes_total", Counter, "Bytes written to the backup storage."),
    MetricFamily("storage_received_bytes_total", Counter, "Bytes read from the backup storage."),
    MetricFamily(
        "last_run_status", Gauge, "1 if the last run created a complete backup, otherwise 0."
    ),
    MetricFamily("last_run_exit_code", Gauge, "The last run's exit code."),
    WARNINGS,
    MetricFamily("last_run_timestamp_seconds", Gauge, "When the last run ended, in unix time."),
    MetricFamily("last_run_duration_seconds", Gauge, "Duration of the last run in seconds."),
    MetricFamily("last_run_start_ts", Gauge, "The last run's start timestamp, a TSO."),
    MetricFamily("last_run_end_ts", Gauge, "The last run's end timestamp, a TSO."),
    MetricFamily(
        "last_run_ranges", Gauge, "Number of key ranges in the last run, by state.", ("state",)
    ),
    MetricFamily("last_run_kvs", Gauge, "Number of key-value pairs that the last run backed up."),
    MetricFamily("last_run_bytes", Gauge, "Uncompressed bytes of the last run's keys and values."),
    MetricFamily("last_run_files", Gauge, "Number of SST files that the last run wrote."),
    MetricFamily("last_run_size_bytes", Gauge, "Stored size of the last run's SST files in bytes."),
    MetricFamily(
        "last_run_held_back_bytes",
        Gauge,
        "Peak size of the files that TiKV had deleted but the last run kept open, in bytes.",
    ),
    MetricFamily(
        "last_run_confirmed_ratio",
        Gauge,
        "Share of the chain that TiKV's checksums confirmed in the last run, from 0 to 1.",
    ),
    MetricFamily(
        "last_success_timestamp_seconds", Gauge, _last_success("Completion time (Unix time)")
    ),
    MetricFamily("last_success_end_ts", Gauge, _last_success("End timestamp (TSO)")),
    MetricFamily(
        "last_success_data_timestamp_seconds",
        Gauge,
        _last_success("Recovery point (Unix time)"),
    ),
)


class RunMetrics(CommandMetrics):
    """The Prometheus metrics of one run that creates a backup."""

    def __init__(self, command: str = "backup", *, is_raw: bool = False) -> None:
        super().__init__(command, FAMILIES)
        self._scan = "raw_scan" if is_raw else "scan"
        # Create these series on the first run, because Prometheus cannot see an increase from an
        # absent series.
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
        """Update the metrics with the final status, errors and totals of the backup command.

        `now` is the time at which the command ended, in Unix seconds.
        """
        assert isinstance(report, Report)
        for error in report.errors:
            self._metrics["error_counter"].labels(error.kind).inc()
        self._metrics["runs_total"].labels(report.status).inc()
        for state, count in asdict(report.ranges).items():
            self._metrics["last_run_ranges"].labels(state).set(count)
        is_success = report.status == "ok" and not report.difference
        self._set("last_run_status", int(is_success))
        self._set("last_run_exit_code", exit_code)
        self._set("last_run_timestamp_seconds", now)
        self._set("last_run_duration_seconds", report.seconds)
        self._set("last_run_start_ts", report.start_ts)
        self._set("last_run_end_ts", report.end_ts)
        self._set("last_run_kvs", report.total_kvs)
        self._set("last_run_bytes", report.total_bytes)
        self._set("last_run_files", report.files)
        self._set("last_run_size_bytes", report.size)
        self._set("last_run_held_back_bytes", report.held_back_bytes)
        self._set(
            "last_run_confirmed_ratio", report.confirmation.share if report.confirmation else 0
        )
        if is_success:
            self._set("last_success_timestamp_seconds", now)
            self._set("last_success_end_ts", report.end_ts)
            through = report.end_ts if report.complete_through is None else report.complete_through
            if through:  # otherwise the previous recovery point still applies
                data = physical_ms(through) / 1000
                self._set("last_success_data_timestamp_seconds", data)
