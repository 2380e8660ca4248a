"""Read keys from a backup chain as of its end timestamp, without restoring it.

    the chain does not cover the key                not_covered
    the newest backup with the key has a put        found
    the newest backup with the key has a delete     deleted
    no backup has the key                           not_found

As in a restore, the chain's coverage determines which keys of each backup are used. Only the blocks
that may contain a key are read. Opening a chain checks no findings: a command that hands its
data out calls `ChainReader.admit`.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from enum import StrEnum
from functools import cached_property, partial
from typing import TYPE_CHECKING, NoReturn

from msgspec import Struct, field

from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.misplaced_files import (
    MisplacedFile,
    describe_misplaced,
    find_misplaced_files,
)
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.backupmeta.names import LATEST, META_NAME
from bkctl.repository.catalog.chain_coverage import ChainCoverage
from bkctl.repository.catalog.listing import (
    Catalog,
    RootBackupDir,
    backup_folders,
    matches_metadata,
    read_catalog,
    read_catalog_for,
    root_name,
)
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain, load_backup, load_chain
from bkctl.repository.read.backup_reader import (
    BackupSnapshot,
    Encoding,
    VersionReader,
    batches_of_chain,
    merge_chain,
    open_versions,
    pairs_of_chain,
    version_in_chain,
)
from bkctl.repository.read.gate import ReadGate
from bkctl.repository.read.lost_keys import Loss, losses_within
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch
from bkctl.repository.read.repaired_chain import RepairedChain
from bkctl.repository.read.table_key_ranges import tables_at_end, tables_named_in
from bkctl.repository.read.table_lookup import ChainTables
from bkctl.storage.base import DeniedError, NotFoundError, Storage, UnreadableFileError
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import SCHEMA_KEYS, TABLE
from bkctl.tidb.values.import_jobs import (
    ONLY_JOB_TABLE,
    Loaders,
    find_job_table,
    job_keys,
    read_loaders,
    with_loaders,
)
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Message, Notice

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.storage.url import StorageSpec
    from bkctl.tidb.schema.meta_reader import TableInfo
    from bkctl.tidb.schema.named_keys import NamedKeys

# Decoding in batches has a fixed cost for each file, which about 200 pairs make up for.
_FEW_BYTES, _BYTES_PER_PAIR = 64 << 10, 300


class KeyState(StrEnum):
    """The outcome of looking up a key in a backup chain: found, deleted, expired and so on."""

    FOUND = "found"
    DELETED = "deleted"
    EXPIRED = "expired"
    NOT_FOUND = "not_found"
    NOT_COVERED = "not_covered"


class Answer(Struct, frozen=True):
    """The result of looking up one raw user key in a backup chain.

    - `value`: the key's value, or None unless the key was found.
    - `backup`: the name of the backup that has the key's newest version, if any.
    - `commit_ts`: the commit timestamp of that version, or 0 if unknown.
    - `remark`: may explain why the key is outside the data that the chain can restore.
    - `expiry`: the Unix time at which a RawKV key expires, or 0 for never.
    """

    key: bytes
    state: KeyState
    value: bytes | None = None
    backup: str = ""
    commit_ts: int = 0
    remark: str = ""
    expiry: int = 0


class ChainReader:
    """Reads keys from a backup chain, as they would be after restoring the chain.

    `warnings` are about other backups that were skipped when this chain was chosen, from the
    `catalog` if one was read.
    """

    def __init__(
        self,
        chain: LoadedChain,
        cipher: Cipher | None = None,
        warnings: tuple[Message, ...] = (),
        catalog: Catalog | None = None,
    ) -> None:
        chain.require_key()
        layers = chain.backups
        self.chain, self._layers, self.cipher = chain, layers, cipher
        self.warnings, self.catalog = warnings, catalog
        self.backups = tuple(layer.backup_dir.name for layer in layers)
        self.end_ts = layers[-1].meta.end_version
        self.sha256 = hashlib.sha256(b"".join(layer.stored.sha256 for layer in layers)).hexdigest()
        """Changes if any backup of the chain is replaced by another one of the same name."""
        self._contents = [
            open_versions(
                each.backup_dir, each.meta.files, Encoding.of(each.meta, self.end_ts), cipher
            )
            for each in layers
        ]

    def with_chain(self, chain: RepairedChain) -> ChainReader:
        """Return a reader of the same backups that reads the repaired `chain` instead.

        Raise DamagedBackupError if files are only misplaced, because their keys are not lost.
        """
        self.require_in_place()
        return ChainReader(chain, self.cipher, self.warnings, self.catalog)

    def admit(self, gate: ReadGate, spec: StorageSpec, keys: KeySet) -> None:
        """Pass the `keys` of this chain, which is stored in `spec`, through a run's `gate`."""
        gate.admit(spec, self.chain, keys, self.catalog)
        gate.note_choice(self.warnings)
        gate.note_missing_writes(self.chain, keys)
        gate.verdict.admit(self.imports(keys), keys)

    def imports(self, keys: KeySet) -> list[Notice]:
        """Return a notice for each table with `keys` that IMPORT INTO was loading at the end."""
        return self._imports[1] if keys.meets(KeyRange(TABLE, b"u")) else []

    @property
    def loaders(self) -> Loaders:
        """The import jobs that had not ended, as far as the chain has them and they are intact."""
        return self._imports[0]

    @cached_property
    def _imports(self) -> tuple[Loaders, list[Notice]]:
        try:
            job_table = find_job_table(self._definitions(ONLY_JOB_TABLE))
        except (NotFoundError, CorruptionError, UnreadableFileError):
            return {}, []  # Whatever reads a table's definition reports that.
        except DeniedError:
            return {}, [Notice(Kind.UNKNOWN_IMPORTS)]
        try:
            loaders, is_whole = self._read_loaders(job_table)
            needed = Needed(table=lambda database, table, stored: table.id in loaders)
            tables = list(with_loaders(self._definitions(needed), loaders)) if loaders else []
        except (NotFoundError, CorruptionError, UnreadableFileError, DeniedError, UsageError):
            # This must not withhold other tables. Their own reads report a wrong key.
            return {}, [Notice(Kind.UNKNOWN_IMPORTS)]
        notices = [
            notice
            for each in tables
            if (notice := each.unfinished)
            and each.import_job
            and keys_of_ids(each.physical_ids) - self.coverage.excluded
        ]
        return loaders, notices if is_whole else [*notices, Notice(Kind.UNKNOWN_IMPORTS)]

    def _read_loaders(self, job_table: TableInfo | None) -> tuple[Loaders, bool]:
        """Return the jobs that had not ended, and False if a gap or damage may hide others."""
        keys = KeySet.of([] if job_table is None else [job_keys(job_table)])
        if self.chain.is_temporary and (not keys or keys - self.coverage.complete_keys):
            # A log is applied only to selected tables. A job that it changes is one of its gaps.
            base = ChainReader(self.chain.without_newest(), self.cipher)
            return base._read_loaders(
                job_table or find_job_table(base._definitions(ONLY_JOB_TABLE))
            )
        is_lost = keys and (keys & self.not_covered(b"", b"") or self.uncertain(keys))
        return read_loaders(job_table, self.pairs), not is_lost

    def _definitions(self, needed: Needed) -> Iterator[TableInfo]:
        if (schemas := self._schemas).databases:
            return schemas.all_tables(needed, keep_unreadable=True)
        backup_dir, meta = self.newest
        return iter(()) if meta.tables is None else tables_named_in(backup_dir, needed)

    def keys_after(self, number: int, keys: KeyRange) -> Iterator[bytes]:
        """Yield in order the keys in `keys` that the chain's newer backups put or delete.

        These are the backups after position `number`, where 0 is the oldest backup.
        """
        layers = self._usable_layers()[number + 1 :]
        for batch in merge_chain(layers, keys.start_key, keys.end_key):
            yield from batch.keys.tolist()

    def versions_after(self, number: int, keys: KeyRange) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield each key that the backups after position `number` changed, with its final value.

        Only keys in the range `keys` are read. A value of None stands for a delete.
        """
        with self._reporting_corruption():
            layers = self._usable_layers()[number + 1 :]
            for batch in merge_chain(layers, keys.start_key, keys.end_key):
                yield from ((each.key, each.value) for each in batch.versions())

    def few_versions(
        self, keys: KeyRange, first: int = 0, most: int = _FEW_BYTES
    ) -> dict[bytes, bytes | None] | None:
        """Return the final values of `keys` in the backups from position `first` on, if few.

        The chain must be transactional. A value of None stands for a delete. Return None if the
        files cost more than `most` bytes, or are damaged. The other methods report the damage.
        """
        found: dict[bytes, bytes | None] = {}
        cost = 0
        for layer, (backup, usable) in zip(
            self._layers[first:], self._usable_layers()[first:], strict=True
        ):
            if not (files := list(backup.files_in(keys.start_key, keys.end_key))):
                continue
            cost += sum(
                max(e.size or most, e.total_bytes, _BYTES_PER_PAIR * e.total_kvs) for e in files
            )
            if cost >= most:
                return None
            reader = BackupSnapshot(layer.backup_dir, files, self.cipher, checks_sizes=True)
            try:
                for part in usable.within(keys).ranges:
                    # Should a file have several versions of a key, the first one is the newest.
                    versions = reversed([*reader.versions(part.start_key, part.end_key)])
                    found.update((each.key, each.value) for each in versions)
            except (NotFoundError, CorruptionError):
                return None
        return found

    def rest_of_files(self, keys: KeyRange, first: int) -> KeyRange:
        """Extend `keys` to the nearest end of their files in the backups from `first` on."""
        start, end = keys.start_key, keys.end_key
        ends = (
            file.end_key for each in self._contents[first:] for file in each.files_in(start, end)
        )
        return KeyRange(start, end and min((each for each in ends if each > end), default=end))

    @property
    def newest(self) -> tuple[BackupDir, BackupMeta]:
        """The directory and the metadata of the last backup of the chain."""
        return self._layers[-1].backup_dir, self._layers[-1].meta

    @property
    def files(self) -> Iterator[BackupFile]:
        """The files of all backups of the chain."""
        return (file for layer in self._layers for file in layer.meta.files)

    def get(self, raw_key: bytes) -> Answer:
        """Return the value or status that one raw user key has at the end of the backup chain.

        Raise DamagedBackupError for a corrupt backup, UsageError for a missing or wrong encryption
        key, and StorageError if the storage fails.
        """
        with self._reporting_corruption():
            keys = KeyRange(raw_key, raw_key + b"\0")
            if self._is_spanned_by_file(raw_key):
                layers = [(self._contents[0], KeySet((keys,)))]
            elif self.coverage.complete_keys.has(keys):
                layers = self._usable_layers()
            else:
                return Answer(
                    raw_key, KeyState.NOT_COVERED, remark=self._explain_not_covered(raw_key)
                )
            found = version_in_chain(layers, raw_key)
            return Answer(raw_key, KeyState.NOT_FOUND) if found is None else self._answer(*found)

    def scan(self, start: bytes, end: bytes) -> Iterator[Answer]:
        """Yield the keys in `[start, end)` that exist at the end of the backup chain, in order.

        An empty `end` is unbounded. Raise DamagedBackupError for a corrupt backup, UsageError for a
        missing or wrong encryption key, or StorageError.
        """
        for batch in self.batches(start, end):
            yield from map(self._answer, batch.backups.tolist(), batch.versions())

    def pairs(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs of `[start, end)` as of the end of the chain."""
        with self._reporting_corruption():
            yield from pairs_of_chain(self._usable_layers(), start, end)

    def batches(self, start: bytes, end: bytes) -> Iterator[PairBatch]:
        """Yield the key-value pairs of `[start, end)` as of the chain's end, in non-empty batches.

        This is much faster than `scan` for many keys. The first batches are small, so that a short
        scan reads few blocks.
        """
        with self._reporting_corruption():
            yield from batches_of_chain(self._usable_layers(), start, end)

    def spread_keys(self, start: bytes, end: bytes, count: int) -> list[bytes]:
        """Return up to `count` keys that divide [start, end) in the backup with most of its data.

        The keys need not exist. There are none if no file has keys of the range.
        """
        largest = max(self._contents, key=lambda e: sum(f.size for f in e.files_in(start, end)))
        assert isinstance(largest, BackupSnapshot)
        with self._reporting_corruption():
            return largest.spread_keys(start, end, count)

    def tables(self, wanted: TableFilter | None = None) -> list[TableInfo]:
        """Return TiDB's tables as of the end of the chain, or only the `wanted` ones."""
        with self._reporting_corruption():
            return list(tables_at_end(self._schemas, self._layers[-1].backup_dir, wanted))

    def table(self, table_id: int) -> TableInfo | None:
        """Return the table or partitioned table that has this physical ID, or None."""
        with self._reporting_corruption():
            return self.found_tables.of(table_id)

    def named_keys(self, *texts: str) -> NamedKeys:
        """Return a parser for command-line keys that may refer to TiDB tables by name.

        `texts` are the keys as the user typed them. The tables that they name are looked up as of
        the end of the backup chain.
        """
        with self._reporting_corruption():
            return self.found_tables.named(texts)

    @cached_property
    def found_tables(self) -> ChainTables:
        """The lookup for finding this backup chain's TiDB tables by ID or by name."""
        backup_dir, meta = self.newest
        return ChainTables(backup_dir, meta.tables, lambda: self._schemas)

    @cached_property
    def _schemas(self) -> SchemaReader:
        layers: list[tuple[VersionReader, KeySet]] = []
        # Computing the coverage takes storage requests, so skip it if there are no meta keys.
        if not self.newest[1].is_raw_kv and any(SCHEMA_KEYS.meets(f.keys) for f in self.files):
            is_lone = len(self._layers) == 1 and not isinstance(self.chain, RepairedChain)
            layers = [(self._contents[0], SCHEMA_KEYS)] if is_lone else self._usable_layers()
        return SchemaReader(partial(pairs_of_chain, layers))

    def not_covered(self, start: bytes, end: bytes) -> KeySet:
        """Return the keys in `[start, end)` that the backup chain cannot fully restore.

        If `start` and `end` are both empty, the caller wants whatever the backup was asked to
        save. Keys outside its key range and its table filter are then not returned.
        This exception does not apply to a partial backup, taken from a corrupt store.
        """
        with self._reporting_corruption():
            if not start and not end and not self.is_partial:
                holes = KeySet.of(keys for hole in self.coverage.holes for keys in hole.keys.ranges)
                return holes | (self.coverage.uncovered - self.coverage.excluded)
            return KeySet.of([KeyRange(start, end)]) - self.coverage.complete_keys

    def _answer(self, number: int, version: BackedUpVersion) -> Answer:
        state = KeyState.FOUND
        if version.value is None:
            state = KeyState.EXPIRED if version.has_expired else KeyState.DELETED
        name = self.backups[number]
        return Answer(
            version.key, state, version.value, name, version.commit_ts, expiry=version.expiry
        )

    def _is_spanned_by_file(self, raw_key: bytes) -> bool:
        """Return whether `raw_key` lies between the start and end keys of a backed-up SST file.

        Always return False for a chain of several backups, and for a partial backup, taken from a
        corrupt store.
        """
        return (
            len(self._layers) == 1
            and not self.is_partial
            and next(self._contents[0].files_in(raw_key, raw_key + b"\0"), None) is not None
        )

    @property
    def is_partial(self) -> bool:
        """Whether keys are missing because the store was corrupt."""
        return self._layers[0].meta.is_partial

    def uncertain(self, keys: KeySet) -> list[Loss]:
        """Return the parts of `keys` that may have wrong or missing rows.

        These ranges were backed up from a corrupt store, or replayed from a damaged log backup.
        """
        reports = (layer.report for layer in self._layers)
        return losses_within((each for own in reports if own for each in own.uncertain), keys)

    def damaged(self, keys: KeySet) -> list[Loss]:
        """Return the ranges of `keys` that the backup records as lost or possibly wrong."""
        report = self._layers[0].report if self.is_partial else None
        return [] if report is None else losses_within((*report.lost, *report.uncertain), keys)

    def _usable_layers(self) -> list[tuple[VersionReader, KeySet]]:
        return list(zip(self._contents, self.coverage.usable, strict=True))

    @property
    def coverage(self) -> ChainCoverage:
        """Which keys the backup chain can restore, and from which backup each is read."""
        return self.chain.coverage

    def _explain_not_covered(self, raw_key: bytes) -> str:
        report = self._layers[0].report if self.is_partial else None
        for each in () if report is None else report.lost:
            if raw_key in KeySet((each.keys,)):
                return f"the key was lost in the corrupt store: {each.reason}"
        holes = (hole for hole in self.coverage.holes if raw_key in hole.keys)
        hole = next(holes, None)
        if hole is None and raw_key not in self.coverage.scope:
            return "br backed up only tables, and the key belongs to none of them"
        if hole is None and raw_key in self.coverage.excluded:
            return "the backup has only the tables that its --filter selected"
        return "" if hole is None else str(hole)

    def require_in_place(self, keys: KeySet = ALL_KEYS) -> None:
        """Raise DamagedBackupError if files that have `keys` are in the wrong directories."""
        if any(keys.meets(each.file.keys) for each in self._misplaced):
            raise DamagedBackupError(describe_misplaced(self.newest[0].storage, self._misplaced))

    @cached_property
    def _misplaced(self) -> list[MisplacedFile]:
        return [
            each for own in self._layers for each in find_misplaced_files(own.backup_dir, own.meta)
        ]

    @contextlib.contextmanager
    def _reporting_corruption(self) -> Iterator[None]:
        try:
            yield
        except (NotFoundError, CorruptionError) as e:
            self.raise_damaged(e)

    def raise_damaged(self, error: NotFoundError | CorruptionError) -> NoReturn:
        """Raise DamagedBackupError for an error from reading the chain's files.

        If the cause is a wrong encryption key, raise UsageError instead.
        """
        if isinstance(error, NotFoundError):
            self.require_in_place()
            raise DamagedBackupError(f"a file of the backup is missing: {error}") from error
        if self.cipher is not None:
            self.chain.check_key(self.cipher)
        raise DamagedBackupError(str(error)) from error


