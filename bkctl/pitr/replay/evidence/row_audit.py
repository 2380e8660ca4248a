"""Check a table's logged writes for signs of rows that are in neither the base backup nor the log.

A log has no old values, so the update of an ingested row looks like an insert. These facts tell the
two apart:

    an import needs an empty table        a table that always had a row was not imported into
    an insert writes each index           an update does not, or it deletes the old entry too
    an insert allocates IDs while it runs an import raises the counter before any logged write
    statistics count imported rows        they exceed the logged rows, or equal them exactly

A delete of an unknown row or entry is a weaker sign, because TiDB also writes one if a transaction
removes what it has added itself.
"""

from __future__ import annotations

import sqlite3
import weakref
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice

import numpy as np
from msgspec import Struct
from msgspec.structs import astuple, replace

from bkctl.codec.strings import I64
from bkctl.codec.tso import format_ts
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.part_index import index_errors
from bkctl.pitr.replay.evidence.commit_counts import INSERT, KIND, TS, Census, CommitCounts, Tally
from bkctl.pitr.replay.table_events import Allocation, Statistics, TableShape
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.value_cursor import ChainValues
from bkctl.tidb.schema.counters import INCREMENT_ID
from bkctl.tidb.tablecodec import TablePart

# What is counted for each commit. An index's puts are counted under its ID, its deletes under
# the negated ID.
_INSERT, _UPDATE, _DELETE, _UNKNOWN_DELETE, _COPY = _KINDS = range(1 << 40, (1 << 40) + 5)
MOST_INDEXES = 2
_MOST_KEYS = 1 << 18
# The least that TiDB allocates at once, and the same with AUTO_ID_CACHE=1.
_STEP, _SERVICE_STEP = 30_000, 4_000
_SCHEMA = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE indexed (audit, ts, PRIMARY KEY (audit, ts)) WITHOUT ROWID;
"""


Recent = tuple[int, LogBackup]
"""A time, and a view of the log that has only the keys that were written after it."""


class AuditedTable(Struct, frozen=True):
    """A table to check for ingested rows: its table or partition `ids`, and its definitions.

    `allocation` is the first change of an ID counter that no DDL job made. `allocation` and
    `statistics` are set only if they describe exactly `ids`. Before `copied_until`, a restore wrote
    rows and their index entries in separate transactions.
    """

    ids: tuple[int, ...]
    shapes: Sequence[tuple[int, TableShape]]
    allocation: Allocation | None = None
    statistics: Callable[[], Sequence[Statistics]] = tuple
    copied_until: int = 0


class AuditResult(Struct, frozen=True):
    """The result of checking a table's logged writes for signs of ingested rows.

    - `evidence`: why the table has rows that the log does not have, or "".
    - `overwritten_until`: up to this time, ingestion may also have replaced existing rows.
    - `proven_until`: up to this time, the base backup and the log are known to have every row.
    - `is_indexed`: takes a commit timestamp, and returns whether index entries prove that the
      commit's apparent inserts are new rows, not updates of ingested rows.
    """

    evidence: str = ""
    overwritten_until: int = 0
    proven_until: int = MAX_TS
    is_indexed: Callable[[int], bool] = lambda commit_ts: False


class RowAuditor:
    """Checks tables for signs of ingested rows, which neither the backup `base` nor the log has.

    It uses the finished `counts` that cover a table, and otherwise reads the log itself.
    """

    def __init__(self, base: ChainReader, values: ChainValues, counts: CommitCounts) -> None:
        self._base, self._values, self._counts = base, values, counts
        self._db = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._db.close)
        self._db.executescript(_SCHEMA)
        self._audits = 0
        self._first_keys: dict[int, bytes] = {}

    def base_keys(self, physical_id: int) -> Iterator[bytes]:
        """Yield the row keys that a table or partition has in the base backup.

        The first one is remembered, because it usually suffices, and reading it takes requests.
        """
        part, first = TablePart(physical_id), self._first_keys.get(physical_id)
        if first == b"":
            return
        if first:
            yield first
        for key, _ in self._base.pairs(first + b"\0" if first else part.prefix, part.end):
            self._first_keys.setdefault(physical_id, key)
            yield key
        self._first_keys.setdefault(physical_id, b"")

    def count_base_rows(self, log: LogWindow, ids: Sequence[int]) -> int | None:
        """Return how many rows the tables or partitions `ids` have in the base backup.

        Return None unless `log` deletes all of these rows, since an import needs an empty table.
        """
        count = 0
        for keys in map(self.base_keys, ids):
            step = 1
            # The first rows usually settle it, without reading the table's entire log.
            while some := list(islice(keys, step)):
                versions = log.versions(some[0], some[-1] + b"\0")
                if set(some).difference(each.key for each in versions if not each.value):
                    return None
                count, step = count + len(some), min(64 * step, _MOST_KEYS)
        return count

    def audit(
        self,
        log: LogWindow,
        subject: AuditedTable,
        base_rows: int | None,
        keys: KeySet,
        at: int,
        recent: Recent | None = None,
    ) -> AuditResult:
        """Check the logged writes to `keys` for signs that rows were ingested by the time `at`.

        `subject` describes the table. `base_rows` is the result of `count_base_rows`; if it is not
        None, `keys` must cover all of the table's rows. Otherwise, `recent` limits the commits.
        """
        indexes = list(dict.fromkeys(i for _, s in subject.shapes for i in s.complete_indexes))
        del indexes[MOST_INDEXES:]
        has_writes = (log.log.has_keys(log.start_ts, log.end_ts, *astuple(k)) for k in keys.ranges)
        if base_rows is None and not (indexes and any(has_writes)):
            return AuditResult()
        self._audits += 1
        since, rows_log = self._base.end_ts, log
        if recent is not None and base_rows is None:
            since, rows_log = max(since, recent[0]), replace(log, log=recent[1])
        commits = _Commits(self._counts, subject, indexes, (since, log.end_ts))
        commits.add_rows([self._counted(rows_log, TablePart(id), keys) for id in subject.ids])
        if commits.inserts is not None:
            window = LogWindow(log.log, *commits.inserts, log.work_dir)
            entries = (TablePart(id, index) for index in indexes for id in subject.ids)
            commits.parts += (self._counted(window, each, ALL_KEYS) for each in entries)
        judge = _CommitAudit(subject, indexes, base_rows, at, is_allocating=commits.is_allocating)
        # A replay, which has counted in advance, asks only for evidence.
        only_odd = base_rows is None and bool(self._counts.finished)
        found = commits.in_order(only_odd=only_odd)
        proven = ((self._audits, ts) for ts, counts in found if judge.add(ts, counts))
        with index_errors():
            self._db.executemany("INSERT INTO indexed VALUES (?, ?)", proven)
        audit, query = self._audits, "SELECT 1 FROM indexed WHERE audit = ? AND ts = ?"
        return judge.verdict(lambda ts: bool(self._db.execute(query, (audit, ts)).fetchone()))

    def _counted(self, log: LogWindow, part: TablePart, keys: KeySet) -> tuple[Census, TablePart]:
        """Return a census that has counted exactly the `keys` of `part`, and that part."""
        whole = KeyRange(part.prefix, part.end)
        keys = keys.within(whole)
        for census in self._counts.finished:
            has_times = census.after_ts <= log.start_ts and log.end_ts <= census.through_ts
            if has_times and census.keys.within(whole) == keys:
                return census, part
        census, cursor = self._counts.begin(log.start_ts, log.end_ts), self._values.cursor(part.end)
        save = partial(self._counts.add, census)
        tally = Tally(keys, self._counts.edges, lambda key: cursor.get(key) is not None, save)
        for own in keys.ranges:
            deque(tally.newest(log.versions(own.start_key, own.end_key)), maxlen=0)
        return census, part


class _Commits:
    """Combines the counts of a table's `parts` by commit, within the time range `times`.

    `inserts` is the time range of the inserts, if there are any. `is_allocating` says whether a
    transaction that wrote rows was running when the table's ID counter first rose.
    """

    def __init__(
        self,
        counts: CommitCounts,
        subject: AuditedTable,
        indexes: Sequence[int],
        times: tuple[int, int],
    ) -> None:
        self._counts, self._subject, self._times = counts, subject, times
        self._names = [*_KINDS, *(sign * each for each in indexes for sign in (1, -1))]
        self._settled = {id: ts for ts, s in reversed(subject.shapes) for id in s.settled_ids}
        self.parts: list[tuple[Census, TablePart]] = []
        self.inserts: tuple[int, int] | None = None
        self.is_allocating = False

    def add_rows(self, parts: Sequence[tuple[Census, TablePart]]) -> None:
        self.parts += parts
        allocated_at = self._subject.allocation.ts if self._subject.allocation else 0
        for ts, columns, _, durations in self._slices():
            self.is_allocating |= bool(
                ((ts - durations < allocated_at) & (allocated_at <= ts)).any()
            )
            if len(inserted := ts[columns == INSERT]):
                first = self.inserts[0] if self.inserts else int(inserted.min()) - 1
                self.inserts = first, int(inserted.max())

    def in_order(self, *, only_odd: bool) -> Iterator[tuple[int, Mapping[int, int]]]:
        """Yield each commit's counts; `only_odd` omits those with an entry for each insert."""
        for ts, columns, counts, _ in self._slices():
            times, places = np.unique(ts, return_inverse=True)
            sums = np.zeros((len(times), len(self._names)), np.int64)
            np.add.at(sums, (places, columns), counts)
            if only_odd:
                is_odd = (sums[:, len(_KINDS) :: 2] < sums[:, [INSERT]]).any(axis=1)
                times, sums = times[is_odd], sums[is_odd]
            for at, own in zip(times.tolist(), sums, strict=True):
                yield at, dict(zip(self._names, own.tolist(), strict=True))

    def _slices(self) -> Iterator[I64]:
        """Yield the matrix of each slice of time, with positions in `_names` as the kinds."""
        for found in self._counts.slices(self.parts):
            yield np.hstack([self._with_columns(*each) for each in found])

    def _with_columns(self, part: TablePart, matrix: I64) -> I64:
        after, through = self.inserts if part.index_id and self.inserts else self._times
        matrix = matrix[:, (matrix[TS] > after) & (matrix[TS] <= through)]
        if part.index_id:
            matrix[KIND] = self._names.index(part.index_id) + (matrix[KIND] != INSERT)
        else:
            since = max(self._settled.get(part.table_id, MAX_TS >> 1), self._subject.copied_until)
            matrix[KIND, (matrix[KIND] == INSERT) & (matrix[TS] < since)] = _KINDS.index(_COPY)
        return matrix


