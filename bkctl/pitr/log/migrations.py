"""Read the migrations of a br log backup: the changes that tools make to it after TiKV wrote it.

    v1/migrations/NUMBER_HASH.mgrt    announces a change; all files of the log are still there
    v1/migrations/BASE                what remains of the migrations that br has carried out

br first merges a migration into BASE, then deletes and rewrites files, and then drops the finished
edits from BASE. A prefix to delete needs no handling, because its files are read while they exist.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.proto.log_backup_pb2 import LogFileCompaction, MetaEdit, Migration
from bkctl.errors import UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.file_times import TimestampRange, span_of, times_of
from bkctl.pitr.log.metadata import read_whole
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.catalog.logs.log_backup import BASE, MIGRATIONS_FOLDER, list_log_files
from bkctl.storage.base import ObjectInfo, Storage, map_concurrently

_NEWEST_VERSION = 2


class Compaction(Struct, frozen=True):
    """A run of `tikv-ctl compact-log-backup`, which copied records of `times` into SST files.

    `folder` has its `.cmeta` files. The XOR of their hashes is `hash`, and their total size is
    `size`; 0 is unknown.
    """

    migration: str
    folder: str
    times: TimestampRange
    hash: int
    size: int


class Edit(Struct, frozen=True):
    """A migration's entry that lets br delete the log data files `files`.

    br may also rewrite or delete `meta`, the `.meta` file that lists them.
    """

    migration: str
    meta: str
    files: tuple[str, ...]
    times: TimestampRange


class Migrations(Struct, frozen=True):
    """The compactions, file deletions and restores recorded in a log's `v1/migrations`.

    `base` is the file BASE, if it exists, and `restores` are the paths of `extbackupmeta` files.
    """

    base: ObjectInfo | None = None
    truncated_to: int = 0
    compactions: tuple[Compaction, ...] = ()
    edits: tuple[Edit, ...] = ()
    restores: tuple[str, ...] = ()


def read_migrations(storage: Storage, backup_dir: BackupDir) -> Migrations:
    """Read the migrations of a log backup.

    Raise CorruptionError if one is corrupt, and UsageError if its version is unknown.
    """
    base = storage.stat(backup_dir.object_name(BASE))
    listed = list_log_files(storage, backup_dir, MIGRATIONS_FOLDER)
    names = [name for name in listed if name.endswith(".mgrt")]
    if base is not None or BASE in listed:
        names.append(BASE)
    found = list(map_concurrently(lambda name: _read(backup_dir, name), names))
    return Migrations(
        base,
        max((each.truncated_to for each in found), default=0),
        tuple(compaction for each in found for compaction in each.compactions),
        tuple(edit for each in found for edit in each.edits),
        tuple(path for each in found for path in each.restores),
    )


def _read(backup_dir: BackupDir, name: str) -> Migrations:
    where = f"{backup_dir.where}: {name}"
    migration = parsed(Migration, read_whole(backup_dir, name), where)
    if not 0 <= migration.version <= _NEWEST_VERSION:
        raise UsageError(
            f"{where}: the migration has version {migration.version}, but bkctl supports 0 to "
            f"{_NEWEST_VERSION} and cannot tell which part of the log it changes; upgrade bkctl, "
            "or use br restore point"
        )
    compactions = (_compaction(name, each) for each in migration.compactions)
    return Migrations(
        truncated_to=migration.truncated_to,
        # A shard that had nothing to compact has an empty range.
        compactions=tuple(each for each in compactions if each.times.first <= each.times.last),
        edits=tuple(_edit(name, each) for each in migration.edit_meta),
        restores=tuple(migration.ingested_sst_paths),
    )


def _compaction(migration: str, stored: LogFileCompaction) -> Compaction:
    times = TimestampRange(stored.input_min_ts, stored.input_max_ts)
    if times == TimestampRange(0, 0):
        times = TimestampRange(stored.compaction_from_ts, stored.compaction_until_ts or MAX_TS)
    size = stored.generated_cmeta_files_total_size
    return Compaction(migration, stored.artifacts.rstrip("/"), times, stored.artifacts_hash, size)


def _edit(migration: str, stored: MetaEdit) -> Edit:
    in_part = stored.delete_logical_files
    emptied = (
        file.path
        for file in in_part
        if sum(span.length for span in file.spans) >= file.whole_file_length
    )
    paths = [*stored.delete_physical_files, *(file.path for file in in_part)]
    times = times_of(stored.path) & span_of(map(times_of, paths))
    return Edit(migration, stored.path, (*stored.delete_physical_files, *emptied), times)
