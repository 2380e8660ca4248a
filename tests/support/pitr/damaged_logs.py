"""Write log backups, and verify or salvage them after damage."""

from __future__ import annotations

from pathlib import Path

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.codec.tso import compose, to_datetime
from bkctl.keys import KeySet
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.damage import LogSalvage
from bkctl.storage.local import LocalStorage
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl

T = compose(1_767_225_600_000)  # 2026-01-01 00:00 UTC
A, B, C = row_key(5, 1), row_key(5, 2), row_key(6, 1)


def flush(log: LogWriter) -> tuple[Path, Path]:
    """Flush under the names that TiKV gives, and return the `.meta` file and the data file."""
    before = set(log.folder.glob("v1/backupmeta/*"))
    log.flush()
    [written] = set(log.folder.glob("v1/backupmeta/*")) - before
    metadata = Metadata.FromString(written.read_bytes())
    [group] = metadata.file_groups
    low, high = min(p.min_ts for p in group.parts), max(p.max_ts for p in group.parts)
    old, number = log.folder / group.path, int(written.name.partition("-")[0])
    group.path = f"v1/{to_datetime(high):%Y%m%d/%H}/1/{low}-{number}.log"
    (data := log.folder / group.path).parent.mkdir(parents=True, exist_ok=True)
    old.rename(data)
    written.unlink()
    meta = written.with_name(f"{number:032X}-d{low:016X}l{low:016X}u{high:016X}.meta")
    meta.write_bytes(metadata.SerializeToString())
    return meta, data


def verify(folder: Path, *options) -> int:
    return bkctl("verify", "--log", folder, *options).code


def salvaged(folder: Path) -> tuple[list[tuple], KeySet]:
    log, salvage = open_log(LocalStorage(folder)), LogSalvage()
    found = log.salvaging(salvage).versions(log.range.start_ts, log.range.end_ts)
    versions = [(v.key, v.commit_ts, v.start_ts, chr(v.kind), v.value) for v in found]
    return versions, KeySet.of(each.keys for each in salvage.losses)
