"""Write backups, and read a history from them and a log backup."""

from __future__ import annotations

import json
from pathlib import Path

from bkctl.codec.proto import backup_pb2
from bkctl.history.sources.log import log_history
from bkctl.mvcc.format.keys import versioned_key
from bkctl.pitr.log.backup import open_log
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.archives import BrArchive, schema
from tests.support.br.table_backups import (
    row_key,
    table_info,
)
from tests.support.handmade_backups import put, write_record


def backup(folder: Path, end_ts: int, tables: dict, start_ts: int = 0, **fields) -> None:
    """Write a br backup of {table ID: {handle: value, or None for a delete}}."""
    archive = BrArchive(folder, start_version=start_ts, end_version=end_ts)
    for table_id, rows in tables.items():
        info = table_info(f"t{table_id}", table_id) | fields
        entry = backup_pb2.Schema(db=schema("shop").db, table=json.dumps(info).encode())
        archive.meta.schemas.append(entry)
        writes, values, part = [], [], TablePart(table_id)
        for handle, value in sorted(rows.items()):
            key = row_key(table_id, handle)
            if value is None:
                writes.append((versioned_key(key, end_ts), write_record(b"D", end_ts - 1)))
            elif len(value) > 255:
                writes.append(put(key, end_ts, None, end_ts - 1))
                values.append((versioned_key(key, end_ts - 1), value))
            else:
                writes.append(put(key, end_ts, value, end_ts - 1))
        for cf, records in (("write", writes), ("default", values)):
            if records:
                archive.add(cf, records, (part.prefix, part.end)).start_version = start_ts
    archive.publish()


def from_log(folder: Path, start_ts: int, end_ts: int | None = None):
    log = open_log(LocalStorage(folder / "log"))
    return log_history(LocalStorage(folder / "repo"), log, start_ts, end_ts)
