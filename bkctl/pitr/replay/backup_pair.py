"""Compare the log between two backups with the later one, in the keys that a command reads."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate

from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.base import replay_start
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.log.schemas import has_meta_keys
from bkctl.pitr.replay.comparison import continued_at, differing_definitions, sides_of
from bkctl.pitr.replay.comparison_pass import compare_in_workers
from bkctl.pitr.replay.comparison_record import Difference, differences_in, parts_of
from bkctl.pitr.replay.differences import Certainty, ReplayCounts, ReplayFault
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.pitr.replay.schemas import schemas_after
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import META_KEYS, SCHEMA_KEYS, SCHEMAS, SCHEMAS_END, table_of


class BackupPair:
    """Compares `base` plus the log after `log.start_ts` with `later`, for a read at `log.end_ts`.

    If the log ends before `later`, or that backup is not `is_trusted`, the comparison is not
    `is_conclusive`: it finds the commits that only the backup has, but no lost delete. `fail` gets
    the errors of the keys that it cannot compare.
    """

    def __init__(
        self,
        base: ChainReader,
        log: LogWindow,
        later: ChainReader,
        fail: Callable[[Exception], None],
        *,
        is_trusted: bool,
    ) -> None:
        self._base, self._later, self._at, self._fail = base, later, log.end_ts, fail
        # A skipped part would look like commits that were never logged.
        source: LogBackup = log.log.strict()
        end_ts = min(later.end_ts, source.range.end_ts)
        self.log = LogWindow(source, replay_start(base, source), end_ts, log.work_dir)
        self.is_conclusive = is_trusted and end_ts == later.end_ts
        coverage = later.coverage
        self.sure = coverage.complete_keys & coverage.through.keys
        self.through = min(end_ts, (self.sure and coverage.through.least(self.sure)) or end_ts)

    @cached_property
    def tables(self) -> list[TableInfo]:
        """The tables of the later backup."""
        return [each for each in self._later.tables() if not each.problem]

    @cached_property
    def comparable(self) -> KeySet:
        """The keys that the later backup has. GC removes those of a dropped table without a log."""
        keys = parts_of(id for table in self.tables for id in table.physical_ids)
        if has_meta_keys(self._base) and has_meta_keys(self._later):
            keys |= META_KEYS & self._base.coverage.complete_keys
        keys &= self._later.coverage.complete_keys
        return keys - KeySet.of(each.keys for each in self._later.uncertain(keys))

    def smallest(self, keys: KeySet, size: int) -> KeySet:
        """Return `keys` without the largest tables, so that about `size` bytes are compared."""
        last = continued_at(self._base, self._later, keys)
        sizes = Counter[int]()
        for backup in self._later.chain.backups[0 if last is None else last + 1 :]:
            for file in backup.meta.files:
                if own := keys.within(file.keys):
                    sizes[table_of(own.span.start_key) or 0] += file.size
        ids = sorted(sizes, key=sizes.__getitem__)
        count = bisect_right(list(accumulate(sizes[each] for each in ids)), size)
        return keys - keys_of_ids(ids[count:])

    def compare(self, keys: KeySet, passes: RangePasses | None) -> tuple[KeySet, list[Difference]]:
        """Return those of the `comparable` `keys` that could be read, and their differences."""
        log, done, counts = self.log, NO_KEYS, ReplayCounts()
        certainty = Certainty(
            log.end_ts,
            self.through,
            keys - self.sure,
            forgets=not self.is_conclusive,
            start_ts=log.start_ts,
        )
        if passes is not None and keys:
            done, counts = compare_in_workers(passes, self._base, log, self._later, keys, certainty)
        rest = (keys - done).ranges
        done |= KeySet.of(e for e in rest if self._compare_here(e, certainty, counts, passes))
        return done, list(differences_in(counts.groups, self.tables))

    def _compare_here(
        self, keys: KeyRange, certainty: Certainty, counts: ReplayCounts, passes: RangePasses | None
    ) -> bool:
        """Add the differences in `keys` to `counts`, and return whether all data was intact."""
        own, log = KeySet((keys,)), self.log

        def advance(kvs: int, size: int) -> None:
            if passes is not None:
                passes.check()

        while True:
            try:
                sides = sides_of(self._base, log.newest, self._later, own)
                counts.add(sides.compare(own, certainty, advance))
                return log is self.log
            except CorruptionError as e:
                self._fail(e)
                if not (isinstance(e, DamagedLogError) and log.start_ts < self._at < log.end_ts):
                    return False
            # The damage may be after the time that is read.
            log = replace(log, end_ts=self._at)
            certainty = replace(certainty, end_ts=self._at, forgets=True)

    def definitions(self) -> Iterator[Difference]:
        """Yield the tables whose DDL the log lacks."""
        base, later, log = self._base, self._later, self.log
        if not self.is_conclusive or (has_meta_keys(later) and SCHEMA_KEYS - self.sure):
            return
        br_tables = [] if has_meta_keys(base) else base.tables()
        log.log.prefetch(log.start_ts, log.end_ts, SCHEMA_KEYS)
        ours = [e for e in schemas_after(base, br_tables, log).all_tables() if not e.problem]
        # The later backup may or may not have the changes after its recovery point.
        recent = {e.key for e in replace(log, start_ts=self.through).newest(SCHEMAS, SCHEMAS_END)}
        unreadable = {each.id for each in later.tables() if each.problem}
        by_name = {each.full_name: each for each in ours}
        for table, fault in differing_definitions(ours, self.tables):
            if table.meta_key in recent or table.id in unreadable:
                continue
            ids = {table.id}
            if fault is ReplayFault.MISSING:
                if not self._is_newer_than(br_tables, table):
                    continue
                ids.add(by_name.get(table.full_name, table).id)  # as after TRUNCATE
            elif fault is ReplayFault.EXTRA and not (
                _is_unlimited(later) and has_meta_keys(later) and not recent
            ):
                continue  # br does not record its --filter, which may exclude the table.
            yield from (Difference(each, is_meta=True, is_undated=True) for each in sorted(ids))

    def _is_newer_than(self, br_tables: Sequence[TableInfo], table: TableInfo) -> bool:
        """Return whether the base backup does not lack `table` only because of a filter."""
        if not br_tables:
            return has_meta_keys(self._base) and not SCHEMA_KEYS - self._base.coverage.complete_keys
        ids = (each.id for each in br_tables if not each.database.is_system)
        return _is_unlimited(self._base) and table.id > max(ids, default=0)


def _is_unlimited(reader: ChainReader) -> bool:
    return reader.chain.summary(reader.chain.backups[-1]).facts.scope.is_unlimited
