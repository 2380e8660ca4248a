"""Check the keys that a command reads from a log against the backups after its base.

    base ------ backup ------ backup ------ backup
                                     ^ the time that is read

Each key is followed from one backup that has it to the next, until one has all commits up to that
time. A step is not repeated if `verify` or another read has recorded it for the same log files.

A backup shows only the last version of a key. It therefore proves a key at the time that is read
only if the key was not written in between; an accident hides what the log had lost before it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import copy
from functools import cached_property, partial

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, OutageError, ReadError, StorageError, UsageError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.replay.comparing.backup_pair import BackupPair, is_same_site, is_trusted
from bkctl.pitr.replay.comparing.comparison_record import (
    ComparisonRecord,
    Difference,
    Parts,
    chain_hash,
    ids_in,
    parts_of,
    read_record,
    write_record,
)
from bkctl.pitr.replay.comparing.cross_check import CrossCheck
from bkctl.pitr.replay.comparing.mismatches import Mismatch
from bkctl.pitr.replay.comparing.replayed_base import ReplayedBase
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.pitr.replay.versions import LogWindow
from bkctl.process.phases import phase
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.catalog.checks import CheckRecords, FindingKind
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.storage.base import DeniedError, Storage
from bkctl.tidb.schema.meta_reader import TableInfo

_MOST_OPEN = 3
_MOST_UNREAD_BYTES = 256 << 20


class _Position(Struct, frozen=True):
    """The `keys` that are checked up to `through`, by `backup` or, without one, by the base.

    `proven` is the last such time of a backup that is no later than the first time that is read.
    """

    keys: KeySet
    through: int
    proven: int
    backup: BackupSummary | None = None


class _Step(Struct, frozen=True):
    """The keys that a backup has checked up to `through`, and those that it does not have."""

    checked: KeySet = NO_KEYS
    through: int = 0
    absent: KeySet = NO_KEYS
    differences: tuple[Difference, ...] = ()
    too_large: KeySet = NO_KEYS


class LaterBackups:
    """Compares `base` plus `log` with later backups. `warn` gets why one could not be used.

    The command reads the versions from `first_ts`, by default the end of `log`, to that end.

    `mismatches` has the proven differences by table ID, and `passed` the keys that have none.
    `suspected` has the differences for which the later backup may be the cause.
    `too_large` has the keys that were not compared only because of their size.
    """

    def __init__(
        self,
        storage: Storage,
        base: ChainReader,
        log: LogWindow,
        warn: Callable[[str], None],
        first_ts: int | None = None,
    ) -> None:
        self._storage, self._base, self._log, self._warn = storage, base, log, warn
        self.first_ts = log.end_ts if first_ts is None else first_ts
        self._clear_results()
        self._readers: dict[str, ChainReader] = {}
        self._pairs: dict[tuple[str, str], BackupPair] = {}
        self._records: dict[tuple[str, str], ComparisonRecord | None] = {}
        self._failed: set[str] = set()
        self._unreadable: set[str] = set()

    def _clear_results(self) -> None:
        self.mismatches: dict[int, list[Mismatch]] = defaultdict(list)
        self.passed = self.too_large = NO_KEYS
        self.suspected: dict[Mismatch, None] = {}
        self._positions: list[_Position] = []
        self._unread: dict[str, KeySet] = defaultdict(lambda: NO_KEYS)

    @cached_property
    def _catalog(self) -> Catalog:
        return self._base.catalog or read_catalog(self._storage, may_be_brief=True)

    @cached_property
    def backups(self) -> list[BackupSummary]:
        """The backups of the same cluster after the base, oldest first."""
        if self._log.end_ts <= self._base.end_ts:
            return []
        base = [each for each in self._catalog.backups if each.name == self._base.backups[-1]]
        found = (
            each
            for each in self._catalog.backups
            if each.is_complete
            and each.facts.mode != "raw"
            and all(is_same_site(own, each) for own in base)
            and self._log.log.is_of_cluster(each.facts.cluster_id or 0)
            and (each.facts.end_ts or 0) > self._base.end_ts
        )
        return sorted(found, key=lambda each: (each.facts.end_ts, each.name))

    def cross_check(self, keys: KeySet) -> CrossCheck:
        """Return how far the checked ones of `keys` are proven."""
        own = self._positions_of(keys)
        last = min(own, key=lambda each: each.through)
        name = self._name(last) if last.through >= self._log.end_ts else ""
        proven, differing = min(each.proven for each in own), self._differing()
        if any(each.keys & differing for each in own):
            return CrossCheck(unchecked_after=proven)
        if any(next(self._written_again(each), None) for each in own):
            return CrossCheck(unchecked_after=proven, partly=name)
        return CrossCheck(name) if name else CrossCheck(unchecked_after=last.through)

    def compared_through(self, keys: KeySet) -> int:
        """Return the time up to which the checked ones of `keys` have been compared."""
        return min(self._log.end_ts, *(each.through for each in self._positions_of(keys)))

    def _positions_of(self, keys: KeySet) -> list[_Position]:
        own = [replace(e, keys=both) for e in self._positions if (both := e.keys & keys)]
        return own or self._positions or [self._start(NO_KEYS)]

    def exposed(self, keys: KeySet) -> dict[int, KeySet]:
        """Return the checked `keys` that a loss can affect, by the time after which it can.

        Without a backup after that time, no loss can be proven, so such keys are left out.
        """
        newest = self.backups[-1].facts.end_ts if self.backups else 0
        found: dict[int, list[KeyRange]] = defaultdict(list)
        for each in self._positions:
            if each.proven < min(self._log.end_ts, newest or 0):
                found[each.proven] += (each.keys & keys).ranges
        return {ts: KeySet.of(own) for ts, own in found.items() if own}

    def written_again(self, keys: KeySet) -> KeySet:
        """Return those of `keys` that may have been written again before the backup that has them.

        Only the log's metadata is read, so a write counts for a whole key range.
        """
        own = (replace(each, keys=each.keys & keys) for each in self._positions)
        return KeySet.of(one for each in own for one in self._written_again(each))

    def _written_again(self, position: _Position) -> Iterator[KeyRange]:
        if position.backup is not None:
            times = self.first_ts, position.backup.facts.end_ts or 0
            yield from (e for e in position.keys.ranges if self._log.log.has_parts(*times, e, 1))

    def unread(self, keys: KeySet) -> Iterator[tuple[str, KeySet]]:
        """Yield each unreadable backup with those of `keys` that no other one has checked."""
        for backup in (each for each in self.backups if each.name in self._unread):
            needed = min(self._log.end_ts, backup.facts.end_ts or 0)
            behind = KeySet.of(
                r for e in self._positions if e.through < needed for r in e.keys.ranges
            )
            if own := self._unread[backup.name] & keys & behind:
                yield backup.name, own

    def survey(self, keys: KeySet, passes: RangePasses | None) -> list[Mismatch]:
        """Return the differences in `keys`, which the command does not read, if that costs little.

        Only the backups up to the first whole one after the time that is read are used.
        """
        ends = (each.facts.end_ts or 0 for each in self.backups if _has_all_tables(each))
        needed = (each.backup.facts.end_ts or 0 for each in self._positions if each.backup)
        until = max([next((ts for ts in ends if ts >= self._log.end_ts), MAX_TS), *needed])
        other = copy(self)  # It shares the open backups and the records.
        other._clear_results()
        other.backups = [each for each in self.backups if (each.facts.end_ts or 0) <= until]
        other.check(keys, passes, is_unread=True)
        return [each for own in other.mismatches.values() for each in own]

    def tables(self, mismatches: Iterable[Mismatch]) -> Iterator[TableInfo]:
        """Yield the later backups' definitions of the tables that `mismatches` concern."""
        ids: dict[str, set[int]] = defaultdict(set)
        for each in mismatches:
            ids[each.later].add(each.difference.table_id)
        for backup in (each for each in self.backups if each.name in ids):
            yield from (e for e in self._open(backup).tables() if e.id in ids[backup.name])

    def check(self, keys: KeySet, passes: RangePasses | None, *, is_unread: bool = False) -> None:
        """Compare `keys`, which are part of `parts_of` some tables, in any workers of `passes`.

        With `is_unread`, the command needs none of their data. Only the smallest tables are then
        compared, and the others are checked by the records alone.
        """
        at, pending, hinted = self._log.end_ts, [self._start(keys)], NO_KEYS
        finished = len(self._positions)
        for backup in self.backups:
            end_ts, before, pending = backup.facts.end_ts or 0, pending, []
            is_conclusive = end_ts <= self._log.log.range.end_ts and is_trusted(
                self._catalog, backup
            )
            for position in before:
                own = position.keys if is_conclusive else position.keys - hinted
                if backup.facts.br_tables is not None and not backup.facts.scope.is_unlimited:
                    own &= parts_of(backup.facts.br_tables.physical_ids)
                step = self._step(position, backup, own, passes, is_unread) if own else _Step()
                for each in step.differences:
                    mismatch = Mismatch(each, self._name(position), backup.name, end_ts)
                    if each.is_suspected:
                        self.suspected[mismatch] = None
                    elif mismatch not in self.mismatches[each.table_id]:
                        self.mismatches[each.table_id].append(mismatch)
                if is_conclusive:
                    self.too_large = (self.too_large - step.checked) | step.too_large
                rest = position.keys
                if not is_conclusive:
                    hinted |= step.checked if end_ts >= at else NO_KEYS
                elif step.checked:
                    rest -= step.checked
                    proven = step.through if end_ts <= self.first_ts else position.proven
                    moved = _Position(step.checked, step.through, proven, backup)
                    (self._positions if step.through >= at else pending).append(moved)
                if step.absent and end_ts >= at and _has_all_tables(backup):
                    rest -= step.absent  # They are dropped, so no later backup has them either.
                    self._positions.append(
                        _Position(step.absent, position.through, position.proven)
                    )
                if rest:
                    pending.append(replace(position, keys=rest))
        self._positions += [] if is_unread else pending
        reached = (e for e in self._positions[finished:] if e.backup and e.through >= at)
        passed = KeySet.of(keys for each in reached for keys in each.keys.ranges)
        # A table has no data between its rows and its indexes.
        ids = ids_in(passed) - {0}
        self.passed |= passed | (keys_of_ids(ids) - parts_of(ids))
        self.passed -= self._differing()

    def _differing(self) -> KeySet:
        found = (each for own in self.mismatches.values() for each in own)
        return KeySet.of(keys for each in found for keys in each.keys.ranges)

    def _start(self, keys: KeySet) -> _Position:
        return _Position(keys, self._base.end_ts, self._base.end_ts)

    def _name(self, position: _Position) -> str:
        return self._base.backups[-1] if position.backup is None else position.backup.name

    def _step(
        self,
        position: _Position,
        later: BackupSummary,
        keys: KeySet,
        passes: RangePasses | None,
        is_unread: bool,
    ) -> _Step:
        """Return the recorded result for `keys`, after comparing those that the record lacks."""
        base = position.backup
        base_hash = self._base.sha256 if base is None else chain_hash(self._catalog, base)
        names = base_hash, later.name
        if names not in self._records:
            self._records[names] = self._read_record(later, base_hash)
        earlier = self._records[names]
        is_current = (
            earlier is not None
            and earlier.later == chain_hash(self._catalog, later)
            and is_trusted(self._catalog, later)
            and earlier.is_current(self._log.log)
        )
        record = earlier if is_current else None
        known = _Step() if record is None else _recorded(record, keys)
        if not (rest := keys - known.checked - known.absent):
            return known
        too_large = NO_KEYS
        try:
            pair = self._pair(base, later)
            own = pair.smallest(rest, _MOST_UNREAD_BYTES) if is_unread else rest
            with phase(f"checking the log against the later backup {later.name}"):
                new, unread = self._compare(pair, later, record, own, passes)
            unread |= (too_large := rest - own)
        except OutageError:
            raise
        except (CorruptionError, DeniedError, ReadError, UsageError) as e:
            self._fail(later, e)
            new, unread = _Step(through=known.through), rest
        if later.name in self._unreadable:
            self._unread[later.name] |= unread - too_large
        found = [*known.differences, *new.differences]
        # A difference stands until a comparison has disproved it.
        if unread and earlier is not None:
            found += _recorded(earlier, unread).differences
            unread -= earlier.compared.keys
        if later.name in self._unreadable and FindingKind.LOG in (e.kind for e in later.findings):
            found += (Difference(each, is_undated=True) for each in sorted(ids_in(unread) - {0}))
        through = min(filter(None, (known.through, new.through)), default=0)
        checked, absent = known.checked | new.checked, known.absent | new.absent
        return _Step(checked, through, absent, tuple(found), too_large)

    def _compare(
        self,
        pair: BackupPair,
        later: BackupSummary,
        record: ComparisonRecord | None,
        keys: KeySet,
        passes: RangePasses | None,
    ) -> tuple[_Step, KeySet]:
        """Compare `keys`, and extend `record`. Also return the keys that were unreadable."""
        own = keys & pair.comparable
        done, counts = pair.compare(own, self._log.end_ts, passes, partial(self._fail, later))
        is_complete = pair.is_conclusive
        try:
            if record is None:
                pair.add_definitions(counts)
        except CorruptionError as e:
            self._fail(later, e)
            is_complete = False
        more = pair.record(ids_in(keys), done, counts)
        if is_complete and (more.compared != Parts() or more.absent):
            self._records[more.base, later.name] = both = record.extended(more) if record else more
            with suppress(StorageError):  # A reader's credentials may be read-only.
                write_record(CheckRecords(self._storage), later, both)
        checked = done & pair.sure if pair.is_conclusive else done
        step = _Step(checked, pair.through, keys & parts_of(more.absent), more.differences)
        return step, own - done

    def _read_record(self, later: BackupSummary, base_hash: str) -> ComparisonRecord | None:
        try:
            return read_record(CheckRecords(self._storage), later, base_hash)
        except (DeniedError, ReadError):
            return None  # The comparison is repeated instead.

    def _pair(self, base: BackupSummary | None, later: BackupSummary) -> BackupPair:
        if (names := (base.name if base else "", later.name)) not in self._pairs:
            ours, theirs = self._base if base is None else self._open(base), self._open(later)
            # A skipped part would look like commits that were never logged.
            log = self._log.log.strict()
            replayed = ReplayedBase(
                ours, log, min(theirs.end_ts, log.range.end_ts), self._log.work_dir
            )
            trusted = is_trusted(self._catalog, later)
            self._pairs[names] = BackupPair(replayed, theirs, is_trusted=trusted)
        return self._pairs[names]

    def _open(self, backup: BackupSummary) -> ChainReader:
        if backup.name not in self._readers:
            if len(self._readers) >= _MOST_OPEN:
                self._readers.clear()
                self._pairs.clear()
            chain = load_chain(self._storage, self._catalog.chains.chain_of(backup))
            chain.check_key(self._base.cipher)
            self._readers[backup.name] = ChainReader(chain, self._base.cipher)
        return self._readers[backup.name]

    def _fail(self, later: BackupSummary, error: Exception) -> None:
        is_of_log = isinstance(error, DamagedLogError)
        if not is_of_log:
            self._unreadable.add(later.name)
        if later.name in self._failed or (is_of_log and self._log.log.salvage is not None):
            return
        self._failed.add(later.name)
        self._warn(
            f"cannot check the log against the later backup {later.name}: {error}. Check "
            f"{'the log' if is_of_log else 'the backups'} with bkctl verify"
        )


def _recorded(record: ComparisonRecord, keys: KeySet) -> _Step:
    ids = ids_in(keys)
    own = (each for each in record.differences if each.is_meta or each.table_id in ids)
    checked, absent = keys & record.compared.keys, keys & parts_of(record.absent)
    return _Step(checked, record.through, absent, tuple(own))


def _has_all_tables(backup: BackupSummary) -> bool:
    return backup.is_whole and backup.facts.scope.is_unlimited and backup.facts.store_id is None
