"""Reads keys out of a backup and all it builds on, as of its end, without restoring any of it.

    key in no backup's coverage        not_covered    nobody knows
    newest backup that has it: a put   found
                              a delete deleted
    in none of them                    not_found

Of each backup those keys count that `coverage` says, as for a restore. Only the blocks are read
that a key is in; where one full backup is named, or there is no other, only that is looked at.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from enum import Enum
from functools import cached_property, partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.backupmeta.names import LATEST, META_NAME
from bkctl.repository.catalog.chain_coverage import (
    ChainCoverage,
)
from bkctl.repository.catalog.file_stats import family_of_file
from bkctl.repository.catalog.listing import (
    RootBackupDir,
    backup_folders,
    read_catalog,
    root_name,
    skipped_warning,
)
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain, load_backup, load_chain
from bkctl.repository.read.backup_reader import (
    BackupSnapshot,
    RawSnapshot,
    Version,
    Versions,
    pairs_of_chain,
    version_in_chain,
    versions_of_chain,
)
from bkctl.repository.read.table_key_ranges import tables_at_end
from bkctl.repository.read.table_lookup import ChainTables
from bkctl.storage.base import NotFoundError, Storage
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.tidb.schema.meta_reader import TableInfo
    from bkctl.tidb.schema.named_keys import NamedKeys


class KeyState(str, Enum):
    """What a chain says of a key."""

    FOUND = "found"
    DELETED = "deleted"
    EXPIRED = "expired"
    NOT_FOUND = "not_found"
    NOT_COVERED = "not_covered"


class Answer(Struct, frozen=True):
    """What is known of a raw user key; `value` is None unless it was found.

    `backup` is the one that says so, empty if none does; `commit_ts` a TSO, 0 if unknown. `remark`
    may say why a key is not covered. `expiry` is the unix second in which a raw pair goes, 0 for
    never.
    """

    key: bytes
    state: KeyState
    value: bytes | None = None
    backup: str = ""
    commit_ts: int = 0
    remark: str = ""
    expiry: int = 0


class ChainReader:
    """Answers what keys were at a chain's end; `passed_over` names newer, damaged backups.

    `warnings` are about other backups that the choice of this chain skipped.
    """

    def __init__(
        self,
        chain: LoadedChain,
        cipher: Cipher | None = None,
        passed_over: tuple[str, ...] = (),
        warnings: tuple[str, ...] = (),
    ) -> None:
        layers = chain.backups
        self._chain, self._layers, self._cipher = chain, layers, cipher
        self.passed_over, self.warnings = passed_over, warnings
        self.backups = tuple(layer.backup_dir.name for layer in layers)
        self.end_ts = layers[-1].meta.end_version
        self.sha256 = hashlib.sha256(b"".join(layer.stored.sha256 for layer in layers)).hexdigest()
        """Another one where one of the backups was taken anew under its name."""
        self._contents = [self._contents_of(layer) for layer in layers]

    @property
    def all_warnings(self) -> list[str]:
        """All warnings about backups that the choice of this chain skipped."""
        return [*map(skipped_warning, self.passed_over), *self.warnings]

    @property
    def newest(self) -> tuple[BackupDir, BackupMeta]:
        """The backup as of whose end all is."""
        return self._layers[-1].backup_dir, self._layers[-1].meta

    @property
    def files(self) -> Iterator[BackupFile]:
        """The files of all backups of the chain."""
        return (file for layer in self._layers for file in layer.meta.files)

    def _contents_of(self, layer: LoadedBackup) -> Versions:
        meta, where = layer.meta, layer.backup_dir.where
        files = [each if each.cf else replace(each, cf=family_of_file(each)) for each in meta.files]
        if not meta.is_raw_kv:
            return BackupSnapshot(layer.backup_dir, files, self._cipher)
        if len(families := {each.cf for each in files}) > 1:
            shown = ", ".join(sorted(families))
            raise UsageError(f"{where} has raw pairs of several column families ({shown})")
        version, end_ts = meta.api_version, self.end_ts
        return RawSnapshot(layer.backup_dir, files, self._cipher, version, end_ts)

    def get(self, raw_key: bytes) -> Answer:
        """What is known of one key.

        Raises DamagedBackupError, StorageError, and UsageError for a missing or wrong cipher.
        """
        with self._telling_damage():
            keys = KeyRange(raw_key, raw_key + b"\0")
            if self._has_file_of(raw_key):
                layers = [(self._contents[0], KeySet((keys,)))]
            elif self.coverage.whole.has(keys):
                layers = self._usable_layers()
            else:
                return Answer(raw_key, KeyState.NOT_COVERED, remark=self._why_not(raw_key))
            found = version_in_chain(layers, raw_key)
            return Answer(raw_key, KeyState.NOT_FOUND) if found is None else self._answer(*found)

    def scan(self, start: bytes, end: bytes) -> Iterator[Answer]:
        """Yield all keys of [start, end) that are found, in key order; an empty end is infinity.

        Raises as `get` does.
        """
        with self._telling_damage():
            for number, version in versions_of_chain(self._usable_layers(), start, end):
                if version.value is not None:
                    yield self._answer(number, version)

    def pairs(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) of all that the chain shows in a range."""
        with self._telling_damage():
            yield from pairs_of_chain(self._usable_layers(), start, end)

    def tables(self) -> list[TableInfo]:
        """TiDB's tables at the end, by their schemas in the backups."""
        with self._telling_damage():
            return list(tables_at_end(self._schemas(), self._layers[-1].backup_dir))

    def table(self, table_id: int) -> TableInfo | None:
        """The table of TiDB that has keys with this id at the end; None if none is found."""
        with self._telling_damage():
            return self.found_tables.of(table_id)

    def named_keys(self, *texts: str) -> NamedKeys:
        """Reads keys that are written by the names that tables have at the end."""
        with self._telling_damage():
            return self.found_tables.named(texts)

    @cached_property
    def found_tables(self) -> ChainTables:
        """The tables of TiDB that were found so far."""
        backup_dir, meta = self.newest
        return ChainTables(backup_dir, meta.tables, self._schemas)

    def _schemas(self) -> SchemaReader:
        keys = KeySet((KeyRange(SCHEMAS, SCHEMAS_END),))
        layers: list[tuple[Versions, KeySet]] = []
        # What is covered takes requests to find out, which nothing is to wait for in vain.
        if not self.newest[1].is_raw_kv and any(keys.meets(each.keys) for each in self.files):
            is_lone = len(self._layers) == 1
            layers = [(self._contents[0], keys)] if is_lone else self._usable_layers()
        return SchemaReader(partial(pairs_of_chain, layers))

    def not_covered(self, start: bytes, end: bytes) -> KeySet:
        """The keys of [start, end) that nobody knows of; of all keys, those that a chain lacks."""
        with self._telling_damage():
            if not start and not end and not self.is_partial:
                return KeySet.of(keys for hole in self.coverage.holes for keys in hole.keys.ranges)
            return KeySet.of([KeyRange(start, end)]) - self.coverage.whole

    def _answer(self, number: int, version: Version) -> Answer:
        state = KeyState.FOUND
        if version.value is None:
            state = KeyState.EXPIRED if version.has_expired else KeyState.DELETED
        name = self.backups[number]
        return Answer(
            version.key, state, version.value, name, version.commit_ts, expiry=version.expiry
        )

    def _has_file_of(self, raw_key: bytes) -> bool:
        """Whether a single full backup has a file over the key, and so covered it for sure."""
        return (
            len(self._layers) == 1
            and not self.is_partial
            and any(
                each.start_key <= raw_key and raw_key in KeySet((each.keys,))
                for each in self._layers[0].meta.files
            )
        )

    @property
    def is_partial(self) -> bool:
        """Whether keys are missing among the others, as the store was damaged."""
        return self._layers[0].meta.is_partial

    def _usable_layers(self) -> list[tuple[Versions, KeySet]]:
        return list(zip(self._contents, self.coverage.usable, strict=True))

    @property
    def coverage(self) -> ChainCoverage:
        """The keys that the chain can restore."""
        return self._chain.coverage

    def _why_not(self, raw_key: bytes) -> str:
        report = self._layers[0].report if self.is_partial else None
        for each in () if report is None else report.lost:
            if raw_key in KeySet((each.keys,)):
                return f"the store had lost it: {each.reason}"
        holes = (hole for hole in self.coverage.holes if raw_key in hole.keys)
        hole = next(holes, None)
        if hole is None and raw_key not in self.coverage.scope:
            return "br backed up only tables, and the key belongs to none of them"
        return "" if hole is None else str(hole)

    @contextlib.contextmanager
    def _telling_damage(self) -> Iterator[None]:
        """Tell what is damaged from what is only read with a wrong key."""
        try:
            yield
        except NotFoundError as e:
            raise DamagedBackupError(f"a file of the backup is missing: {e}") from e
        except CorruptionError as e:
            if self._cipher is not None:
                for layer in self._layers:
                    check_key(
                        layer.backup_dir.where,
                        layer.backup_dir.open_file,
                        layer.meta.files,
                        self._cipher,
                    )
            raise DamagedBackupError(str(e)) from e


