"""Read and atomically write the metrics file for node_exporter's textfile collector.

The file also carries counter values from one run to the next. If it is missing, corrupt or has
other content, the counters restart from zero, which Prometheus treats as a process restart.
"""

from __future__ import annotations

import errno
import math
import re
from collections.abc import Mapping
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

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
