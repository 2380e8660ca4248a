"""Decide for which tables the files that restores left in a log are all of the ingested rows.

That needs a finished restore which was the only one to fill the table. It must not be the first
step of `br restore point`, whose second step writes rows that seem older than the base backup.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property

from bkctl.codec.tso import compose
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.restores import Restore
from bkctl.pitr.log.schemas import FinishedJob
from bkctl.pitr.replay.evidence.point_restores import checkpoint_times
from bkctl.pitr.replay.evidence.restore_registry import has_registry, point_restore_times
from bkctl.pitr.replay.table_events import TableEvents
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids

_BY_BR = "/*from(br)*/"
_HOUR = compose(3_600_000, 0)
# br creates all tables at its start.
_CREATION = 24 * _HOUR


def is_created_by_br(finished: FinishedJob) -> bool:
    """Return whether a DDL job created tables for `br restore`."""
    return finished.job.creates_tables and finished.job.query.startswith(_BY_BR)


class RestoredTables:
    """The tables and partitions whose restores had finished by `at`, and can be read from `log`.

    `had_rows` returns whether the base backup has rows of an ID from before a time.
    """

    def __init__(
        self,
        log: LogWindow,
        at: int,
        events: TableEvents,
        jobs: Sequence[FinishedJob],
        had_rows: Callable[[int, int], bool],
    ) -> None:
        self._log, self._at, self._events, self._jobs = log, at, events, jobs
        self._had_rows = had_rows
        self._restores = [each for each in log.log.restores if not each.is_point]

    @cached_property
    def by_id(self) -> dict[int, Restore]:
        """The restore of each such table or partition that it names."""
        begun = (e for e in self._restores if e.times.first <= self._at)
        own = [each for each in begun if each.times.last > self._log.start_ts]
        counts = Counter(id for each in own for id in each.table_ids)
        # A restore that ended before the base backup can still have a RENAME TABLE after it.
        found = {id: e for e in self._restores if e.times.last <= self._at for id in e.table_ids}
        return {id: e for id, e in found.items() if id not in counts} | {
            id: each
            for each in own
            if self._is_whole(each)
            for id in each.table_ids
            if counts[id] == 1 and self._is_only_source(each, id)
        }

    def explains(self, physical_id: int, ts: int, *, is_by_br: bool) -> bool:
        """Return whether the log has all rows of an ID that a restore has defined at `ts`."""
        if physical_id in self.by_id or not self._restores:
            return physical_id in self.by_id
        if physical_id in self._named or self._was_replayed(physical_id, ts):
            return False
        # A record has no files for an empty table or partition, and need not name it.
        owner = self._events.owner(physical_id)
        if named := self._named & self._events.all_ids(owner or physical_id):
            return named <= self.by_id.keys()
        running = [
            each
            for each in self._restores
            if each.times.first <= ts <= each.times.last
            and (each.times.last < MAX_TS or ts <= each.times.first + _CREATION)
        ]
        return bool(running) and is_by_br and all(e.name in self._of_br for e in running)

    @cached_property
    def _named(self) -> set[int]:
        return {id for each in self._restores for id in each.table_ids}

    @cached_property
    def _created_by_br(self) -> set[int]:
        return {id for e in self._jobs if is_created_by_br(e) for id in e.job.resulting_ids}

    @cached_property
    def _of_br(self) -> set[str]:
        """The whole restores that name only tables that br has created, so no ID is corrupt."""
        own = self._created_by_br
        return {e.name for e in self._restores if e.table_ids <= own and self._is_whole(e)}

    @cached_property
    def _created(self) -> set[int]:
        return {id for e in self._jobs if e.job.creates_tables for id in e.job.resulting_ids}

    def _is_whole(self, restore: Restore) -> bool:
        times = restore.times
        return times.last <= self._at and not any(
            first <= times.last and times.first <= last for first, last in self._point_restores
        )

    @cached_property
    def _point_restores(self) -> list[tuple[int, int]]:
        return list(self._find_point_restores())

    def _find_point_restores(self) -> Iterator[tuple[int, int]]:
        """Yield the times in which each `br restore point` may have restored its full backup."""
        known = [(e.times.first, e.times.last) for e in self._log.log.restores if e.is_point]
        known += point_restore_times(self._events)
        yield from known
        for ts in checkpoint_times(self._jobs):
            if not any(first <= ts <= last for first, last in known):
                yield ts - _HOUR, ts

    def _was_replayed(self, physical_id: int, ts: int) -> bool:
        """Return whether the log has commits to a table from before br created it, at about `ts`.

        Only a replay writes those. The search reads the metadata of the entire log, so it is made
        only if the registry cannot tell.
        """
        if physical_id not in self._created_by_br or has_registry(self._events):
            return False
        return self._log.log.has_parts(0, ts, keys_of_ids([physical_id]).span, 1)

    def _is_only_source(self, restore: Restore, physical_id: int) -> bool:
        """Return whether the files lie above all else that the base has of a table or partition.

        The log must also have no write from before the restore, which might not win.
        """
        log, first = self._log, restore.times.first
        if physical_id in self._created:
            return not self._was_replayed(physical_id, first)
        times = sorted((first, log.start_ts))
        return not (
            first < log.log.range.start_ts
            or log.log.has_parts(times[0], times[1], keys_of_ids([physical_id]).span, 1)
            or self._had_rows(physical_id, first)
        )
