"""Add the table schemas that br needs to the metadata of a finished backup.

The schemas are read from the backup itself, whose files contain TiDB's meta keys (`m`) as of the
end timestamp. This therefore works for any full backup: of one store, of several, or of a merged
chain.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from operator import xor
from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.covered_keys import CoveredKeys
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, file_message
from bkctl.repository.backupmeta.table_meta import (
    FILES,
    MAX_INLINE_BYTES,
    SCHEMAS,
    IndexObject,
    MetaWriter,
    TableNotes,
)
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.source.planning_steps import may_have_schemas
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.schema.counters import for_br_restore
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader, TableInfo, to_json
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META, META_END, part_of, table_of, table_prefix
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.backup.state import BackupSetup
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.source.model.context import ReadPlan

_MAX_LISTED = 5


def find_schemas(setup: BackupSetup, read: ReadPlan) -> bool:
    """Return whether the backup will include table schemas for br.

    This requires a full backup of all TiDB meta keys. Raise UsageError if `--schemas` was specified
    but this is not possible.
    """
    request, scope = setup.request, setup.scope
    if request.schemas is False:
        return False
    if request.storage.is_archive:
        if request.schemas:
            raise UsageError(
                "cannot use --schemas with an archive storage-class: bkctl must read the table "
                "schemas back from the backup's files, and archived files cannot be read "
                "immediately; remove --schemas or the storage-class"
            )
        return False
    files = (file for each in read.reads for file in each.files)
    is_for = is_for_tables(scope.kind, scope.api_version, read.cover.covered)
    found = is_for and may_have_schemas(files)
    if request.schemas and not found:
        raise UsageError(
            "cannot use --schemas: it requires a full backup that contains TiDB's meta keys (all "
            "keys with the prefix 'm'), and this backup does not; remove --schemas"
        )
    return found


def is_for_tables(kind: str, api_version: int, covered: Iterable[CoveredKeys]) -> bool:
    """Return whether a backup qualifies to include the table schemas that `br restore` needs.

    Only a full backup of API V1 data with all of TiDB's meta keys qualifies. The caller must then
    write separate SST files for each table.
    """
    return kind == "full" and api_version == API_V1 and covers_schemas(covered)


def covers_schemas(covered: Iterable[CoveredKeys]) -> bool:
    """Return whether all of TiDB's meta keys are backed up in full."""
    return in_full(covered).has(KeyRange(META, META_END))


def in_full(covered: Iterable[CoveredKeys]) -> KeySet:
    """Return the keys for which a backup holds all data, rather than only incremental changes.

    `covered` are the backup's key ranges, each with its start timestamp, which is 0 for all data.
    """
    return KeySet.of(each.keys for each in covered if not each.start_ts)


def with_schemas(
    backup_dir: BackupDir,
    meta: BackupMeta,
    covered: Iterable[CoveredKeys],
    cipher: Cipher | None = None,
    *,
    required: bool = False,
    wanted: TableFilter | None = None,
    notify: Callable[[str], None] = lambda message: None,
) -> tuple[BackupMeta, tuple[str, ...]]:
    """Add TiDB's table schemas to a full backup's metadata, so that br can restore the tables.

    Return the new metadata, and notes for the user about omitted tables. Each of the backup's files
    must hold data of a single table.

    `covered` are the key ranges in the backup. Tables that are not entirely within them are
    omitted, because br would restore them incompletely; all tables are omitted if some of TiDB's
    meta keys are missing. `wanted` is the backup's table filter. `notify` also receives the note
    if no schemas can be read.

    Raise StorageError if the files cannot be read back, and CorruptionError if schemas are
    `required` but none can be read.
    """
    covered = tuple(covered)
    table_notes: list[str] = []
    try:
        if not covers_schemas(covered):
            raise CorruptionError(
                "some of TiDB's meta keys are not in the backup (they hold the table definitions)"
            )
        described, missing = describe_tables(
            backup_dir, meta, in_full(covered), cipher, wanted, notify=table_notes.append
        )
    except CorruptionError as e:
        if required:
            raise
        note = (
            f"TiDB's schemas cannot be read: {e}; br will treat this backup as TxnKV data "
            "without tables. Check the store with bkctl doctor"
        )
        notify(note)
        return meta, (note,)
    if required and described.tables is None:
        raise CorruptionError(
            "the backup contains no TiDB schemas", remedy="run it again without --schemas"
        )
    return described, (*_notes(described, missing, wanted), *table_notes)


