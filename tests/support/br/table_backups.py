"""Build backups as `br backup db` and `br backup full` write them, with schemas and DDL jobs."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path

from bkctl.codec.proto import backup_pb2
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.archives import BrArchive, schema
from tests.support.handmade_backups import put
from tests.support.oracles import require_shared
from tests.support.real_stores import real_backups

CREATE_TABLE, DROP_TABLE, ADD_INDEX, ADD_PARTITION, EXCHANGE_PARTITION = 3, 4, 7, 19, 42


def row_key(table_id: int, handle: int) -> bytes:
    return TablePart(table_id).prefix + (handle + (1 << 63)).to_bytes(8, "big")


def table_info(name: str, ids: int | tuple[int, ...]) -> dict:
    """Return a TableInfo. `ids` is the table's ID, followed by those of its partitions."""
    table_id, *partitions = (ids,) if isinstance(ids, int) else ids
    info = json.loads(schema("any", name, table_id).table)
    if partitions:
        definitions = [{"id": each, "name": {"O": f"p{each}"}} for each in partitions]
        info["partition"] = {"enable": True, "definitions": definitions}
    return info


def ddl_job(kind: int, table_id: int, result: int | tuple[int, ...], start_ts: int) -> dict:
    binlog = {"TableInfo": table_info("t", result)}
    return {"type": kind, "state": 6, "table_id": table_id, "start_ts": start_ts, "binlog": binlog}


def br_backup(
    folder: Path,
    tables: Mapping[str, int | tuple[int, ...]],
    end_ts: int,
    start_ts: int = 0,
    jobs: Iterable[dict] = (),
) -> Path:
    """Write a backup in which each table or partition has one row, whose handle is `end_ts`."""
    archive = BrArchive(folder, start_version=start_ts, end_version=end_ts)
    archive.meta.ddls = json.dumps(list(jobs)).encode()
    for full_name, ids in tables.items():
        database, name = full_name.split(".")
        info = json.dumps(table_info(name, ids)).encode()
        archive.meta.schemas.append(backup_pb2.Schema(db=schema(database).db, table=info))
        for each in (ids,) if isinstance(ids, int) else ids[1:]:
            part = TablePart(each)
            record = put(row_key(each, end_ts), end_ts, start_ts=end_ts - 1)
            archive.add("write", [record], (part.prefix, part.end)).start_version = start_ts
    return archive.publish()


def copy_real(repository: Path, *names: str) -> Path:
    """Copy real backups, such as `shop-inc` or the shared `br85/crm`, into a repository."""
    for name in names:
        source = (require_shared() if "/" in name else real_backups()) / name
        shutil.copytree(source, repository / source.name, copy_function=shutil.copyfile)
    for path in repository.rglob("*/"):
        path.chmod(0o755)
    return repository
