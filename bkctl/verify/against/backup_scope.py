"""Determine the keys that a backup of selected tables was meant to have.

br saves the rows and public indexes of the tables in its backupmeta, and no meta keys. A bkctl
backup with `--filter` records its keys in its report. A store's other keys are no difference.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.errors import CorruptionError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.br_compat import is_by_br_of_tables
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.catalog.summary import parse_claim
from bkctl.repository.read.table_key_ranges import tables_named_in
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.tablecodec import TablePart

_KEYSPACE_SIZE = 4


def backup_scope(backup_dir: BackupDir, meta: BackupMeta, report: Report | None) -> KeySet:
    """Return the keys of a backup's selected tables, or all keys if it selected none."""
    of_files = KeySet.of(file.keys for file in meta.files)
    if is_by_br_of_tables(meta.br_version, is_raw_kv=meta.is_raw_kv, is_txn_kv=meta.is_txn_kv):
        try:
            of_tables = KeySet.of(_saved_by_br(backup_dir, meta))
        except CorruptionError:
            return of_files  # The check of the metadata reports the corrupt schemas.
        is_empty_of_br = bool(meta.br_version) and not meta.files
        return of_tables | of_files if of_tables or is_empty_of_br else ALL_KEYS
    try:
        claim = parse_claim(backup_dir.read_claim())
    except CorruptionError:
        claim = None
    if not ((claim and claim.filter_rules) or (report and report.filter)):
        return ALL_KEYS
    return of_files if report is None else of_files | report.requested_keys


def _saved_by_br(backup_dir: BackupDir, meta: BackupMeta) -> Iterator[KeyRange]:
    first_key = meta.files[0].start_key if meta.files else b""
    in_keyspace = meta.api_version == API_V2 and first_key.startswith(b"x")
    keyspace = first_key[:_KEYSPACE_SIZE] if in_keyspace else b""
    for table in tables_named_in(backup_dir):
        for physical_id in table.physical_ids:
            for index_id in (None, *(index.id for index in table.indexes)):
                part = TablePart(physical_id, index_id)
                yield KeyRange(keyspace + part.prefix, keyspace + part.end)
