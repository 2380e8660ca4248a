"""Decide how much of a running store's volume bkctl may occupy.

    free space   0 ....... reserve ....... + 5% ....... 20% ....... reserve + 20% ....... capacity
                 TiKV rejects writes       |            PD moves    |
                                           |            Regions     deleted files are limited
                                           written files are limited

TiKV's reserve is `storage.reserve-space`, but at least 5% of the capacity, which is the smaller of
the volume's size and `raftstore.capacity`. Below a limit, bkctl may occupy half of what would be
free above the reserve without it, so that TiKV always keeps as much room as bkctl has taken.
Sources: TiKV's `init_fs` and `DiskUsageChecker`, and PD's `IsLowSpace`.
"""

from __future__ import annotations

import os
from pathlib import Path

from msgspec import Struct

from bkctl.store.datadir.tikv_config import TikvConfig

_DEFAULT_RESERVE = 5 << 30
_LEAST_RESERVE, _WRITING_MARGIN, _HOLDING_MARGIN = 0.05, 0.05, 0.2
# PD's default low-space-ratio is 0.8. A store that is close to it anyway is not kept from it,
# because that would take a new snapshot every few compactions.
_PD_LOW, _PD_CLOSE = 0.21, 0.25
_NEGLIGIBLE_BYTES, _NEGLIGIBLE_SHARE = 64 << 20, 0.002


class Volume(Struct, frozen=True):
    """The file system of the directory `path`, with TiKV's capacity and reserve there in bytes."""

    path: Path
    capacity: int
    reserve: int

    @classmethod
    def of(cls, path: Path, config: TikvConfig | None) -> Volume:
        """Describe the volume of a store's directory; raise OSError if it is unknown."""
        status = os.statvfs(path)
        capacity = size = status.f_blocks * status.f_frsize
        if config is not None and config.capacity:
            capacity = min(size, config.capacity)
        reserve = None if config is None else config.reserve_space
        if reserve is None:
            # The default cannot be in effect on a volume of which it would take much.
            reserve = _DEFAULT_RESERVE if capacity >= 4 * _DEFAULT_RESERVE else capacity // 10
        return cls(path, capacity, max(reserve, int(capacity * _LEAST_RESERVE)))

    def free(self) -> int:
        """Return the bytes that TiKV can still write; raise OSError if that is unknown."""
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    def limits_holding(self, free: int) -> bool:
        """Return whether `free` bytes are too few to keep files open that TiKV has deleted."""
        return free < self.reserve + self.capacity * _HOLDING_MARGIN

    def limits_writing(self, free: int) -> bool:
        """Return whether `free` bytes are so few that bkctl's own files may endanger TiKV."""
        return free < self.reserve + self.capacity * _WRITING_MARGIN

    def is_endangered(self, free: int, deleted: int, written: int = 0) -> bool:
        """Return whether bkctl's use of the volume may leave TiKV short of space.

        `deleted` is the size of the deleted files that bkctl keeps open, and `written` is the size
        of its own files. All arguments are in bytes.
        """
        occupied = deleted + (written if self.limits_writing(free) else 0)
        if occupied <= min(_NEGLIGIBLE_BYTES, self.capacity * _NEGLIGIBLE_SHARE, free / 4):
            return False
        if self.limits_holding(free) and occupied > free - self.reserve:
            return True
        return free < self.capacity * _PD_LOW and free + deleted >= self.capacity * _PD_CLOSE
