"""How fast a run went, as its report keeps it: a few kilobytes, however long it took.

    "pace": {"step": 0.5, "bytes": [0, 1048576...],
             "slowest": [{"region_id", "start_key", "end_key", "regions", "total_kvs",
                          "total_bytes", "seconds": {"scan", "save"}}...]}

`bytes` are the plain bytes (raw user keys and values) backed up in each step of so many seconds,
from the run's begin on: those of a range are spread over the time that it took. `slowest` are the
ranges that took longest, the longest first; `regions` counts those that were read as one. `save`
goes on beside the scan of what follows.
"""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.codec.json_struct import Count, Hex
from bkctl.repository.backup_dir.report_fields import Duration, written


class Took(Struct, frozen=True):
    """Seconds of a range's scan, and of storing its files."""

    scan: Duration
    save: Duration


class SlowRange(Struct, frozen=True):
    """A range that took long; raw user keys."""

    region_id: Count
    start_key: Hex
    end_key: Hex
    regions: Count
    took: Took = field(name="seconds")
    total_kvs: Count
    total_bytes: Count

    @property
    def seconds(self) -> float:
        """How long it took in all."""
        return self.took.scan + self.took.save


class Pace(Struct, frozen=True):
    """Plain bytes by steps of `step` seconds, and the slowest ranges."""

    step: Duration
    plain_bytes: tuple[Count, ...] = field(name="bytes")
    slowest: tuple[SlowRange, ...]

    def to_json_dict(self) -> dict[str, object]:
        """Give the JSON object of the module's text."""
        slowest = list(map(written, self.slowest))
        return {"step": self.step, "bytes": list(self.plain_bytes), "slowest": slowest}