class BackupChoice(Struct, frozen=True):
    """Selects a backup in a repository, as `open_chain` does, and has the run's `gate`."""

    storage: StorageSpec
    name: str | None = None
    at: int | None = None
    store_id: int | None = None
    cipher: Cipher | None = None
    gate: ReadGate = field(default_factory=ReadGate)

    def open(self, storage: Storage) -> ChainReader:
        """Open the backup's chain in `storage`, which the caller has opened from `self.storage`."""
        return open_chain(storage, self.name, self.at, store_id=self.store_id, cipher=self.cipher)


def open_chain(
    storage: Storage,
    name: str | None = None,
    at: int | None = None,
    *,
    store_id: int | None = None,
    cipher: Cipher | None = None,
    tables: TableFilter | None = None,
) -> ChainReader:
    """Open a backup chain for reading keys.

    The chain ends with the newest backup at or before the TSO `at`, if that is passed. Otherwise it
    ends with the backup `name`, or by default with the newest backup. `store_id` limits the choice
    of the newest backup to one store. A backup with a table filter qualifies if it has all of
    `tables`. Raise UsageError if the backup or its base is missing, DamagedBackupError if it is
    corrupt, or StorageError.
    """
    try:
        is_clear = at is None and store_id is None
        lone = _load_standalone(storage, name) if is_clear else None
        if lone is not None:
            loaded = LoadedChain(storage, [lone])
            return ChainReader(loaded, cipher, loaded.check_plaintext(cipher))
        # A choice by time depends on all backups, but a choice by name only on its chain.
        is_named = at is None and name not in (None, "", LATEST)
        choose = partial(Catalog.resolve, name=name, at=at, store_id=store_id, tables=tables)
        catalog = read_catalog(storage, trusts_cache=True) if is_named else None
        if catalog is None or not matches_metadata(storage, choose(catalog)):
            catalog = read_catalog_for(storage, choose)
        chain = choose(catalog)
        warnings = catalog.choice_warnings(chain[-1], name, at, store_id=store_id, tables=tables)
        loaded = load_chain(storage, chain)
        warnings += loaded.check_plaintext(cipher)
        return ChainReader(loaded, cipher, warnings, catalog)
    except CorruptionError as e:
        raise DamagedBackupError(str(e)) from e


