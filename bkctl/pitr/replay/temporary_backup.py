"""Write the metadata of a temporary incremental backup, which follows a chain in a repository."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Sequence
from functools import reduce
from operator import xor
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.keys import KeyRange
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.br_compat import REPLAYED, REPLAYED_TABLES
from bkctl.repository.backupmeta.meta import BackupFile, encode_meta
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME, REPORT_NAME
from bkctl.repository.backupmeta.table_meta import SCHEMAS, MetaWriter, TableNotes
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.storage.scratch import write_scratch

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


def write_schemas(
    folder: Path,
    schemas: Iterable[bytes],
    policies: Iterable[bytes],
    new_collations: str,
    cipher: Cipher | None,
) -> TableNotes:
    """Return the table metadata for backupmeta; `schemas` that do not fit there go to `folder`."""

    def write(name: str, data: bytes) -> None:
        write_scratch(folder / name, data, cipher)

    entries = MetaWriter(write).open(SCHEMAS)
    for schema in schemas:
        entries.add(schema)
    entries.close()
    return TableNotes(
        schemas=tuple(entries.left),
        schema_objects=tuple(entries.objects),
        policies=tuple(policies),
        new_collations=new_collations,
    )


def publish_temporary(
    folder: Path,
    chain: ChainReader,
    files: Sequence[BackupFile],
    report: Report,
    tables: TableNotes | None,
    cipher: Cipher | None,
) -> None:
    """Write the metadata that makes the `files` in `folder` an incremental backup of `chain`.

    `report` has the backup's timestamps and key ranges. `cipher` is the key of its temporary files.
    """
    base = chain.chain.backups[-1]
    meta = replace(
        base.meta,
        files=tuple(files),
        start_version=report.start_ts,
        end_version=report.end_ts,
        backup_size=sum(file.size for file in files),
        br_version=REPLAYED_TABLES if chain.chain.links[-1].is_of_tables else REPLAYED,
        tables=tables,
        is_partial=False,
    )
    data = encode_meta(meta)
    report = replace(
        report,
        cluster_id=meta.cluster_id,
        files=len(files),
        total_kvs=sum(file.total_kvs for file in files),
        total_bytes=sum(file.total_bytes for file in files),
        crc64xor=reduce(xor, (file.crc64xor for file in files), 0),
        size=meta.backup_size,
        base=base.name,
        base_end_ts=base.meta.end_version,
        base_sha256=base.stored.sha256,
        backupmeta_sha256=hashlib.sha256(data).digest(),
        covered=tuple(sorted(report.covered or (), key=lambda each: each.keys.start_key)),
    )
    window = chain.chain.summary(base).facts.window or KeyRange(b"", b"")
    settings = {"start_key": window.start_key.hex(), "end_key": window.end_key.hex()}
    write_scratch(folder / LOCK_NAME, json.dumps({"settings": settings}).encode(), cipher)
    write_scratch(folder / REPORT_NAME, report.to_json(), cipher)
    write_scratch(folder / META_NAME, data, cipher)
