"""Write, alter and read small log backups."""

from __future__ import annotations

from pathlib import Path

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.keys import NO_LOG_KEYS, LogKeys
from bkctl.storage.local import LocalStorage
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key

KEY, LONG = bytes(range(32)), b"x" * 300
ROW = row_key(5, 1)
META = "v1/backupmeta/1-0.meta"


def read(folder: Path, *bounds, keys: LogKeys = NO_LOG_KEYS) -> list[tuple]:
    log = open_log(LocalStorage(folder), keys)
    found = log.versions(*(bounds or (log.range.start_ts, log.range.end_ts)))
    return [(v.key, v.commit_ts, v.start_ts, chr(v.kind), v.value) for v in found]


def one_row(folder: Path, **options) -> Path:
    log = LogWriter(folder, 10, **options)
    log.put(ROW, LONG, 11, 12)
    return log.finish(20)


def edit_metadata(folder: Path, edit) -> None:
    metadata = Metadata.FromString((folder / META).read_bytes())
    edit(metadata)
    (folder / META).write_bytes(metadata.SerializeToString())