def _notes(meta: BackupMeta, missing: Sequence[str], wanted: TableFilter | None) -> tuple[str, ...]:
    notes = []
    if wanted is not None:
        notes.append(f"limited to tables that fit {private(' '.join(wanted.texts))}")
    elif missing:
        names = ", ".join(missing[:_MAX_LISTED])
        more = f" and {len(missing) - _MAX_LISTED:,} more" if len(missing) > _MAX_LISTED else ""
        notes.append(
            "br will not restore tables whose data is not fully in this backup: "
            f"{private(names)}{more}"
        )
    if meta.tables is not None and not meta.tables.new_collations:
        notes.append(
            "the backup does not contain the table mysql.tidb, which records whether new "
            "collations are enabled, so br restore needs --check-requirements=false"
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
    """Add the table schemas that br needs to a backup's metadata.

    Return the new metadata, and the names of the tables that were omitted. `notify` receives the
    SQL statements that the user must run after `br restore`.

    A list of schemas or files that exceeds `limit` bytes is written to separate index files next to
    backupmeta. No index files remain after a failure, or if there are no tables.
    """
    snapshot = BackupSnapshot(backup_dir, meta.files, cipher)

    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            yield from snapshot.pairs(start, end)
        except CorruptionError as e:
            raise StorageError(
                f"{backup_dir.where}: cannot read the table schemas back from the backup's files: "
                f"{e}; check the storage, or take the backup with --no-schemas"
            ) from None

    schemas = SchemaReader(records)
    if not schemas.databases:
        return meta, []
    meta_writer = MetaWriter(backup_dir.write_index, limit)
    try:
        collector = _SchemaCollector(meta_writer, meta, schemas, covered, wanted)
        tables = collector.run()
    except BaseException:
        backup_dir.remove_index(meta_writer.names)
        raise
    if tables is None:
        return meta, collector.missing
    for statement in collector.statements:
        notify(
            "br restore cannot set a table's AUTO_INCREMENT counter to 2^63 or more; after br "
            f"restore, run: {private(statement)}"
        )
    return structs.replace(meta, tables=tables, is_txn_kv=False), collector.missing


class _SchemaCollector:
    """A builder of the table schemas and file lists that br expects in backupmeta.

    It parses one table at a time, to limit memory use.
    """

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
        """Build the metadata of all non-system tables; return None if all were omitted."""
        listed = self._meta_writer.open(SCHEMAS)
        table_file_names: set[str] = set()
        # Empty databases stay in backupmeta itself: not every br version reads them, and `list`
        # must be able to report that.
        bare: list[bytes] = []
        for message, files in self._messages():
            encoded = message.SerializeToString(deterministic=True)
            if message.table:
                listed.add(encoded)
            else:
                bare.append(encoded)
            table_file_names.update(file.name for file in files)
        listed.close()
        if self.missing and not (listed.left or listed.objects or bare):
            return None
        inside = [file for file in self._files if file.name in table_file_names]
        beside = [file for file in self._files if file.name not in table_file_names]
        return TableNotes(
            schemas=(*bare, *listed.left),
            schema_objects=tuple(listed.objects),
            beside=frozenset(file.name for file in beside),
            file_objects=self._write_file_index(inside),
            beside_objects=self._write_file_index(beside),
            policies=tuple(self._schemas.policies()),
            new_collations=self._collations(),
        )

    def _messages(self) -> Iterator[tuple[backup_pb2.Schema, list[BackupFile]]]:
        """Yield (protobuf Schema message for backupmeta, backup files) for each table.

        An empty database also gets a Schema message.
        """
        wanted = self._wanted
        tables: dict[int, list[TableInfo]] = {}
        named = Needed.for_filter(wanted)
        needed = Needed(lambda each: not each.is_system and named.database(each), named.table)
        for table in self._schemas.all_tables(needed):
            if wanted is None or table.matches(wanted):
                tables.setdefault(table.database.id, []).append(table)
        self._schemas.read_counters(chain.from_iterable(tables.values()))
        for database in self._schemas.databases:
            if database.is_system:
                continue
            about = to_json(database.document)
            for table in tables.get(database.id, ()):
                if not all(map(self._covers, table.physical_ids)):
                    self.missing.append(f"{database.name}.{table.name}")
                    continue
                files = self._table_files(table)
                # A copy, because a table keeps its parsed definition in memory.
                counted = self._schemas.table_info_with_counters(structs.replace(table))
                document, option = for_br_restore(counted)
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
            if wanted is None and database.id not in tables:
                yield backup_pb2.Schema(db=about), []

    def _covers(self, table_id: int) -> bool:
        """Return whether the backup contains all keys of a table or partition."""
        return self._covered.has(KeyRange(table_prefix(table_id), table_prefix(table_id + 1)))

    def _table_files(self, table: TableInfo) -> list[BackupFile]:
        """Return the files that hold a table's rows and its fully built indexes."""
        indexes = {None, *(index.id for index in table.indexes)}
        return [
            file
            for table_id in table.physical_ids
            for file in self._of_table.get(table_id, ())
            if (part := part_of(file.start_key)) is not None
            and part.index_id in indexes
            and file.start_key < part.end  # otherwise the file holds keys after this table or index
        ]

    def _write_file_index(self, files: list[BackupFile]) -> tuple[IndexObject, ...]:
        """Write the list of SST files to separate index files if it is too large for backupmeta.

        Return the index files. SST files of the same key range are listed next to each other.
        """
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
        """Return TiDB's setting of whether new collations are enabled, as stored in mysql.tidb.

        Return "" if that table is not in the backup.
        """
        from bkctl.tidb.row.collations import read_new_collations

        for database in self._schemas.databases:
            if database.name.lower() != "mysql":
                continue
            for table in self._schemas.tables(database):
                if table.name.lower() == "tidb" and self._covers(table.id):
                    return str(read_new_collations(self._schemas, table))
        return ""
