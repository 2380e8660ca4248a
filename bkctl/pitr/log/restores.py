"""Find the tables that `br restore` loaded while a log backup task was running.

Since 8.5.5, br describes each such run in `v1/ext_backups/backup-START/extbackupmeta`. A migration
names that file, but br forgets the name when it merges migrations, so the folders count too.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable

from msgspec import Struct

from bkctl.codec.proto.log_backup_pb2 import IngestedSSTs
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.file_times import TimestampRange
from bkctl.pitr.log.metadata import is_log_path, read_whole
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.storage.base import Storage

RESTORES_FOLDER = f"{LOG_DATA_FOLDER}/ext_backups"
DESCRIPTION_NAME = "extbackupmeta"
_START = re.compile(r"/backup-([0-9A-F]{16})/")


class Restore(Struct, frozen=True):
    """A restore that ingested rows into the tables and partitions `table_ids` during `times`.

    `times` has no end if the restore has not finished. If its `extbackupmeta` file `name` is
    unreadable, `problem` says why, and the restore may have loaded any table.
    """

    name: str
    times: TimestampRange
    table_ids: frozenset[int] = frozenset()
    problem: str = ""


def read_restores(storage: Storage, backup_dir: BackupDir, named: Iterable[str]) -> list[Restore]:
    """Return the `br restore` runs that a log backup records.

    `named` has the paths of the `extbackupmeta` files that the log's migrations refer to.
    """
    names = set(named)
    for each in storage.list_folders(backup_dir.object_name(RESTORES_FOLDER)):
        folder = f"{RESTORES_FOLDER}/{each}"
        # On a file system, a truncation deletes a restore's files but leaves its directories.
        if any(True for _ in storage.list(backup_dir.object_name(folder))):
            names.add(f"{folder}/{DESCRIPTION_NAME}")
    found = []
    runs: dict[bytes, dict[str, IngestedSSTs]] = defaultdict(dict)
    for name in sorted(names):
        if not is_log_path(name) or storage.stat(backup_dir.object_name(name)) is None:
            found.append(Restore(name, TimestampRange(_start(name), MAX_TS), problem="is missing"))
            continue
        try:
            run = parsed(IngestedSSTs, read_whole(backup_dir, name), name)
        except CorruptionError:
            run = IngestedSSTs()
        # The UUID is the last field, so a truncated file lacks it.
        if run.backup_uuid:
            runs[run.backup_uuid][name] = run
        else:
            found.append(Restore(name, TimestampRange(_start(name), MAX_TS), problem="is corrupt"))
    return found + [_combine(each) for each in runs.values()]


def _combine(runs: dict[str, IngestedSSTs]) -> Restore:
    end = max((run.as_if_ts for run in runs.values() if run.finished), default=0) or MAX_TS
    ids = frozenset(table.upstream for run in runs.values() for table in run.rewritten_tables)
    return Restore(min(runs), TimestampRange(min(end, *map(_start, runs)), end), ids)


def _start(name: str) -> int:
    match = _START.search(name)
    return int(match[1], 16) if match else 0