def open_chain(
    storage: Storage,
    name: str | None = None,
    at: int | None = None,
    *,
    store_id: int | None = None,
    cipher: Cipher | None = None,
) -> ChainReader:
    """Open the backup `name`, the newest that ends by `at` (a TSO), or the newest, to read keys.

    With `store_id`, the newest of that store; a name needs none.
    Raises UsageError where there is no such backup, or one that it needs is missing;
    DamagedBackupError, StorageError.
    """
    try:
        is_clear = at is None and store_id is None
        lone = _lone_backup(storage, name) if is_clear else None
        if lone is not None:
            return ChainReader(LoadedChain(storage, [lone]), cipher)
        catalog = read_catalog(storage)
        chain = catalog.resolve(name, at, prefer_whole=True, store_id=store_id)
        passed_over = catalog.passed_over(chain, name, at, store_id=store_id)
        warnings = catalog.choice_warnings(chain[-1], name, at, store_id=store_id)
        return ChainReader(load_chain(storage, chain), cipher, passed_over, warnings)
    except CorruptionError as e:
        raise DamagedBackupError(str(e)) from e


def _lone_backup(storage: Storage, name: str | None) -> LoadedBackup | None:
    """The backup that is meant, if that is clear without the others, and it needs none of them."""
    try:
        if name not in (None, LATEST):
            # A backup at the URL itself may have the same name.
            backup_dir = None if name == root_name(storage) else BackupDir(storage, name)
        else:
            backup_dir = _only_backup(storage)
        layer = None if backup_dir is None else load_backup(backup_dir)
    except UsageError:
        return None  # the catalogue knows what to say
    if layer is None or layer.meta.start_version:
        return None
    # One that lacks keys is taken only where it is named.
    is_named = name not in (None, LATEST) or isinstance(backup_dir, RootBackupDir)
    return layer if is_named or not layer.meta.is_partial else None


def _only_backup(storage: Storage) -> BackupDir | None:
    """The one place of a backup that there is, if there is no other."""
    names = backup_folders(storage)
    if not names:
        return RootBackupDir(storage, root_name(storage))
    if len(names) > 1 or storage.stat(META_NAME) is not None:
        return None
    return BackupDir(storage, names[0])
