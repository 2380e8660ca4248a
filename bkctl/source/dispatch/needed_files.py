"""Tell the store snapshots which keys a run still reads, so that they can release other files."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.errors import CorruptionError, LowSpaceError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_data_key, versioned_key
from bkctl.mvcc.format.lock import parse_lock
from bkctl.store.snapshot.space_guard import Needs, ReleaseCause

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.regions.plan import BackupRange
    from bkctl.source.worker.messages import ScanTask

TRANSACTION_DATA = ("write", "default")

_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.1, 5.0
# Within those limits, the pause between updates is this many times as long as an update.
_REST_RATIO = 50
# The range of a lock beyond these is read from a new snapshot if its primary key was released.
_MOST_LOCKS = 100_000


class UnfinishedRanges:
    """Tracks the key ranges that a scan has yet to read from each store snapshot in `sources`.

    A snapshot can then close the SST files that TiKV has deleted and the scan no longer needs.
    """

    def __init__(
        self,
        sources: Sequence[OpenStore],
        ranges: Collection[BackupRange],
        families: tuple[str, ...] = TRANSACTION_DATA,
        *,
        resolves_at: int | None = None,
        outputs: tuple[Path, ...] = (),
        keeps_all: bool = False,
    ) -> None:
        """Start with all of `ranges` unfinished, which are read in the column families `families`.

        - `resolves_at`: the timestamp of the read, if it looks up the primary keys of locks.
        - `outputs`: the local directories that the run writes to.
        - `keeps_all`: whether the snapshots must keep all files, because other keys are read later.
        """
        self._sources, self._keeps_all = sources, keeps_all
        self._families = families
        self._outputs = outputs
        self._left = [
            _keys(r for r in ranges if r.store_index == store_index)
            for store_index in range(len(sources))
        ]
        self._ended: list[BackupRange] = []
        self._primaries: list[tuple[int, KeyRange, KeyRange]] = []
        self._releases: dict[int, ReleaseCause] = {}
        self._update_at = 0.0
        self._is_live = any(source.is_live for source in sources)
        if resolves_at is not None and self._is_live and not keeps_all:
            self._primaries = list(self._find_primaries(resolves_at))

    def _find_primaries(self, end_ts: int) -> Iterator[tuple[int, KeyRange, KeyRange]]:
        """Yield the key ranges needed to resolve each transaction that blocks a read at `end_ts`.

        Each item is (store index, the range that spans the transaction's locks, the range of all
        MVCC versions of its primary key). Remote stores are skipped, because their locks are
        resolved before the scan.
        """
        for store_index, (source, left) in enumerate(zip(self._sources, self._left, strict=True)):
            if source.place or not left:
                continue
            found: dict[bytes, KeyRange] = {}
            locks = source.records("lock", left.ranges[0].start_key, left.ranges[-1].end_key)
            with contextlib.suppress(CorruptionError, LowSpaceError):  # The scan reports these.
                for key, value in islice(locks, _MOST_LOCKS):
                    if (lock := parse_lock(value)).blocks(decode_data_key(key), end_ts):
                        first = found[lock.primary].start_key if lock.primary in found else key
                        found[lock.primary] = KeyRange(first, key + b"\0")
            for primary, locked in found.items():
                prefix = versioned_key(primary, MAX_TS)[:-TS_SIZE]
                yield store_index, locked, KeyRange(prefix, prefix + b"\xff" * (TS_SIZE + 1))

    def end(self, brange: BackupRange) -> None:
        """Note that a range has finished or failed, and is not read from these snapshots again."""
        self._ended.append(brange)

    def release_of(self, store_index: int) -> ReleaseCause | None:
        """Return why a store's snapshot gave up its files to free disk space, or None.

        The answer is as of the last `update`. If this command's own output has filled any store's
        volume, that cause is returned for every store.
        """
        final = (each for each in self._releases.values() if not each.is_renewable)
        return next(final, self._releases.get(store_index))

    def poll(self) -> None:
        """Tell the store snapshots which keys are still needed, unless that was done recently."""
        if time.monotonic() >= self._update_at:
            self.update()

    def update(self) -> None:
        """Send each snapshot the keys that are still needed."""
        started_at, (ended, self._ended) = time.monotonic(), (self._ended, [])
        for store_index in {brange.store_index for brange in ended}:
            self._left[store_index] -= _keys(
                brange for brange in ended if brange.store_index == store_index
            )
        self._primaries = [each for each in self._primaries if self._left[each[0]].meets(each[1])]
        primaries = KeySet.of(primary for _, _, primary in self._primaries)
        for store_index, source in enumerate(self._sources):
            keys = self._left[store_index] | primaries if primaries else self._left[store_index]
            spans = [(each.start_key, each.end_key) for each in keys.ranges]
            # The primary lock of a transaction can be in any store.
            needs = Needs(self._families, spans, ("lock",), self._outputs, self._keeps_all)
            if (
                store_index not in self._releases
                and (release := source.keep_only(needs)) is not None
            ):
                self._releases[store_index] = release
        now = time.monotonic()
        pause = (now - started_at) * _REST_RATIO if self._is_live else _LONGEST_PAUSE
        self._update_at = now + min(max(_SHORTEST_PAUSE, pause), _LONGEST_PAUSE)


class NeededFiles(UnfinishedRanges):
    """Tracks the unfinished ranges of a backup or an export with the workers' settings `task`."""

    def __init__(
        self,
        sources: Sequence[OpenStore],
        task: ScanTask,
        ranges: Collection[BackupRange],
        *,
        keeps_all: bool = False,
    ) -> None:
        storage = task.storage
        super().__init__(
            sources,
            ranges,
            (task.family,) if task.is_raw else TRANSACTION_DATA,
            resolves_at=task.end_ts if task.decides_locks and not task.is_raw else None,
            outputs=(Path(storage.path) / task.name,) if storage.scheme == "local" else (),
            keeps_all=keeps_all,
        )


def _keys(ranges: Iterable[BackupRange]) -> KeySet:
    return KeySet.of(brange.data_keys for brange in ranges)