def _load_standalone(storage: Storage, name: str | None) -> LoadedBackup | None:
    """Load the requested backup without listing the repository, if it is a full backup.

    Return None if the repository's catalog is needed to find the backup or its bases, or to warn.
    """
    try:
        if name not in (None, LATEST):
            # A backup at the URL itself may have the same name.
            backup_dir = None if name == root_name(storage) else BackupDir(storage, name)
        else:
            backup_dir = _only_backup(storage)
        layer = None if backup_dir is None else load_backup(backup_dir)
    except UsageError:
        return None  # The catalog produces the better error message.
    if layer is None or layer.meta.start_version:
        return None
    if (report := layer.report) and (report.is_salvaged or report.later_commits):
        return None
    if layer.stored.trust is Trust.AUTHENTICATED and report and report.name != layer.name:
        return None  # It may have swapped names with another backup.
    # A partial backup is used only if it is named.
    is_named = name not in (None, LATEST) or isinstance(backup_dir, RootBackupDir)
    return layer if is_named or not layer.meta.is_partial else None


def _only_backup(storage: Storage) -> BackupDir | None:
    """Return the directory of the only backup in the storage, or None if there are several."""
    names = backup_folders(storage)
    if not names:
        return RootBackupDir(storage, root_name(storage))
    if len(names) > 1 or storage.stat(META_NAME) is not None:
        return None
    return BackupDir(storage, names[0])
