"""Joins the histories of two consecutive time ranges, such as a log backup's and a cluster's."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from itertools import chain

from bkctl.history.model import (
    Audits,
    FindsTransactions,
    HasGaps,
    HasSnapshots,
    History,
    KeyHistory,
    OmitsLocks,
    Schemas,
    SearchesAhead,
)
from bkctl.history.sources.safe_point import Collected, GcState
from bkctl.keys import KeyRange
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed
from bkctl.verdict.notice import Message


class JoinedHistory:
    """The history `earlier`, followed by the history `later`, which starts where it ends."""

    is_net = False

    def __init__(self, earlier: History, later: History) -> None:
        assert earlier.end_ts == later.start_ts
        self._earlier, self._later = earlier, later
        self.start_ts, self.end_ts = earlier.start_ts, later.end_ts
        self.gc = later.gc if isinstance(later, Collected) else GcState()

    @property
    def notes(self) -> Sequence[Message]:
        return [*self._earlier.notes, *self._later.notes]

    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        return self._earlier.schemas(needed)

    def pairs_at(self, ts: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        part = self._earlier if ts == self.start_ts else self._later
        return part.pairs_at(ts, start, end) if isinstance(part, HasSnapshots) else iter(())

    def unobserved(self, physical_id: int) -> str:
        return self._earlier.unobserved(physical_id) if isinstance(self._earlier, HasGaps) else ""

    def ingested(self, physical_id: int, *, with_copied: bool = False) -> str:
        if not isinstance(self._earlier, HasGaps):
            return ""
        return self._earlier.ingested(physical_id, with_copied=with_copied)

    def expect(self, ranges: Sequence[KeyRange]) -> None:
        for each in (self._earlier, self._later):
            if isinstance(each, SearchesAhead):
                each.expect(ranges)

    def tables_of(self, txns: Set[int]) -> Set[int] | None:
        # A transaction has one commit time, so it is wholly in one of the two histories.
        earlier = self._earlier
        return earlier.tables_of(txns) if isinstance(earlier, FindsTransactions) else None

    def limit_audits(self) -> None:
        if isinstance(self._earlier, Audits):
            self._earlier.limit_audits()

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        later = self._later.changed(start, end)
        locks_of = self._later.lock_reader(end) if isinstance(self._later, OmitsLocks) else None
        new = next(later, None)
        for old in self._earlier.changed(start, end):
            while new is not None and new.key < old.key:
                yield new
                new = next(later, None)
            if new is not None and new.key == old.key:
                versions = chain(old.versions, new.versions)
                yield KeyHistory(old.key, old.before, versions, old.doubt)
                new = next(later, None)
            elif locks_of is not None:
                versions = chain(old.versions, locks_of(old.key))
                yield KeyHistory(old.key, old.before, versions, old.doubt)
            else:
                yield old
        if new is not None:
            yield new
            yield from later
