"""Turn a log's changes up to a point in time into a temporary incremental backup.

    repository:   full  <-  incremental  <-  log-TS     the last one is in a temporary directory

It has the newest version of each key that the command needs. Commands read it with its base
backups, like any other chain, through `StorageSpec.overlay`. Its report lists the keys that it
covers, so keys that were not requested, or that the log does not have, are never read from the base
backup as if they were current.

Each gap goes to the verdict of the run. If that admits it, the backup has the rows that the base
and the log have, and its report lists them as uncertain. An incomplete index is left out, and so
is every gap if the command overwrites live data.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from enum import Enum
from functools import cached_property
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import describe_ts
from bkctl.errors import Advice, CorruptionError, DamagedBackupError, NoSuchTableError, UsageError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.base import missing_writes, readable_schemas
from bkctl.pitr.log.keys import NO_LOG_KEYS
from bkctl.pitr.log.schemas import has_meta_keys
from bkctl.pitr.replay.comparing.cross_check import CrossCheck
from bkctl.pitr.replay.cut_tables import check_cut_tables
from bkctl.pitr.replay.evidence.point_restores import missing_tables, restores_during_base
from bkctl.pitr.replay.evidence.witnesses import Witness
from bkctl.pitr.replay.gaps import GapFinder
from bkctl.pitr.replay.ingested_files import CHANGES, has_placeholders, remake, write_merged
from bkctl.pitr.replay.log_gap import LogGap, describe_table
from bkctl.pitr.replay.logged_tables import LogBaseChain
from bkctl.pitr.replay.range_passes import RangePasses, Replayed, ShowProgress
from bkctl.pitr.replay.schemas import schema_messages, schemas_after
from bkctl.pitr.replay.sst_files import BackupFiles
from bkctl.pitr.replay.temporary_backup import publish_temporary, write_schemas
from bkctl.pitr.replay.versions import LogWindow
from bkctl.process.folders import PrivateFolder, temp_file_errors
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.covered_keys import CoveredKeys, UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.backupmeta.names import LATEST
from bkctl.repository.backupmeta.table_meta import TableNotes
from bkctl.repository.read.chain_excerpt import Excerpts
from bkctl.repository.read.chain_reader import BackupChoice, ChainReader, open_chain
from bkctl.repository.read.own_directory import enclosing_repository
from bkctl.repository.read.table_key_ranges import keys_of_tables
from bkctl.repository.read.value_cursor import ChainValues
from bkctl.storage.base import Storage
from bkctl.storage.scratch import scratch_cipher
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.named_keys import NamedKeys
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META_KEYS, SCHEMA_KEYS, TABLE, table_of, table_prefix
from bkctl.user_data import private
from bkctl.verdict.decision import Use
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Message, Notice

# A log backup task observes only TiDB's keys.
LOGGED_KEYS = META_KEYS | KeySet((KeyRange(TABLE, b"u"),))
NAME_PREFIX = "log-"
_UNAUDITED = "the base backup is corrupt, so the table was not checked for rows that the log lacks"
_LACKING = "the base backup and the log may lack changes to these keys"


class Indexes(Enum):
    """Whether a command reads, ignores or rebuilds the indexes of the tables that are replayed."""

    READ = "read"
    IGNORE = "ignore"
    REBUILD = "rebuild"
    """It rebuilds those that the log does not have, which are presented as empty."""


class ReplayRequest(Struct, frozen=True):
    """Selects a base backup, a point in time and the keys to replay.

    - `backup.name`: the base backup; by default, the newest one that ends at or before `at`.
    - `backup.at`: the TSO to replay to; by default, the log's checkpoint.
    - `select`: returns the keys that the command reads, given the tables at that time.
    - `check`: called regularly, and raises to stop the work.
    - `jobs`: the most worker processes.
    - `preview`: gets the result without the log's changes to rows, and may raise. That backup has
      the final schemas and key ranges, so it serves to check a destination, but not to read.
    - `hidden`: changes of the schemas that the result leaves out, by key and commit timestamp.
    """

    backup: BackupChoice
    select: Callable[[Sequence[TableInfo]], KeySet]
    indexes: Indexes = Indexes.READ
    work_dir: Path | None = None
    check: Callable[[], None] = lambda: None
    jobs: int = 1
    show: ShowProgress = lambda *progress: None
    preview: Callable[[ReplayedBackup], None] | None = None
    hidden: frozenset[tuple[bytes, int]] = frozenset()


class ReplayedBackup(Struct, frozen=True):
    """The result of a log replay: the backup `name` in `storage`, as of the requested time.

    - `gaps`: the admitted gaps in the requested keys, apart from those of the base backup.
    - `empty_indexes`: the table and index IDs of the indexes that must be rebuilt.
    - `warnings`: messages for the user, such as about other skipped backups.
    - `cross_check`: how far later backups have checked it.
    """

    storage: StorageSpec
    name: str
    gaps: tuple[LogGap, ...] = ()
    empty_indexes: frozenset[tuple[int, int]] = frozenset()
    warnings: tuple[Message, ...] = ()
    seconds: float = 0.0
    cross_check: CrossCheck = CrossCheck()


def select_keys(
    wanted: TableFilter | None,
    window: Callable[[NamedKeys], tuple[bytes, bytes]] = lambda names: (b"", b""),
) -> Callable[[Sequence[TableInfo]], KeySet]:
    """Return a function that maps table definitions to the keys to replay.

    These are the keys of the `wanted` tables within the key range that `window` returns. `window`
    gets a resolver for bounds that are written with table names.
    """

    def select(tables: Sequence[TableInfo]) -> KeySet:
        keys = KeySet.of([KeyRange(*window(NamedKeys(tables)))])
        return keys if wanted is None else keys & keys_of_tables(tables, wanted)

    return select


@contextmanager
def replaying(
    request: ReplayRequest, log: LogBackup, cluster: Witness | None = None
) -> Iterator[ReplayedBackup]:
    """Replay `log` into a temporary incremental backup that exists during the `with` block.

    `cluster` is the log's running cluster, which helps to find gaps.

    Raise UsageError if the time or the base backup does not fit the log, DamagedBackupError if a
    backup or the log is corrupt, and the refusals of the verdict in `request.backup.gate`.
    """
    with PrivateFolder("bkctl-log-", request.work_dir) as temporary:
        with (
            log.spooling(request.work_dir) as spooled,
            _open_replayer(request, spooled, cluster) as replayer,
        ):
            replay = replayer.write(temporary)
        yield replay


def find_recorded_gaps(backup: BackupChoice, log: LogBackup) -> list[LogGap]:
    """Return the gaps that a restore of the log's end would have, if they left a record.

    Unlike a replay, this reads only TiDB's metadata and no table's rows, so it misses an import
    that only the rows reveal. It raises the errors of `replaying`.
    """
    with _open_replayer(ReplayRequest(backup, select_keys(None)), log, None) as replayer:
        return replayer.recorded_gaps()


@contextmanager
def _open_replayer(
    request: ReplayRequest, log: LogBackup, cluster: Witness | None
) -> Iterator[_Replayer]:
    choice = request.backup
    if (found := enclosing_repository(choice.storage)) and choice.name in (None, LATEST, found[1]):
        choice = replace(choice, storage=found[0], name=found[1])
        request = replace(request, backup=choice)
    at = log.range.end_ts if choice.at is None else choice.at
    log.check_covers(at, at)
    with open_storage(choice.storage) as storage:
        base = open_chain(
            storage,
            choice.name,
            at if choice.name in (None, LATEST) else None,
            store_id=choice.store_id,
            cipher=choice.cipher,
        )
        view = log.checked_by(storage).needed_through(at)
        window = LogWindow(view, check_base(base, log, at), at, request.work_dir)
        if f"{NAME_PREFIX}{at}" in storage.list_folders():
            raise UsageError(
                f"{storage.url}: cannot apply the log, because the repository has a directory "
                f"{NAME_PREFIX}{at}, and that name is needed for the log's changes; rename it"
            )
        try:
            with (
                closing(ChainValues(storage, base)) as values,
                readable_schemas(base, log, request.work_dir) as with_schemas,
            ):
                yield _Replayer(request, storage, base, with_schemas, values, window, cluster)
        except DamagedBackupError:
            raise
        except CorruptionError as e:
            raise DamagedBackupError(str(e)) from e


def check_base(base: ChainReader, log: LogBackup, at: int) -> int:
    """Return the TSO after which the log's changes must be applied to the backup chain `base`."""
    backup_dir, meta = base.newest
    log.check_cluster(meta.cluster_id, backup_dir.name)
    problem = ""
    # A backup may lack writes between its recovery point and its end. The log has them.
    since = min([base.end_ts, *(ts for ts, _ in base.coverage.through.parts)])
    if meta.is_raw_kv or meta.api_version == API_V2:
        problem = "it contains RawKV or API V2 data, and --log supports only TiDB in API V1"
    elif base.is_partial:
        problem = "it is partial; specify another backup by name"
    elif not base.chain.links[-1].is_of_tables and SCHEMA_KEYS - base.coverage.complete_keys:
        problem = "it does not cover TiDB's schemas; specify another backup by name"
    elif base.end_ts > at:
        problem = f"it ends at {describe_ts(base.end_ts)}, which is after {describe_ts(at)}"
    elif since < log.range.start_ts:
        problem = (
            f"it has all writes up to {describe_ts(since)}, but the log covers only "
            f"{log.range.describe()}; a backup from within that range is needed"
        )
    if problem:
        raise UsageError(f"{backup_dir.where}: cannot apply the log: {problem}")
    return since


