"""Export the outcome of a command other than backup as Prometheus metrics."""

from __future__ import annotations

from prometheus_client import Counter, Gauge

from bkctl.errors import KINDS
from bkctl.repository.backup_dir.report import Report
from bkctl.ui.metrics.command_metrics import WARNINGS, CommandMetrics, MetricFamily
from bkctl.ui.metrics.outcome import CommandOutcome

TASK_FAMILIES = (
    MetricFamily("runs_total", Counter, "Number of runs, by final status.", ("status",)),
    MetricFamily(
        "errors_total", Counter, "Number of errors that runs ended with, by kind.", ("error",)
    ),
    MetricFamily("last_run_status", Gauge, "1 if the last run succeeded, otherwise 0."),
    MetricFamily("last_run_exit_code", Gauge, "The last run's exit code."),
    WARNINGS,
    MetricFamily("last_run_timestamp_seconds", Gauge, "When the last run ended, in unix time."),
    MetricFamily("last_run_duration_seconds", Gauge, "Duration of the last run in seconds."),
    MetricFamily("last_run_files", Gauge, "Number of files that the last run processed."),
    MetricFamily("last_run_size_bytes", Gauge, "Number of bytes that the last run processed."),
    MetricFamily(
        "last_success_timestamp_seconds",
        Gauge,
        "Completion time (Unix time) of the last successful run; 0 if there has been none.",
    ),
)
FINDINGS = MetricFamily(
    "last_run_findings",
    Gauge,
    "Number of findings of the last run, for each kind that it checked.",
    ("kind",),
)
_OWN_FAMILIES = {
    "doctor": (FINDINGS,),
    "status": (
        FINDINGS,
        MetricFamily("chains", Gauge, "Number of backup chains."),
        MetricFamily("unhealthy_chains", Gauge, "Chains that are damaged, inconsistent or stale."),
        MetricFamily(
            "restorable_timestamp_seconds",
            Gauge,
            "Unix time of the newest restorable backup, in the chain that is furthest behind.",
        ),
        MetricFamily(
            "verified_timestamp_seconds",
            Gauge,
            "Unix time of the last verification, in the chain that is furthest behind.",
        ),
        MetricFamily(
            "confirmed_ratio",
            Gauge,
            "Share that TiKV confirmed with the newest backup, in the chain where it is lowest.",
        ),
        MetricFamily("log_timestamp_seconds", Gauge, "Unix time of the log backup's checkpoint."),
    ),
    "verify": (
        FINDINGS,
        MetricFamily(
            "last_run_log_comparisons",
            Gauge,
            "Number of complete comparisons of a log with a later backup or with the stores.",
        ),
    ),
}


class TaskMetrics(CommandMetrics):
    """The Prometheus metrics of one run of a command other than backup."""

    def __init__(self, command: str) -> None:
        super().__init__(command, (*TASK_FAMILIES, *_OWN_FAMILIES.get(command, ())))
        # Create these series on the first run, because Prometheus cannot see an increase from an
        # absent series.
        for kind in sorted(KINDS):
            self._metrics["errors_total"].labels(kind)
        for status in ("ok", "damaged", "failed", "cancelled"):
            self._metrics["runs_total"].labels(status)

    def finish(self, outcome: Report | CommandOutcome, exit_code: int, now: float) -> None:
        """Update the metrics with the command's final status, errors and totals.

        `now` is the time at which the command ended, in Unix seconds.
        """
        assert isinstance(outcome, CommandOutcome)
        for error in outcome.errors:
            self._metrics["errors_total"].labels(error.kind).inc()
        self._metrics["runs_total"].labels(outcome.status).inc()
        is_success = exit_code == 0
        self._set("last_run_status", int(is_success))
        self._set("last_run_exit_code", exit_code)
        self._set("last_run_timestamp_seconds", now)
        self._set("last_run_duration_seconds", outcome.seconds)
        self._set("last_run_files", outcome.files)
        self._set("last_run_size_bytes", outcome.size)
        for name, value in outcome.gauges.items():
            self._set(name, value)
        for kind, count in outcome.findings.items():
            self._metrics[FINDINGS.name].labels(kind).set(count)
        if is_success:
            self._set("last_success_timestamp_seconds", now)
