"""The throughput section of a backup report, a few kilobytes regardless of the run's length.

    "pace": {"step": 0.5, "bytes": [0, 1048576...],
             "slowest": [{"region_id", "start_key", "end_key", "regions", "total_kvs",
                          "total_bytes", "seconds": {"scan", "save"}}...]}

`bytes` has the uncompressed key and value bytes backed up in each interval of `step` seconds since
the start; a range's bytes are spread over its duration. `slowest` lists the slowest ranges, slowest
first; `regions` counts the Regions that were read together. `save` runs concurrently with the scan
of the next range.
"""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.codec.text.json_struct import Count, Hex
from bkctl.repository.backup_dir.report_fields import Duration, written


class RangeTimings(Struct, frozen=True):
    """The time that a backup spent on one key range, in seconds, for scanning and for saving."""

    scan: Duration
    save: Duration


class SlowRange(Struct, frozen=True):
    """The statistics of one of a backup's slowest ranges; keys are raw user keys."""

    region_id: Count
    start_key: Hex
    end_key: Hex
    regions: Count
    took: RangeTimings = field(name="seconds")
    total_kvs: Count
    total_bytes: Count

    @property
    def seconds(self) -> float:
        """The total seconds spent scanning and saving the range."""
        return self.took.scan + self.took.save


class Pace(Struct, frozen=True):
    """The throughput of a backup run over time, and the run's slowest key ranges.

    `plain_bytes` has the uncompressed bytes backed up in each interval of `step` seconds.
    """

    step: Duration
    plain_bytes: tuple[Count, ...] = field(name="bytes")
    slowest: tuple[SlowRange, ...]

    def to_json_dict(self) -> dict[str, object]:
        """Return the throughput statistics as the `pace` object of report.json."""
        slowest = list(map(written, self.slowest))
        return {"step": self.step, "bytes": list(self.plain_bytes), "slowest": slowest}