class _Replayer:
    """Writes a log's changes as a temporary incremental backup, and decides which keys it has."""

    def __init__(
        self,
        request: ReplayRequest,
        storage: Storage,
        base: ChainReader,
        with_schemas: ChainReader,
        values: ChainValues,
        log: LogWindow,
        cluster: Witness | None,
    ) -> None:
        self._request, self._base, self._log = request, base, log
        self._with_schemas = with_schemas
        has_key = request.backup.storage.has_key or log.log.keys != NO_LOG_KEYS
        self._cipher = scratch_cipher(has_key)
        self._is_of_br = base.chain.links[-1].is_of_tables
        has_lost_keys = with_schemas is not base and not has_meta_keys(with_schemas)
        listed = with_schemas.tables() if self._is_of_br or has_lost_keys else []
        self._uses_backupmeta = self._is_of_br or bool(listed)
        br_tables = listed if self._is_of_br else []
        log.log.prefetch(log.start_ts, log.end_ts, SCHEMA_KEYS)
        self._shown = replace(log, hidden=request.hidden)
        self._schemas = schemas_after(with_schemas, listed, self._shown)
        tables = list(self._schemas.all_tables(keep_unreadable=not self._is_of_br))
        chain = LogBaseChain(storage, base, values, lambda _: tables, br_tables, with_schemas)
        self._finder = GapFinder(log, chain, cluster)
        self._in_base = base.coverage.complete_keys
        self._created = self._finder.new_keys(self._in_base)
        self._new = self._created - self._in_base
        # Only some system tables are in br's backups, and a user does not expect the others.
        self._tables = [
            table
            for table in tables
            if not (self._is_of_br and table.database.is_system and self._unknown(table))
        ]
        self._warnings, self._verdict = list(base.warnings), request.backup.gate.verdict

    def _unknown(self, table: TableInfo) -> KeySet:
        return keys_of_ids(table.physical_ids) - self._in_base - self._new

    def _older_than_base(self, table: TableInfo) -> KeySet:
        """Return the keys of `table` that predate the base backup, but are not in it.

        They belonged to a table that the backup excluded, as before EXCHANGE PARTITION.
        """
        if self._is_of_br:
            return self._unknown(table) - self._base.coverage.scope
        absent = [id for id in table.physical_ids if not keys_of_ids([id]) & self._in_base]
        is_in_base = len(absent) < len(table.physical_ids)
        return keys_of_ids(absent if is_in_base else ()) - self._new

    def recorded_gaps(self) -> list[LogGap]:
        """Return the gaps in all keys that can be found without reading rows."""
        selected = self._scope()
        return [gap for gap in self._gaps(selected, audits=False) if gap.keys & selected]

    def write(self, parent: Path) -> ReplayedBackup:
        """Create the backup in a new directory below `parent`."""
        request, name, scope = self._request, f"{NAME_PREFIX}{self._log.end_ts}", self._scope()
        wanted = self._select()
        selected = wanted & scope
        choice, base = request.backup, self._base
        read = (
            selected - _index_keys(self._tables) if request.indexes is Indexes.IGNORE else selected
        )
        choice.gate.admit(choice.storage, base.chain, read | SCHEMA_KEYS, base.catalog)
        self._warnings += check_cut_tables(self._log, selected)
        choice.gate.note_choice(base.warnings)
        if outdated := (read & self._in_base) - base.coverage.through.keys:
            self._verdict.admit(missing_writes(base, outdated))
        self._verdict.admit(self._doubts(selected))
        if request.indexes is Indexes.IGNORE:
            selected -= _index_keys(self._tables)
        # The schemas, and the collation setting in mysql.tidb, are needed to read any table.
        settings = keys_of_ids(each.id for each in self._tables if each.full_name == "mysql.tidb")
        schemas = (META_KEYS | settings) & scope
        compared, tables = selected, self._tables
        if request.indexes is Indexes.IGNORE:
            # An export takes only schemas from the meta keys, and system tables only by name.
            compared -= META_KEYS
            tables = [e for e in tables if not (e.database.is_system and wanted == ALL_KEYS)]
        ids = (each for table in tables for each in table.physical_ids)
        self._finder.expect(compared & (self._in_base | self._new), ids, self._passes)
        needed, certain = selected | schemas, self._certain_gaps(selected)
        logged = LOGGED_KEYS - self._finder.unallocated_keys()
        keys = needed & (self._in_base | self._new) & logged
        self._admit(certain)
        if request.preview is not None:
            self._log.log.prefetch(self._log.start_ts, self._log.end_ts, keys & schemas)
            with PrivateFolder("bkctl-preview-", request.work_dir) as other:
                with temp_file_errors(other):
                    (other / name).mkdir()
                preview = self._finish(other / name, [], keys & schemas, selected, needed, certain)
                request.preview(preview)
        self._verdict.admit(self._finder.signs(selected & keys, in_rows=False))
        replayed = self._replay(parent / name, keys - self._restored)
        gaps = [gap for gap in self._gaps(selected) if gap.keys & selected]
        # After damage in the later log, the finder no longer has the evidence from there.
        found = _keys_of(gaps)
        gaps += (gap for gap in certain if gap.keys - found)
        found = _keys_of(gap for gap in gaps if gap.kind is Kind.LOG_GAP)
        for gap in self._finder.differing_metadata(request.select):
            # A table that only a later backup has is outside of the scope.
            if gap.keys - found and (gap.keys & compared or gap.keys - scope):
                gaps.append(gap)
        self._admit(gaps)
        rest = (selected & keys) - _keys_of(gaps)
        self._verdict.admit(self._finder.signs(rest, in_rows=True))
        self._verdict.admit(self._finder.unproven(rest))
        keys |= _keys_of(gaps) & needed & logged
        return self._finish(parent / name, replayed, keys, selected, needed, gaps)

    def _select(self) -> KeySet:
        try:
            return self._request.select(self._tables)
        except NoSuchTableError:
            if self._with_schemas is self._base:
                raise
            by_id = {"tables": None, "partition": None}
            raise DamagedBackupError(
                "--filter: no table fits this filter, but the base backup's schemas are corrupt"
            ).advising(Advice("To export the rows by table ID", by_id, "export")) from None

    def _admit(self, gaps: Iterable[LogGap]) -> None:
        self._verdict.admit(gap.notice for gap in gaps if not self._is_rebuilt(gap))

    def _doubts(self, selected: KeySet) -> Iterator[Notice]:
        """Yield a notice for selected tables whose definitions are unreadable or missing."""
        unreadable = [each for each in self._tables if each.problem]
        # Their IDs are unknown, so they can have any keys that no other table has.
        others = (id for each in self._tables for id in each.physical_ids)
        if unreadable and (keys := (selected & LOGGED_KEYS) - META_KEYS - keys_of_ids(others)):
            for each in unreadable:
                reason = (
                    f"table {private(each.full_name)} was not checked for rows that the log lacks: "
                    f"{private(each.problem)}"
                )
                yield Notice(Kind.LOG_INCOMPLETE, {"reason": reason}, keys)
        for restore in restores_during_base(self._log):
            since = max(restore.times.first - 1, self._log.log.range.start_ts)
            br_tables = self._base.tables() if self._is_of_br else []
            schemas = schemas_after(self._base, br_tables, replace(self._log, start_ts=since))
            ids = restore.table_ids - {each.id for each in self._tables}
            missing = [e for e in schemas.all_tables(keep_unreadable=True) if e.id in ids]
            keys = keys_of_ids(id for each in missing for id in each.physical_ids)
            if keys & self._request.select([*self._tables, *missing]):
                yield missing_tables(restore, keys)

    def _finish(
        self,
        folder: Path,
        replayed: Replayed,
        keys: KeySet,
        selected: KeySet,
        needed: KeySet,
        gaps: Sequence[LogGap],
    ) -> ReplayedBackup:
        """Publish the changes to `keys` as a backup of the `needed` keys, with its `gaps`."""
        base = self._base
        rebuilt = [gap for gap in gaps if self._is_rebuilt(gap)]
        gaps = [gap for gap in gaps if not self._is_rebuilt(gap)]
        incomplete_indexes = (gap for gap in gaps if gap.index and gap.kind is Kind.LOG_GAP)
        # An overwrite would delete the live rows that a gap lacks.
        omitted = _keys_of(gaps if self._verdict.use is Use.OVERWRITE else incomplete_indexes)
        # The base backup lacks these tables, so they have only the log's rows.
        baseless = (_keys_of(gaps) & LOGGED_KEYS) - self._in_base - self._new
        wanted = needed - omitted
        empty = _keys_of(rebuilt) & wanted
        in_full = (wanted & (self._new | baseless)) | empty
        changed = (wanted & self._in_base) - empty
        written = ((changed | in_full) - empty) & keys
        files = self._complete(folder, replayed, written - self._restored)
        if restored := written & self._restored:
            files += self._with_ingested(folder, restored)
            files.sort(key=lambda file: file.start_key)
        uncertain = changed - base.coverage.through.keys
        parts = (
            (in_full, 0, self._log.end_ts),
            (changed - uncertain, self._log.start_ts, self._log.end_ts),
            (uncertain, self._log.start_ts, 0),
        )
        covered = [CoveredKeys(keys, since, to) for own, since, to in parts for keys in own.ranges]
        absent = _keys_of(gaps) - in_full - changed
        uncovered = [UncoveredKeys(keys, 0, _LACKING) for keys in absent.ranges]
        if self._is_of_br:
            others = self._scope() - in_full - changed - _keys_of(gaps)
            uncovered += (
                UncoveredKeys(keys, 0, "not in the base backup")
                for keys in (others & selected).ranges
            )
            uncovered += (
                UncoveredKeys(keys, 0, "not selected") for keys in (others - selected).ranges
            )
        with temp_file_errors(folder.parent):
            self._publish(folder, files, covered, uncovered, selected, _keys_of(gaps) - absent)
        spec = replace(
            self._request.backup.storage, overlay=str(folder), overlay_cipher=self._cipher
        )
        if has_placeholders(files):
            spec = replace(spec, overlay_maker=remake, overlay_source=self._log.log.spec)
        return ReplayedBackup(
            spec,
            folder.name,
            tuple(gaps),
            frozenset(gap.index for gap in rebuilt if gap.index),
            (*self._warnings, *self._finder.warnings),
            cross_check=self._finder.cross_check,
        )

    def _is_rebuilt(self, gap: LogGap) -> bool:
        return gap.index is not None and self._request.indexes is Indexes.REBUILD

    def _certain_gaps(self, selected: KeySet) -> list[LogGap]:
        """Return the gaps in `selected` that the result will have, whatever the rows show."""
        may_skip = self._log.log.salvage is not None
        return [
            gap
            for gap in self._gaps(selected, audits=False)
            if gap.keys & selected and not (may_skip and gap.is_inferred)
        ]

    def _replay(self, folder: Path, keys: KeySet) -> Replayed:
        """Replay `keys` in workers, as if the audits of the same pass will find no gap."""
        with temp_file_errors(folder.parent):
            folder.mkdir()
        return self._finder.count_ahead(self._passes, keys, self._created, folder)

    @cached_property
    def _passes(self) -> RangePasses:
        request, counts = self._request, self._finder.counts
        base = request.backup.storage, Excerpts(self._base.chain, self._base.cipher)
        return RangePasses(*base, counts, request.jobs, request.check, request.show, self._cipher)

    def _complete(self, folder: Path, replayed: Replayed, keys: KeySet) -> list[BackupFile]:
        """Return the files of exactly `keys`; write those of ranges with a gap or damage now."""
        plain = keys - KeySet.of(KeyRange(key, key + b"\0") for key, _ in self._shown.hidden)
        kept = [(own, files) for own, files in replayed if all(map(plain.has, own.ranges))]
        done = [file for _, files in kept for file in files]
        with temp_file_errors(folder.parent):
            for name in set(os.listdir(folder)) - {file.name for file in done}:
                (folder / name).unlink()
        rest = BackupFiles(folder, self._log.end_ts, self._request.check, cipher=self._cipher)
        for each in (keys - KeySet.of(one for own, _ in kept for one in own.ranges)).ranges:
            rest.write(self._shown.newest(each.start_key, each.end_key))
        return sorted([*done, *rest.files], key=lambda file: file.start_key)

    @cached_property
    def _restored(self) -> KeySet:
        """The keys of the tables and partitions for which restores have left files in the log."""
        return keys_of_ids({table_of(e.keys.start_key) or 0 for e in self._log.ingested.files})

    def _with_ingested(self, folder: Path, keys: KeySet) -> list[BackupFile]:
        """Return the files of the restored `keys`: the ingested pairs, and the changes to them."""
        with temp_file_errors(folder.parent):
            (own := folder.parent / CHANGES).mkdir()
        changes = self._complete(own, self._passes.run(self._log, keys, NO_KEYS, own), keys)
        with temp_file_errors(folder.parent):
            return write_merged(self._passes, self._log, keys, changes, folder)

    def _scope(self) -> KeySet:
        if not self._is_of_br:
            return ALL_KEYS
        return keys_of_ids(each for table in self._tables for each in table.physical_ids)

    def _gaps(self, selected: KeySet, *, audits: bool = True) -> Iterator[LogGap]:
        known = self._in_base | self._new
        for table in self._tables:
            if not table.problem:
                yield from self._finder.rows(table, known, selected, audits=audits)
        if self._request.indexes is not Indexes.IGNORE:
            yield from self._finder.indexes()
        for table in self._tables:
            if unknown := self._older_than_base(table):
                yield LogGap(
                    unknown,
                    f"{describe_table(table)} has rows from before the base backup "
                    f"{self._base.backups[-1]} that are not in that backup",
                )
        unlogged = (selected & self._in_base) - LOGGED_KEYS
        for keys in unlogged.ranges:
            if next(self._with_schemas.pairs(keys.start_key, keys.end_key), None):
                own = KeySet((keys,))
                yield LogGap(
                    own, f"keys {own} do not belong to TiDB, so the log does not have them"
                )

    def _publish(
        self,
        folder: Path,
        files: Sequence[BackupFile],
        covered: Iterable[CoveredKeys],
        uncovered: Iterable[UncoveredKeys],
        selected: KeySet,
        lacking: KeySet,
    ) -> None:
        """Write the metadata that links the backup to its base. The keys `lacking` are in gaps."""
        base, end_ts, salvage = self._base, self._log.end_ts, self._log.log.salvage
        uncertain = [] if salvage is None else list(salvage.uncertain(selected))
        unaudited = self._finder.unaudited & selected
        uncertain += (UncoveredKeys(keys, 0, _UNAUDITED) for keys in unaudited.ranges)
        uncertain += (UncoveredKeys(keys, 0, _LACKING) for keys in (lacking & selected).ranges)
        report = Report(
            folder.name,
            "ok",
            "txn",
            base.end_ts,
            end_ts,
            covered=tuple(covered),
            uncovered=tuple(uncovered),
            complete_through=end_ts,
            uncertain=tuple(uncertain),
        )
        tables = self._table_notes(folder, base.newest[1], selected)
        publish_temporary(folder, base, files, report, tables, self._cipher)

    def _table_notes(self, folder: Path, base: BackupMeta, selected: KeySet) -> TableNotes | None:
        """Return the TiDB table metadata for the temporary backup's backupmeta, if it needs any.

        Schemas are included only if the base's come from its backupmeta too.
        """
        collations = base.tables.new_collations if base.tables else ""
        if not self._uses_backupmeta:
            return TableNotes(new_collations=collations) if collations else None
        schemas = schema_messages(self._schemas, self._tables, selected)
        return write_schemas(folder, schemas, self._schemas.policies(), collations, self._cipher)


def _keys_of(gaps: Iterable[LogGap]) -> KeySet:
    return KeySet.of(keys for gap in gaps for keys in gap.keys.ranges)


def _index_keys(tables: Iterable[TableInfo]) -> KeySet:
    prefixes = (table_prefix(each) for table in tables for each in table.physical_ids)
    return KeySet.of(KeyRange(prefix + b"_i", prefix + b"_j") for prefix in prefixes)
