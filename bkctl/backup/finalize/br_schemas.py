"""Adds to a finished backup what br needs of TiDB's schemas, read out of the backup itself.

The `m` keys are in the files like all others, as of the backup's end. So this works for whatever
makes a full backup: one store, several, or a chain that is merged.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import xor
from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError, StorageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.key_set import CoveredKeys, KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, file_message
from bkctl.repository.backupmeta.table_meta import (
    FILES,
    MAX_INLINE_BYTES,
    MAX_SECRET_BYTES,
    SCHEMAS,
    IndexObject,
    MetaWriter,
    TableNotes,
)
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.row.collations import read_new_collations
from bkctl.tidb.schema.counters import for_br_restore
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo, to_json
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META, META_END, part_of, table_of, table_prefix

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_SHOWN = 5


def is_for_tables(kind: str, api_version: int, covered: Iterable[CoveredKeys]) -> bool:
    """Whether files have to be written `by_table`, as all schemas may be in the backup."""
    return kind == "full" and api_version == API_V1 and covers_schemas(covered)


def covers_schemas(covered: Iterable[CoveredKeys]) -> bool:
    """Whether all schemas that there are lie in what is covered in full."""
    return in_full(covered).has(KeyRange(META, META_END))


def in_full(covered: Iterable[CoveredKeys]) -> KeySet:
    """The keys that are covered in full."""
    return KeySet.of(each.keys for each in covered if not each.start_ts)


def with_schemas(
    backup_dir: BackupDir,
    meta: BackupMeta,
    covered: Iterable[CoveredKeys],
    cipher: Cipher | None = None,
    *,
    required: bool = False,
    wanted: TableFilter | None = None,
) -> tuple[BackupMeta, tuple[str, ...]]:
    """The description of a full backup with what tables it has, and notes on those it has not.

    Its files must have been written `by_table`. Tables that are not `covered` as a whole are left
    out, as br would restore them in part, and all of them if some schemas are not. Raises
    StorageError where they cannot be read back, and CorruptionError where schemas are `required`
    and none can be read. `wanted` is what the backup is limited to.
    """
    covered = tuple(covered)
    table_notes: list[str] = []
    try:
        if not covers_schemas(covered):
            raise CorruptionError("some are not here")
        described, missing = describe_tables(
            backup_dir, meta, in_full(covered), cipher, wanted, notify=table_notes.append
        )
    except CorruptionError as e:
        if required:
            raise
        return meta, (f"TiDB's schemas cannot be read: {e}; br takes this as transactional data",)
    if required and described.tables is None:
        raise CorruptionError("no schemas of TiDB are in the backup; leave --schemas out")
    return described, (*_notes(described, missing, wanted), *table_notes)


def _notes(meta: BackupMeta, missing: Sequence[str], wanted: TableFilter | None) -> tuple[str, ...]:
    notes = []
    if wanted is not None:
        notes.append(f"limited to tables that fit {' '.join(wanted.texts)}")
    elif missing:
        shown = ", ".join(missing[:_SHOWN])
        more = f" and {len(missing) - _SHOWN:,} more" if len(missing) > _SHOWN else ""
        notes.append(f"br is not told of tables that are not here as a whole: {shown}{more}")
    if meta.tables is not None and not meta.tables.new_collations:
        notes.append(
            "the table mysql.tidb, which tells of new collations, is not here: br takes this only "
            "with --check-requirements=false"
        )
    return tuple(notes)


def describe_tables(
    backup_dir: BackupDir,
    meta: BackupMeta,
    covered: KeySet,
    cipher: Cipher | None = None,
    wanted: TableFilter | None = None,
    *,
    limit: int = MAX_INLINE_BYTES,
    notify: Callable[[str], None] = lambda note: None,
) -> tuple[BackupMeta, list[str]]:
    """Describe a backup's tables for br; gives the names of those that are left out.

    More than `limit` bytes of a kind go into objects beside backupmeta. If it fails, or there is
    nothing to tell of, none are left. `notify` receives the steps that `br restore` leaves undone.
    """
    snapshot = BackupSnapshot(backup_dir, meta.files, cipher)

    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            yield from snapshot.pairs(start, end)
        except CorruptionError as e:
            raise StorageError(f"{backup_dir.where}: cannot be read back: {e}") from None

    schemas = SchemaReader(records)
    if not schemas.databases:
        return meta, []
    # br would want objects that are encrypted, too, each with an IV.
    meta_writer = MetaWriter(backup_dir.write_index, limit if cipher is None else MAX_SECRET_BYTES)
    try:
        describing = _Describing(meta_writer, meta, schemas, covered, wanted)
        tables = describing.run()
    except BaseException:
        backup_dir.remove_index(meta_writer.names)
        raise
    if tables is None:
        return meta, describing.missing
    for statement in describing.statements:
        notify(f"br restore cannot set a counter this high; after br restore, run: {statement}")
    return structs.replace(meta, tables=tables, is_txn_kv=False), describing.missing


class _Describing:
    """Goes through the tables; of their schemas only what goes into backupmeta is held."""

    def __init__(
        self,
        meta_writer: MetaWriter,
        meta: BackupMeta,
        schemas: SchemaReader,
        covered: KeySet,
        wanted: TableFilter | None,
    ) -> None:
        self._schemas, self._covered, self._wanted = schemas, covered, wanted
        self.missing: list[str] = []
        self.statements: list[str] = []
        self._meta_writer = meta_writer
        self._files = meta.files
        self._of_table: defaultdict[int | None, list[BackupFile]] = defaultdict(list)
        for file in meta.files:
            self._of_table[table_of(file.start_key)].append(file)

    def run(self) -> TableNotes | None:
        """Describe all tables but TiDB's own; None if some are missing, and no others are there."""
        self._schemas.read_counters()
        listed = self._meta_writer.open(SCHEMAS)
        shown: set[str] = set()
        # In backupmeta itself, as not every br reads these, and `list` is to say so.
        bare: list[bytes] = []
        for message, files in self._messages():
            encoded = message.SerializeToString(deterministic=True)
            if message.table:
                listed.add(encoded)
            else:
                bare.append(encoded)
            shown.update(file.name for file in files)
        listed.close()
        if self.missing and not (listed.left or listed.objects or bare):
            return None
        inside = [file for file in self._files if file.name in shown]
        beside = [file for file in self._files if file.name not in shown]
        return TableNotes(
            schemas=(*bare, *listed.left),
            schema_objects=tuple(listed.objects),
            beside=frozenset(file.name for file in beside),
            file_objects=self._put(inside),
            beside_objects=self._put(beside),
            policies=tuple(self._schemas.policies()),
            new_collations=self._collations(),
        )

    def _messages(self) -> Iterator[tuple[backup_pb2.Schema, list[BackupFile]]]:
        """The Schema message of each table, and its files; one of a database that has no table."""
        for database in self._schemas.databases:
            if database.is_system:
                continue
            about = to_json(database.document)
            is_empty = True
            for table in self._schemas.tables(database):
                is_empty = False
                if self._wanted and not self._wanted.takes(database.name, table.name):
                    continue
                if not all(map(self._covers, table.physical_ids)):
                    self.missing.append(f"{database.name}.{table.name}")
                    continue
                files = self._files_of(table)
                document, option = for_br_restore(self._schemas.as_br_has_it(table))
                if option:
                    name = quoted(database.name, table.name)
                    self.statements.append(f"ALTER TABLE {name} {option}")
                yield (
                    backup_pb2.Schema(
                        db=about,
                        table=to_json(document),
                        crc64xor=functools.reduce(xor, (file.crc64xor for file in files), 0),
                        total_kvs=sum(file.total_kvs for file in files),
                        total_bytes=sum(file.total_bytes for file in files),
                    ),
                    files,
                )
            if is_empty and self._wanted is None:
                yield backup_pb2.Schema(db=about), []

    def _covers(self, table_id: int) -> bool:
        """Whether the backup has all keys of a table, or partition."""
        return self._covered.has(KeyRange(table_prefix(table_id), table_prefix(table_id + 1)))

    def _files_of(self, table: TableInfo) -> list[BackupFile]:
        """Files with rows of a table, and with indexes of it that are complete."""
        indexes = {None, *(index.id for index in table.indexes)}
        return [
            file
            for table_id in table.physical_ids
            for file in self._of_table.get(table_id, ())
            if (part := part_of(file.start_key)) is not None
            and part.index_id in indexes
            and file.start_key < part.end  # else it has what follows
        ]

    def _put(self, files: list[BackupFile]) -> tuple[IndexObject, ...]:
        """Put files into objects, if they take too much room; those of one range side by side."""
        listed = self._meta_writer.open(FILES)
        encoded = [
            file_message(file).SerializeToString(deterministic=True)
            for file in sorted(files, key=lambda file: (file.start_key, file.cf))
        ]
        if sum(map(len, encoded)) <= self._meta_writer.limit:
            return ()
        for each in encoded:
            listed.add(each)
        listed.close()
        return tuple(listed.objects)

    def _collations(self) -> str:
        """Whether the cluster has the new collations, as the table mysql.tidb says."""
        for database in self._schemas.databases:
            if database.name.lower() != "mysql":
                continue
            for table in self._schemas.tables(database):
                if table.name.lower() == "tidb" and self._covers(table.id):
                    return str(read_new_collations(self._schemas, table))
        return ""