class _CommitAudit:
    """Examines one table's logged commits in time order for signs of ingested rows."""

    def __init__(
        self,
        subject: AuditedTable,
        indexes: Sequence[int],
        base_rows: int | None,
        at: int,
        *,
        is_allocating: bool,
    ) -> None:
        self._subject, self._at, self._is_allocating = subject, at, is_allocating
        self._times = [ts for ts, _ in subject.shapes]
        self._indexes = [[i for i in s.complete_indexes if i in indexes] for _, s in subject.shapes]
        self._began_empty = base_rows == 0
        self._rows = base_rows
        self._statistics = subject.statistics() if self._began_empty else ()
        # The inserts, puts and changes that were committed before each version of the statistics.
        self._logged_before = [(0, 0, 0)] * len(self._statistics)
        self._changes = self._inserts = self._puts = self._unknown_deletes = self._most_odd = 0
        # When the table was first empty, and whether it has had a row since the last proof.
        self._empty_at = 0 if self._began_empty else MAX_TS
        self._proven_until, self._is_proven = 0, not self._began_empty
        self._evidence = self._suspicion = ""
        self._overwritten_until, self._first_ts = 0, MAX_TS

    def add(self, ts: int, counts: Mapping[int, int]) -> bool:
        """Examine the commit at `ts`, given its `counts` of row writes and index writes.

        Return whether index entries prove that its apparent inserts are new rows.
        """
        inserts, unknown = counts[_INSERT], counts[_UNKNOWN_DELETE]
        indexes = self._indexes[max(bisect_right(self._times, ts) - 1, 0)] if inserts else []
        growth = inserts - counts[_DELETE] - unknown
        is_indexed = bool(indexes) and all(counts[i] - counts[-i] >= growth for i in indexes)
        may_be_imported = self._empty_at < ts and self._empty_at <= self._at
        if any(counts[each] < inserts for each in indexes) and (may_be_imported or ts <= self._at):
            self._evidence = self._evidence or (
                f"the commit at {format_ts(ts)} wrote unknown rows without adding index entries"
            )
            self._overwritten_until = self._overwritten_until if may_be_imported else ts
        if self._rows is not None:
            only_replaces = bool(indexes) and all(counts[i] <= counts[-i] for i in indexes)
            if may_be_imported and self._first_ts == MAX_TS:
                self._first_ts = ts
                self._most_odd = inserts if only_replaces else 0 if inserts else unknown
                self._check_first(ts)
            if may_be_imported and not self._is_proven:
                self._unknown_deletes += unknown
                self._most_odd = max(self._most_odd, unknown)
            self._follow_rows(ts, counts, self._rows)
        return is_indexed

    def _check_first(self, ts: int) -> None:
        """Examine the first commit into the empty table, which has to be an insert."""
        allocation = self._subject.allocation
        is_first_id = allocation is not None and not allocation.before and allocation.ts <= ts
        if self._began_empty and is_first_id and self._is_allocating:
            self._is_proven = True
        elif self._most_odd:
            self._suspicion = (
                f"it seemed empty, but the commit at {format_ts(ts)} deleted rows or index entries"
            )

    def _follow_rows(self, ts: int, counts: Mapping[int, int], rows: int) -> None:
        added = counts[_INSERT] + counts[_COPY]
        self._rows = rows = rows + added - counts[_DELETE]
        self._inserts += added
        self._puts += added + counts[_UPDATE]
        self._changes += added + counts[_UPDATE] + counts[_DELETE]
        for number, each in enumerate(self._statistics):
            if each.ts >= ts:
                self._logged_before[number] = self._inserts, self._puts, self._changes
                self._is_proven |= rows > 0 and (each.rows, each.changes) == (rows, self._changes)
        if not rows:
            self._empty_at = min(self._empty_at, ts)
            if self._is_proven:
                self._proven_until, self._is_proven = ts, False

    def verdict(self, is_indexed: Callable[[int], bool]) -> AuditResult:
        """Return the evidence of ingested rows, once all commits of the table have been added."""
        evidence = self._evidence or self._counted_rows() or self._raised_counter()
        evidence = evidence or self._unknown_removals()
        proven_until = MAX_TS if self._is_proven else self._proven_until
        if evidence:
            proven_until = 0 if self._overwritten_until else min(proven_until, self._empty_at)
        return AuditResult(evidence, self._overwritten_until, proven_until, is_indexed)

    def _unknown_removals(self) -> str:
        """Return a message if the log deletes suspiciously many unknown rows, or else ""."""
        # The statistics would have counted the other rows of an import.
        is_counted = any(each.ts > self._first_ts and each.changes for each in self._statistics)
        if is_counted and self._most_odd <= 1:
            return ""
        if self._unknown_deletes > self._puts:
            return "the log deletes rows that neither it nor the base backup has"
        return self._suspicion

    def _counted_rows(self) -> str:
        """Return a message if TiDB's statistics count more rows than the log explains, or ""."""
        if not self._statistics:
            return ""
        # The count of an older table may have been wrong all along, unless it only ever grew.
        first, is_new = self._statistics[0], self._times[0] > 0
        old_rows = 0 if is_new or first.rows == first.changes else first.rows
        for each, (inserts, puts, changes) in zip(
            self._statistics, self._logged_before, strict=True
        ):
            rows = each.rows - old_rows
            # ANALYZE can count a row whose insert is added again, but it resets the changes.
            is_excess = rows > 2 * inserts or puts < rows <= each.changes
            # If all imported rows were updated since, each of them was counted as changed twice.
            is_twice = 1 < each.rows == each.changes - changes and not self._unknown_deletes
            if is_excess or (is_twice and self._at < self._first_ts and not self._is_allocating):
                return f"TiDB's statistics counted {each.rows:,} rows at {format_ts(each.ts)}"
        return ""

    def _raised_counter(self) -> str:
        """Return a message if an ID counter rose in a way that no insert explains, or else ""."""
        allocation = self._subject.allocation
        if allocation is None or not self._began_empty or self._is_allocating:
            return ""
        if self._first_ts < allocation.ts:
            return ""
        usual = _SERVICE_STEP if allocation.kind == INCREMENT_ID else _STEP
        steps = [s.auto_id_cache if s.auto_id_cache > 1 else usual for _, s in self._subject.shapes]
        if allocation.kind != INCREMENT_ID:
            steps += (1 for _, shape in self._subject.shapes if shape.auto_id_cache == 1)
        # An insert that fails or is rolled back takes one step too.
        rise = allocation.after - allocation.before
        if rise <= 0 or min(steps) <= rise <= 2 * max(steps):
            return ""
        return f"its ID counter rose by {rise:,} at {format_ts(allocation.ts)} without an insert"
