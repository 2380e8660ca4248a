"""Read the changes in a fixed time range of a log backup."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct

from bkctl.keys import KeyRange
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.ingested import IngestedRows
from bkctl.pitr.log.versions import LogVersion
from bkctl.repository.read.pair_batches import PairBatch


class LogWindow(Struct, frozen=True):
    """The puts and deletes of `log` that were committed in (`start_ts`, `end_ts`].

    `newest` ignores the `hidden` versions, each of which is a key and a commit timestamp.
    """

    log: LogBackup
    start_ts: int
    end_ts: int
    work_dir: Path | None = None
    hidden: frozenset[tuple[bytes, int]] = frozenset()

    @property
    def ingested(self) -> IngestedRows:
        """The files of the restores that finished in this time, which `versions` lacks."""
        return self.log.ingested(self.start_ts, self.end_ts)

    def ingested_batches(self, keys: KeyRange) -> Iterator[PairBatch]:
        """Yield the pairs that those files have in `keys`."""
        return self.log.ingested_batches(self.ingested, keys)

    def versions(self, start: bytes, end: bytes) -> Iterator[LogVersion]:
        """Yield the versions of the keys `[start, end)` in key order, and then oldest first."""
        found = self.log.versions(self.start_ts, self.end_ts, start, end, self.work_dir)
        return (version for version in found if not version.is_lock)

    def newest(self, start: bytes, end: bytes) -> Iterator[LogVersion]:
        """Yield the newest version of each key in `[start, end)`, in key order."""
        last = None
        for version in self.versions(start, end):
            if self.hidden and (version.key, version.commit_ts) in self.hidden:
                continue
            if last is not None and last.key != version.key:
                yield last
            last = version
        if last is not None:
            yield last
