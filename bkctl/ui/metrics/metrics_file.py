"""Read and atomically write the metrics file for node_exporter's textfile collector.

The file also carries counter values from one run to the next. If it is missing, corrupt or has
other content, the counters restart from zero, which Prometheus treats as a process restart.
"""

from __future__ import annotations

import errno
import math
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from bkctl.errors import CorruptionError, UsageError
from bkctl.process.files.replacing import check_replaceable, replace_file
from bkctl.process.shortage import os_error_reason

# A metrics file written by bkctl has about 20 kB.
_MAX_BYTES = 4 << 20
# node_exporter's own user must be able to read it.
_MODE = 0o644
_COMMENT = re.compile(rb"^# (HELP|TYPE) ")

Samples = Mapping[tuple[str, frozenset[tuple[str, str]]], float]
"""Sample values by metric name and labels."""


def check_metrics_file(path: Path) -> None:
    """Check that the metrics file can be written, and raise UsageError if it cannot.

    The file's directory must allow new files to be created.
    """
    try:
        check_replaceable(path)
    except OSError as e:
        if e.errno in (errno.ENOSPC, errno.EDQUOT):
            return  # This run may be the prune. If the disk stays full, the final write warns.
        raise UsageError(
            f"--metrics-file {path}: cannot be written ({os_error_reason(e)}); specify a file in "
            "an existing, writable directory"
        ) from None


def read_samples(path: Path) -> Samples:
    """Read the metric values that the previous run wrote to the metrics file.

    The result is empty if the file does not exist. Raises CorruptionError if the file is unreadable
    or corrupt, or if a value is negative or not finite.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(_MAX_BYTES + 1)
    except FileNotFoundError:
        return {}
    except OSError as e:
        raise CorruptionError(f"{path}: the metrics file cannot be read ({e.strerror})") from None
    if len(data) > _MAX_BYTES:
        raise CorruptionError(f"{path}: the file is too large to be a bkctl metrics file")
    try:
        samples = {
            (sample.name, frozenset(sample.labels.items())): sample.value
            for family in text_string_to_metric_families(data.decode())
            for sample in family.samples
        }
    # The parser raises any of these, depending on where the text is truncated.
    except (ValueError, LookupError, TypeError, AttributeError):
        raise CorruptionError(
            f"{path}: the file is not in Prometheus text format, as a metrics file must be"
        ) from None
    if not all(math.isfinite(value) and value >= 0 for value in samples.values()):
        raise CorruptionError(
            f"{path}: the file is corrupt: a metric value is negative or not a finite number"
        )
    return samples


def read_other_commands_series(path: Path, prefix: str) -> bytes:
    """Return the lines that other bkctl commands wrote to the shared Prometheus metrics file.

    These are the `bkctl_` metrics whose names do not start with `prefix`, the current command's
    prefix. The file is not validated here, so call `read_samples` first.
    """
    try:
        with open(path, "rb") as file:
            lines = file.read(_MAX_BYTES).splitlines(keepends=True)
    except OSError:
        return b""
    names = [_COMMENT.sub(b"", line) for line in lines]
    return b"".join(
        line
        for line, name in zip(lines, names, strict=True)
        if name.startswith(b"bkctl_") and not name.startswith(prefix.encode())
    )


def write_metrics(path: Path, data: bytes) -> None:
    """Replace the metrics file atomically and durably, readable by all users. Raises OSError."""
    replace_file(path, data, _MODE)


def render_accumulated(
    run: CollectorRegistry,
    before: Samples,
    exposed_name: Callable[[str], str],
    is_kept: Callable[[str], bool],
) -> bytes:
    """Return a command's metrics in Prometheus text format, as totals over all its runs.

    run           the metrics that were collected during this run
    before        the values that earlier runs left in the metrics file; they are added to
                  this run's counters and histograms
    exposed_name  a function that returns a counter's name in the metrics file
    is_kept       a function that says, given a gauge's name, whether to keep the gauge's
                  old value from `before`
    """
    registry = CollectorRegistry()
    registry.register(_Continued(run, before, exposed_name, is_kept))
    return generate_latest(registry)


class _Continued(Collector):
    def __init__(
        self,
        run: CollectorRegistry,
        before: Samples,
        exposed_name: Callable[[str], str],
        is_kept: Callable[[str], bool],
    ) -> None:
        self._run, self._before = run, before
        self._exposed_name, self._is_kept = exposed_name, is_kept

    def collect(self) -> Iterator[Metric]:
        for family in self._run.collect():
            yield self._continued(family)

    def _continued(self, family: Metric) -> Metric:
        kind = family.type
        is_renamed = kind == "counter" and self._exposed_name(family.name) == family.name
        # The library appends `_total` to every counter, so a counter with TiKV's name must be
        # untyped.
        accumulated = Metric(family.name, family.documentation, "unknown" if is_renamed else kind)
        for sample in family.samples:
            if sample.name == f"{family.name}_created":
                continue
            name = family.name if is_renamed else sample.name
            value, key = sample.value, (name, frozenset(sample.labels.items()))
            if kind != "gauge":
                value += self._before.get(key, 0.0)
            elif self._is_kept(name):
                value = self._before.get(key, value)
            accumulated.add_sample(name, sample.labels, value)
        return accumulated
