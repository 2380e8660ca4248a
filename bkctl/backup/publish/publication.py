"""Publish a backup whose key ranges are all saved, by one run or by the stores of `--part`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from bkctl import __version__
from bkctl.backup.publish.br_schemas import with_schemas
from bkctl.backup.publish.cache_update import update_cache
from bkctl.backup.publish.unknown_features import with_unknown_features
from bkctl.backup.request import BackupRequest
from bkctl.errors import StorageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, RawRange
from bkctl.repository.catalog.new_entry import with_catalog_fields
from bkctl.repository.retention.base_locks import retain_bases_of
from bkctl.source.model.base import BaseBackup
from bkctl.source.model.scope import Scope
from bkctl.tidb.table_filter import TableFilter
from bkctl.verdict.notice import Notify


class FinishedBackup(Struct, frozen=True, kw_only=True):
    """The saved files of a backup, and what its metadata says about them.

    - `request`: the options of the run that publishes it, or None for `bkctl seal`.
    - `has_schemas`: whether to describe its tables for br.
    - `requires_schemas`: whether it must not be published without that description.
    - `may_be_tidb`: false if the stores are known to have none of TiDB's meta keys.
    """

    backup_dir: BackupDir
    scope: Scope
    files: tuple[BackupFile, ...]
    base: BaseBackup
    tables: TableFilter | None
    request: BackupRequest | None
    has_schemas: bool
    requires_schemas: bool = False
    may_be_tidb: bool = True


def publish_backup(
    backup: FinishedBackup,
    report: Report,
    check: Callable[[], None],
    cleanups: Iterable[Callable[[], None]],
    notify: Notify,
) -> Report:
    """Write the report and backupmeta, run the `cleanups`, and return the stored report.

    `check` is called just before backupmeta is written, and raises to prevent that.
    """
    backup_dir, request = backup.backup_dir, backup.request
    storage, meta = backup_dir.storage, _make_meta(backup, report)
    if backup.has_schemas and not storage.discards:
        meta, notes = with_schemas(
            backup_dir,
            meta,
            report.covered or (),
            request.cipher if request else storage.meta_cipher,
            required=backup.requires_schemas,
            wanted=backup.tables,
            notify=notify,
        )
        report = replace(report, notes=(*report.notes, *notes))
    files = meta.files if backup.may_be_tidb else ()
    report = with_unknown_features(report, files, storage, backup.base.chain, request, notify)
    retain_bases_of(storage, report)
    report = backup_dir.publish(meta, with_catalog_fields(backup_dir, meta, report), check)
    for cleanup in cleanups:
        with suppress(StorageError):  # The backup is already published.
            cleanup()
    update_cache(backup_dir, report)
    return report


def _make_meta(backup: FinishedBackup, report: Report) -> BackupMeta:
    scope = backup.scope
    raw_ranges = (RawRange(scope.start_key, scope.end_key, scope.family),) if scope.is_raw else ()
    return BackupMeta(
        cluster_id=report.cluster_id,
        cluster_version="",
        files=backup.files,
        start_version=scope.start_ts,
        end_version=scope.end_ts,
        is_raw_kv=scope.is_raw,
        is_txn_kv=not scope.is_raw,
        raw_ranges=raw_ranges,
        api_version=scope.api_version,
        backup_size=sum(file.size for file in backup.files),
        br_version=f"bkctl {__version__}",
        is_partial=report.is_damaged,
    )
