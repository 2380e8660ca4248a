"""Find the tables that `br restore` loaded while a log backup task was running, and their files.

Since 8.5.5, br describes each such run in `v1/ext_backups/backup-START/extbackupmeta`. A migration
names that file, but br forgets the name when it merges migrations, so the folders count too.

That file has only the tables of a full backup. `br restore point` also replays a log, with the
original commit timestamps, so a reader skips those rows as older than its base backup. When it has
succeeded, br names all its tables in `v1/log_restore_tables_blocklists/REND_SSTART.meta`, which is
never encrypted. `bkctl.pitr.replay.evidence.point_restores` finds the runs that left no such file.
"""

from __future__ import annotations

import hashlib
import re
import struct
from collections import defaultdict
from collections.abc import Iterable

from google.protobuf.unknown_fields import UnknownFieldSet
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.proto.log_backup_pb2 import IngestedSSTs, RestoreBlocklist
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.file_times import ALL_TIMES, TimestampRange
from bkctl.pitr.log.ingested import IngestedFile, files_of
from bkctl.pitr.log.metadata import is_log_path, read_whole
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import BLOCKLISTS_NAME, LOG_DATA_FOLDER
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.catalog.logs.log_backup import list_log_files, list_log_folders
from bkctl.storage.base import Storage
from bkctl.tidb.tablecodec import table_of

RESTORES_FOLDER = f"{LOG_DATA_FOLDER}/ext_backups"
DESCRIPTION_NAME = "extbackupmeta"
BLOCKLISTS_FOLDER = f"{LOG_DATA_FOLDER}/{BLOCKLISTS_NAME}"
_BLOCKLIST_TIMES = re.compile(r"/R([0-9A-F]{16})_S([0-9A-F]{16})\.meta$")
_VARINT = 0
_START = re.compile(r"/backup-([0-9A-F]{16})/")


class Restore(Struct, frozen=True):
    """A restore that ingested rows into the tables and partitions `table_ids` during `times`.

    `times` has no end if the restore has not finished. If its file `name` is unreadable, `problem`
    says why, and the restore may have loaded any table. `is_point` means that it replayed a log.
    `has_no_file` means that only a migration names it. br ingests nothing before it has written
    that file, so the run has died at its start, unless all of its files are lost. `files` are
    the copies of what a finished restore has ingested.
    """

    name: str
    times: TimestampRange
    table_ids: frozenset[int] = frozenset()
    problem: str = ""
    is_point: bool = False
    has_no_file: bool = False
    files: tuple[IngestedFile, ...] = ()

    @property
    def command(self) -> str:
        """The br command that made the restore."""
        return "br restore point" if self.is_point else "br restore"


def read_restores(storage: Storage, backup_dir: BackupDir, named: Iterable[str]) -> list[Restore]:
    """Return the `br restore` runs that a log backup records.

    `named` has the paths of the `extbackupmeta` files that the log's migrations refer to.
    """
    names = list_log_files(storage, backup_dir, BLOCKLISTS_FOLDER)
    points = (_read_blocklist(backup_dir, name) for name in names if name.endswith(".meta"))
    # A truncation can remove a file after the listing.
    kept = [e for e in points if not e.problem or storage.stat(backup_dir.object_name(e.name))]
    return _read_ingestions(storage, backup_dir, named) + kept


def _read_blocklist(backup_dir: BackupDir, name: str) -> Restore:
    try:
        run = parsed(RestoreBlocklist, read_whole(backup_dir, name), name)
    except CorruptionError:
        run = RestoreBlocklist()
    ids = (*run.table_ids, *run.database_ids)
    numbers = struct.pack(f"<3Q{len(ids)}q", run.end_ts, run.start_ts, run.rewrite_ts, *ids)
    if hashlib.sha256(numbers).digest() == run.checksum:
        times = TimestampRange(run.start_ts, run.end_ts)
        return Restore(name, times, frozenset(run.table_ids), is_point=True)
    match = _BLOCKLIST_TIMES.search(name)
    times = TimestampRange(int(match[2], 16), int(match[1], 16)) if match else ALL_TIMES
    return Restore(name, times, problem="is corrupt or has an unknown format", is_point=True)


def _read_ingestions(
    storage: Storage, backup_dir: BackupDir, named: Iterable[str]
) -> list[Restore]:
    present = set()
    for each in list_log_folders(storage, backup_dir, RESTORES_FOLDER):
        folder = f"{RESTORES_FOLDER}/{each}"
        # On a file system, a truncation deletes a restore's files but leaves its directories.
        if any(True for _ in storage.list(backup_dir.object_name(folder))):
            present.add(f"{folder}/{DESCRIPTION_NAME}")
    found = []
    runs: dict[bytes | str, list[Restore]] = defaultdict(list)
    for name in sorted(present.union(named)):
        times = TimestampRange(_start(name), MAX_TS)
        if not is_log_path(name) or storage.stat(backup_dir.object_name(name)) is None:
            has_no_file = bool(times.first) and name not in present
            problem = "" if has_no_file else "is missing"
            found.append(Restore(name, times, problem=problem, has_no_file=has_no_file))
            continue
        try:
            uuid, run = _read_run(backup_dir, name)
            # br leaves the UUID at zero if it has ingested nothing.
            runs[uuid if any(uuid) else name].append(run)
        except CorruptionError:
            found.append(Restore(name, times, problem="is corrupt"))
    return found + [_combine(each) for each in runs.values()]


def _read_run(backup_dir: BackupDir, name: str) -> tuple[bytes, Restore]:
    """Return the UUID and the rest of a file, which has no checksum; raise CorruptionError."""
    data = read_whole(backup_dir, name)
    run = parsed(IngestedSSTs, data, name)
    # A corrupt tag turns an SST file into an unknown field, or into one that a later one replaces.
    unknown = UnknownFieldSet(run)
    has_lost_file = any(unknown[at].wire_type != _VARINT for at in range(len(unknown)))
    # The UUID is the last field, so a truncated file lacks it.
    if not run.backup_uuid or has_lost_file or run.ByteSize() != len(data):
        raise CorruptionError(name)
    files = tuple(files_of(run))
    ids = {each.upstream for each in run.rewritten_tables}
    ids |= {table_of(each.keys.start_key) or 0 for each in files}
    times = TimestampRange(_start(name), run.finished * run.as_if_ts or MAX_TS)
    return run.backup_uuid, Restore(name, times, frozenset(ids), files=files)


def _combine(runs: list[Restore]) -> Restore:
    """Return one restore for the runs of a UUID, which has finished if any of them has."""
    end = max((e.times.last for e in runs if e.times.last < MAX_TS), default=MAX_TS)
    times = TimestampRange(min(end, *(each.times.first for each in runs)), end)
    ids = frozenset(id for each in runs for id in each.table_ids)
    # A resumed run copies again the files that were in flight.
    files = {(e.keys, e.writes.sha256 or e.writes.name): e for run in runs for e in run.files}
    own = tuple(replace(each, ts=end) for each in files.values()) if end < MAX_TS else ()
    return Restore(runs[0].name, times, ids, files=own)


def _start(name: str) -> int:
    match = _START.search(name)
    return int(match[1], 16) if match else 0
