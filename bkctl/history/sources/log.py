"""Reads a history from a br log backup and the backup chain that the log continues.

    base chain ends        start_ts               end_ts
    |----------------------|======================|
      log: before images     log: the versions

A log has no old values. A key's before image is its last version in the log up to `start_ts`, or
else its value in the files that a restore has copied into the log, or else in the base chain. Other
ingested rows are in none of them, so a before image that may have been ingested is doubtful.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence, Set
from functools import cached_property, partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.history.model import (
    MOST_BYTES,
    MOST_VERSIONS,
    UNDO_MARK,
    History,
    KeyHistory,
    Schemas,
    Version,
)
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.write import LOCK
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.base import (
    missing_writes,
    open_base,
    readable_schemas,
    recovery_point,
    replay_start,
)
from bkctl.pitr.log.ingested import IngestedCursor, overlay
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.log.schemas import ids_created_after, overlaid, schema_reader_at
from bkctl.pitr.log.versions import LogVersion
from bkctl.pitr.replay.comparing.cross_check import CrossCheck
from bkctl.pitr.replay.evidence.point_restores import missing_tables, restores_during_base
from bkctl.pitr.replay.evidence.row_audit import AuditResult, Recent
from bkctl.pitr.replay.evidence.witnesses import Witness
from bkctl.pitr.replay.gaps import GapFinder
from bkctl.pitr.replay.log_gap import LogGap
from bkctl.pitr.replay.logged_tables import LogBaseChain
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.pitr.replay.versions import LogWindow
from bkctl.process.host.capacity import cores
from bkctl.process.phases import waiting
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_excerpt import Excerpts
from bkctl.repository.read.chain_reader import ChainReader, open_chain
from bkctl.repository.read.lost_keys import advising_skip_damaged
from bkctl.repository.read.own_directory import enclosing_repository
from bkctl.repository.read.value_cursor import ChainValues
from bkctl.storage.base import Storage
from bkctl.storage.url import open_storage
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed, SchemaReader
from bkctl.tidb.tablecodec import META, SCHEMA_KEYS, TablePart, row_of, table_of
from bkctl.user_data import private, private_key
from bkctl.verdict.decision import Verdict
from bkctl.verdict.notice import Message, Notice, routine

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.storage.url import StorageSpec

_MARK_SUFFIX = encode(UNDO_MARK.encode())
# For a listing, the older commits of a table are all read only if they are in fewer parts.
_MOST_AUDITED_PARTS = 100
_COPIED = "a restore loaded it in the time range; use bkctl export to get those rows"
_DAMAGED = "the row's old values are unknown, because corrupt files were skipped"
_NOT_IN_BASE = "the row's old values are unknown, because the base backup does not have them"
_UNPROVEN = (
    "nothing in the log proves that the row is new: its table was empty, so an import may have "
    "added it. A log backup does not record imported rows"
)


@contextlib.contextmanager
def log_history(
    storage: Storage,
    log: LogBackup,
    start_ts: int,
    end_ts: int | None,
    *,
    cipher: Cipher | None = None,
    store_id: int | None = None,
    work_dir: Path | None = None,
    cluster: Witness | None = None,
    admit: Callable[[History, ChainReader], None] = lambda history, chain: None,
    repository: StorageSpec | None = None,
    verdict: Verdict | None = None,
) -> Iterator[_LogHistory]:
    """Yield the history of (`start_ts`, `end_ts`] from a log and the repository `storage`.

    An `end_ts` of None means the log's checkpoint. `cluster` is the log's running cluster, and
    `admit` may refuse the base backup. Raise UsageError if the log does not cover the time range,
    or does not reach back to a backup. With `repository`, the location of `storage`, workers
    compare the log with later backups. `verdict` gets the gaps of the keys as they are read.
    """
    end_ts, verdict = log.range.end_ts if end_ts is None else end_ts, verdict or Verdict()
    log.check_covers(start_ts, end_ts)
    chain = open_base(storage, log, start_ts, store_id=store_id, cipher=cipher)
    with contextlib.ExitStack() as stack:
        if repository is not None and (found := enclosing_repository(repository)):
            repository, name = found
            parent = replace(repository, salvages_reports=storage.salvages_reports)
            storage = stack.enter_context(open_storage(parent))
            chain = open_chain(storage, name, cipher=cipher)
        log = log.checked_by(storage).needed_through(end_ts)
        values = stack.enter_context(contextlib.closing(ChainValues(storage, chain)))
        view = stack.enter_context(log.spooling(work_dir))
        with_schemas = stack.enter_context(readable_schemas(chain, log, work_dir))
        stack.enter_context(advising_skip_damaged())
        history = _LogHistory(
            storage, chain, with_schemas, values, view, start_ts, end_ts, work_dir, cluster, verdict
        )
        if repository is not None:
            history.use_workers(repository)
        admit(history, chain)
        yield history


def _whole_tables(keys: KeySet) -> KeySet:
    return keys | keys_of_ids(filter(None, (table_of(each.start_key) for each in keys.ranges)))


def _version(logged: LogVersion) -> Version:
    return Version(logged.commit_ts, logged.start_ts, logged.value, logged.kind == LOCK)


class _LogHistory:
    is_net = False

    def __init__(
        self,
        storage: Storage,
        chain: ChainReader,
        with_schemas: ChainReader,
        values: ChainValues,
        log: LogBackup,
        start_ts: int,
        end_ts: int,
        work_dir: Path | None,
        cluster: Witness | None,
        verdict: Verdict,
    ) -> None:
        self._admit, self._with_schemas = verdict.admit, with_schemas
        self._chain, self._values, self._log, self._work_dir = chain, values, log, work_dir
        self.start_ts, self.end_ts = start_ts, end_ts
        self._replay_start = replay_start(chain, log)
        base = LogBaseChain(
            storage, chain, values, lambda needed: self.schemas(needed)[1], (), with_schemas
        )
        window = LogWindow(log, self._replay_start, end_ts, work_dir)
        self._gaps = GapFinder(window, base, cluster, start_ts)
        self._without_base: set[int | None] = set()
        self._verdicts: dict[int, AuditResult] = {}
        self._overwritten: dict[int, bool] = {}
        self._ingested: dict[int, str] = {}
        self._expected = self._searched = NO_KEYS
        self._audits_all, self._has_cut_audit = True, False
        # The keys whose parts' bounds need no further check: after `start_ts`, and up to it.
        self._checked_newer = self._checked_older = NO_KEYS
        self._assumes_bounds = False
        self._base_lacks_writes = recovery_point(chain) < self._replay_start
        self._passes: RangePasses | None = None
        self._announced: set[int] = set()
        log.prefetch(self._replay_start, end_ts, SCHEMA_KEYS)

    def use_workers(self, repository: StorageSpec) -> None:
        """Compare large tables with later backups in workers, which open `repository`."""
        base, counts = Excerpts(self._chain.chain, self._chain.cipher), self._gaps.counts
        self._passes = RangePasses(repository, base, counts, cores(), waiting, lambda *_: None)

    def _announce(self, ranges: Sequence[KeyRange]) -> None:
        """Have the rows in `ranges` compared with later backups, as far as the base has them."""
        ids = set(filter(None, (table_of(each.start_key) for each in ranges)))
        self._announced |= ids
        if self._gaps.has_later_backups:
            self._gaps.expect(self._comparable(KeySet.of(ranges)), ids, self._passes)

    def _comparable(self, keys: KeySet) -> KeySet:
        return keys & self._known_keys if keys - self._chain.coverage.complete_keys else keys

    def _announce_table(self, physical_id: int) -> None:
        if physical_id not in self._announced:
            rows = TablePart(physical_id)
            self._announce([KeyRange(rows.prefix, rows.end)])

    def limit_audits(self) -> None:
        self._audits_all = False

    def tables_of(self, txns: Set[int]) -> Set[int] | None:
        try:
            keys = self._log.written_keys(self.start_ts, self.end_ts, txns)
            return None if keys is None else set(filter(None, map(table_of, keys)))
        except DamagedBackupError:
            return None  # The read of each table reports the damage if it concerns that table.

    def expect(self, ranges: Sequence[KeyRange]) -> None:
        keys = self._expected = KeySet.of(ranges)
        self._announce(ranges)
        # The parts of indexes lie between those of the rows, and the audit of an insert needs them.
        self._log.prefetch(self.start_ts, self.end_ts, _whole_tables(keys) if ranges[1:] else keys)
        # A damaged table is reported when it is read, after the changes of the tables before it.
        with contextlib.suppress(DamagedLogError):
            keys = self._check_bounds(keys)
            for each in ranges:
                if row := row_of(each.start_key):
                    self._check_other_parts(each, TablePart(row[0]))
            view = self._only_changed(keys)
            self._searched |= keys
            view.prefetch(self._replay_start, self.end_ts, keys)

    def _check_bounds(self, keys: KeySet) -> KeySet:
        """Verify the key bounds by which parts are skipped; return the ranges with newer parts.

        A part can have both index entries and rows, so an undo checks whole tables. A listing
        checks only the older parts of `keys`, and in a busy table it notes its assumption instead.
        """
        log, times = self._log, (self.start_ts, self.end_ts)
        if self._audits_all and (newer := _whole_tables(keys) - self._checked_newer):
            log.check_bounds(*times, newer)
            self._checked_newer |= newer
        keys = KeySet.of(e for e in keys.ranges if log.has_keys(*times, e.start_key, e.end_key))
        if older := (_whole_tables(keys) if self._audits_all else keys) - self._checked_older:
            busy = KeySet.of(e for e in older.ranges if table_of(e.start_key) and self._is_cut(e))
            self._assumes_bounds |= bool(busy)
            log.check_bounds(self._replay_start, self.start_ts, older - busy)
            self._checked_older |= older
        return keys

    def _check_other_parts(self, keys: KeyRange, table: TablePart) -> None:
        """Verify that no older part of `table` hides some of its rows, `keys`, by wrong bounds.

        Such a part can also have newer commits, so `keys` may only seem unchanged. A missing long
        value is noticed, so the other parts with values are read only then.
        """
        log, rows = self._log, KeyRange(table.prefix, table.end)
        if self._checked_older.has(rows) or self._replay_start >= self.start_ts:
            return
        if not log.has_keys(self.start_ts, self.end_ts, table.prefix, table.end):
            return
        if self._is_cut(rows):
            self._assumes_bounds = True
            return
        older = self._replay_start, self.start_ts, KeySet.of([rows])
        log.check_bounds(*older, values=False)
        try:
            times = self._replay_start, self.end_ts
            deque(log.versions(*times, keys.start_key, keys.end_key, self._work_dir), maxlen=0)
        except DamagedLogError:
            log.check_bounds(*older)

    def _only_changed(self, keys: KeySet) -> LogBackup:
        """Return a view of the log that skips the older parts without a changed key of `keys`."""
        if self._replay_start >= self.start_ts:
            return self._log
        new = KeySet.of(each for each in keys.ranges if not self._searched.has(each))
        return self._log.only_changed(self.start_ts, self.end_ts, new)

    @property
    def notes(self) -> Sequence[Message]:
        notes = [*self._chain.warnings, *self._gaps.warnings]
        if self._assumes_bounds:
            notes.append(
                routine(
                    "for the old values in busy tables, the key ranges in the log's metadata "
                    "were not checked; they have no checksum. bkctl undo and bkctl verify "
                    "--level deep check them"
                )
            )
        if self._has_cut_audit:
            notes.append(
                routine(
                    f"in busy tables, the log before {format_ts(self.start_ts)} was not searched "
                    "for signs of rows that it lacks. bkctl undo searches that part too"
                )
            )
        notes += self._log.salvage.warnings if self._log.salvage else ()
        window = LogWindow(self._log, self._replay_start, self.end_ts, self._work_dir)
        for restore in restores_during_base(window):
            known = {id for each in self._schemas.all_tables() for id in each.physical_ids}
            unknown = keys_of_ids(restore.table_ids - known)
            if any(self._log.has_parts(self.start_ts, self.end_ts, e, 1) for e in unknown.ranges):
                notes.append(missing_tables(restore, unknown))
        return notes

    @property
    def cross_check(self) -> CrossCheck:
        """How far later backups have checked the tables that were read so far."""
        return self._gaps.cross_check

    def unobserved(self, physical_id: int) -> str:
        if not self._audits_all:
            self._announce_table(physical_id)
        elif physical_id not in self._announced:
            # An undo of one transaction asks about each table, which may have lost a part of it.
            self._admit(self._unread_doubts, keys_of_ids([physical_id]))
        gaps = [gap.notice for gap in self._gaps.difference(physical_id)]
        doubts = () if gaps else self._gaps.unproven(keys_of_ids([physical_id]))
        # With equal keys, a doubt about many tables is told once.
        self._admit([*gaps, *(replace(each, keys=ALL_KEYS) for each in doubts)])
        return self._gaps.unobserved(physical_id)

    @cached_property
    def _unread_doubts(self) -> list[Notice]:
        """The suspicions that remain after the one check of the tables that are not read."""
        if not self._gaps.has_later_backups:
            return []
        tables = (each for each in self._schemas.all_tables() if not each.database.is_system)
        parts = map(TablePart, {id for e in tables for id in e.physical_ids} - self._announced)
        keys = KeySet.of(KeyRange(each.prefix, each.end) for each in parts)
        return self._gaps.check_unread(self._comparable(keys), self._passes)

    def ingested(self, physical_id: int, *, with_copied: bool = False) -> str:
        loads = (each for each in self._gaps.loads(physical_id) if each.ts > self.start_ts)
        found = next((each.evidence for each in loads), self._ingested.get(physical_id, ""))
        if found or not with_copied:
            return found
        files = self._log.ingested(self.start_ts, self.end_ts).within(
            keys_of_ids([physical_id]).span
        )
        return _COPIED if files else ""

    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        return self._schemas.databases, self._schemas.all_tables(needed)

    def pairs_at(self, ts: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        log = LogWindow(self._log, self._replay_start, ts, self._work_dir)

        def older(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
            ingested = log.ingested_batches(KeyRange(start, end))
            for batch in overlay(self._chain.batches(start, end), ingested):
                yield from ((e.key, e.value) for e in batch.versions() if e.value is not None)

        return overlaid(older, {each.key: each.value for each in log.newest(start, end)})(
            start, end
        )

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        start_ts, keys, salvage = (
            self.start_ts,
            KeySet.of([KeyRange(start, end)]),
            self._log.salvage,
        )
        announce = partial(self._announce, keys.ranges)
        self._admit(self._gaps.signs(keys, in_rows=self._audits_all, expect=announce))
        if not (keys := self._check_bounds(keys)):
            return
        self._check_base_has_writes(keys)
        uncovered = keys - self._chain.coverage.complete_keys
        cursor = self._values.cursor(end)
        window = LogWindow(self._log, self._replay_start, self.end_ts)
        ingested = IngestedCursor(window.ingested_batches, end)

        def base_value(key: bytes) -> tuple[bytes | None, str]:
            """Return the value, or why it is unknown."""
            nonlocal cursor
            if (value := ingested.get(key)) is not None:
                return value, ""
            if uncovered.ranges and key in uncovered:
                return None, _NOT_IN_BASE if self._lacks_base(key, uncovered) else ""
            try:
                return cursor.get(key), ""
            except CorruptionError:
                if salvage is None:
                    raise
                salvage.add(KeyRange(key, key + b"\0"), "the base backup is corrupt")
                cursor = self._values.cursor(end)
                return None, _DAMAGED

        log = self._only_changed(keys)
        found = log.versions(self._replay_start, self.end_ts, start, end, self._work_dir)
        for key, own in itertools.groupby(found, attrgetter("key")):
            before, known_at, size = None, 0, 0
            versions: list[Version] = []
            rest = None
            for each in own:
                if each.commit_ts > start_ts:
                    versions.append(_version(each))
                    size += len(each.value or b"")
                    if size > MOST_BYTES or len(versions) > MOST_VERSIONS:
                        rest = itertools.chain(versions, map(_version, own))  # noqa: B031 - its rest
                        break
                elif each.kind != LOCK:
                    before, known_at = each.value, each.commit_ts
            if versions:
                before, doubt = (before, "") if known_at else base_value(key)
                if salvage is not None and salvage.affects(key):
                    doubt = _DAMAGED
                doubt = doubt or self._doubt(key, None if before is None else known_at, versions)
                yield KeyHistory(key, before, rest or versions, doubt)

    def _check_base_has_writes(self, keys: KeySet) -> None:
        """Report if some writes to `keys` may be in neither the base backup nor the log."""
        chain = self._chain
        if not self._base_lacks_writes or not (keys := keys & chain.coverage.complete_keys):
            return
        if chain.coverage.through.least(keys) < self._replay_start:
            self._admit(missing_writes(chain, keys))

    def _doubt(self, key: bytes, known_at: int | None, versions: Sequence[Version]) -> str:
        """Return why a key's value at `start_ts` may be wrong because of ingested rows, or "".

        `known_at` is the commit time of that value: 0 if it comes from the base backup, or None if
        the key appears not to have existed.
        """
        if (row := row_of(key)) is None or (verdict := self._verdict(row[0], known_at)) is None:
            return ""
        if known_at is not None and (known_at or 1) > verdict.overwritten_until:
            return ""
        if known_at is None:
            first = next((each for each in versions if not each.is_lock), versions[-1])
            ts, is_put = first.commit_ts, first.value is not None
            if ts <= verdict.proven_until:
                return ""
            # A REPLACE of an ingested row can write the same index entries as an insert does.
            is_plain = not verdict.evidence and ts > verdict.overwritten_until
            if is_put and is_plain and verdict.is_indexed(ts):
                return ""
        if not verdict.evidence:
            return _UNPROVEN
        self._ingested[row[0]] = verdict.evidence
        return (
            "the row's old values are unknown, because the table has rows that the log lacks: "
            f"{verdict.evidence}"
        )

    def _verdict(self, physical_id: int, known_at: int | None) -> AuditResult | None:
        """Return the cached audit of whether a table has ingested rows, which the log lacks.

        Return None without an audit if the row's old value is known (`known_at` is not None) and no
        ingestion can have overwritten it.
        """
        if physical_id not in self._verdicts:
            self._announce_table(physical_id)
            if known_at is not None and not self._is_overwritten(physical_id):
                return None
            verdict = self._gaps.verdict(
                physical_id, self._known_keys, recent=self._recent(physical_id)
            )
            self._verdicts |= dict.fromkeys(self._gaps.audited_with(physical_id), verdict)
        return self._verdicts[physical_id]

    def _recent(self, physical_id: int) -> Recent | None:
        """Return the limit for a table's audit. Without one, download for all such audits."""
        parts = map(TablePart, self._gaps.audited_with(physical_id))
        keys = KeySet.of(KeyRange(part.prefix, part.end) for part in parts)
        if not all(map(self._searched.has, keys.ranges)):
            self._log.prefetch(self.start_ts, self.end_ts, keys)
        if any(map(self._is_cut, keys.ranges)):
            self._has_cut_audit = True
            return self.start_ts, self._only_changed(keys)
        expected, self._expected = self._expected.ranges, NO_KEYS
        changed = (e for e in expected if self._log.has_parts(self.start_ts, self.end_ts, e, 1))
        if len(tables := [each for each in changed if not self._is_cut(each)]) > 1:
            self._log.prefetch(self._replay_start, self.end_ts, _whole_tables(KeySet.of(tables)))
        return None

    def _is_cut(self, keys: KeyRange) -> bool:
        times = self._replay_start, self.start_ts
        return not self._audits_all and self._log.has_parts(*times, keys, _MOST_AUDITED_PARTS)

    def _is_overwritten(self, physical_id: int) -> bool:
        if physical_id not in self._overwritten:
            self._overwritten[physical_id] = self._gaps.is_overwritten(physical_id)
        return self._overwritten[physical_id]

    @cached_property
    def _known_keys(self) -> KeySet:
        return self._chain.coverage.complete_keys | self._new_keys

    @cached_property
    def _schemas(self) -> SchemaReader:
        return schema_reader_at(self._with_schemas, self._log, self.start_ts, self._work_dir)

    @cached_property
    def _new_keys(self) -> KeySet:
        until = self._gaps.followed_jobs[1]
        return keys_of_ids(ids_created_after(self._with_schemas, self._log, self._work_dir, until))

    def _lacks_base(self, key: bytes, uncovered: KeySet) -> bool:
        """Report a gap, and return True, if `key`, which the base omits, may have an old value."""
        if key in self._new_keys or (key.startswith(META) and self._schemas.databases):
            return False
        table_id = table_of(key)
        if table_id and any(each.overwrites for each in self._gaps.loads(table_id)):
            return False  # A restore has loaded the table, so its rows get a doubt.
        if key.endswith(_MARK_SUFFIX) and self._name(table_id) == "mysql.tidb":
            return False
        if table_id not in self._without_base:
            self._without_base.add(table_id)
            what = f"key {private_key(key)}"
            if table_id is not None:
                what = f"all rows of the table {private(self._name(table_id))}"
            reason = (
                f"{self._chain.newest[0].where} does not have {what}, so the old values of the "
                "changed rows are unknown; specify a repository with a backup of them, or select "
                "other tables with --filter"
            )
            self._admit([LogGap(uncovered, reason).notice])
        return True

    def _name(self, table_id: int | None) -> str:
        names = (e.full_name for e in self._schemas.all_tables() if table_id in e.physical_ids)
        return next(names, f"with the ID {table_id}")
