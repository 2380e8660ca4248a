"""Collect the details of one backup: totals per column family and Region, and its SST format."""

from __future__ import annotations

import contextlib

from msgspec import Struct

from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.catalog.chain import check_format
from bkctl.repository.catalog.entries.file_stats import (
    FamilyTotals,
    RegionTotals,
    total_by_family,
    total_by_region,
)
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.listing import open_summarized, read_catalog
from bkctl.repository.read.gate import wrong_data_warnings
from bkctl.repository.read.table_key_ranges import tables_named_in
from bkctl.sst.read.reader import SstReader
from bkctl.storage.base import NotFoundError, Storage
from bkctl.tidb.schema.table_names import TableNames
from bkctl.verdict.notice import Message

_LARGEST = 10


class TableFormat(Struct, frozen=True):
    """The format of one SST file, according to its footer and properties."""

    file: str
    codec: str
    format_version: int
    checksum: str


class BackupDetails(Struct, frozen=True):
    """The details of one backup, collected for display.

    - `chain`: the backups needed to restore it, oldest first; empty if one is missing.
    - `meta`: its backupmeta, or None if it is unfinished or corrupt.
    - `families`, `regions`: the file statistics per column family and per Region.
    - `largest`: its largest SST files.
    - `table_format`: the format of its SST files, or None if no file could be inspected.
    - `format_remark`: why no file could be inspected.
    - `tables`: the TiDB tables in its metadata, or None if it lists none.
    """

    summary: BackupSummary
    chain: tuple[BackupSummary, ...]
    meta: BackupMeta | None
    report: Report | None
    families: tuple[FamilyTotals, ...]
    regions: tuple[RegionTotals, ...]
    largest: tuple[BackupFile, ...]
    table_format: TableFormat | None
    format_remark: str
    tables: TableNames | None = None
    warnings: tuple[Message, ...] = ()


def inspect_backup(storage: Storage, name: str, store_id: int | None = None) -> BackupDetails:
    """Collect the details of the backup called `name` for display.

    Apart from metadata, only the end of one SST file is read. For `latest`, `store_id` limits the
    choice to one store. Raise UsageError if the backup does not exist, and StorageError if the
    storage fails.
    """
    catalog = read_catalog(storage, trusts_cache=True)
    summary = catalog.chains.look_up(name, store_id=store_id)
    check_format(summary)
    backup_dir = open_summarized(storage, summary)
    chain: tuple[BackupSummary, ...] = ()
    if summary.state is not BackupState.UNFINISHED and not catalog.chains.is_orphan(summary):
        chain = tuple(catalog.chains.ancestry(summary))[::-1]
    try:
        report = backup_dir.read_report()
    except CorruptionError:
        report = None  # the summary's remark reports this
    meta: BackupMeta | None = None
    if summary.is_complete:
        try:
            meta = backup_dir.read_meta()
        except UsageError as e:
            raise UsageError(
                f"{e} (the backup changed while it was being read); run the command again"
            ) from None
    files = meta.files if meta else ()
    table_format, remark = _table_format(backup_dir, files)
    return BackupDetails(
        summary=summary,
        chain=chain,
        meta=meta,
        report=report,
        families=tuple(total_by_family(files)),
        regions=tuple(total_by_region(files)),
        largest=tuple(sorted(files, key=lambda file: (-file.size, file.name))[:_LARGEST]),
        table_format=table_format,
        format_remark=remark,
        tables=None if summary.facts.trust is Trust.PUBLIC else named_tables(backup_dir, meta),
        warnings=wrong_data_warnings(summary, catalog)
        + catalog.choice_warnings(summary, name, store_id=store_id),
    )


def named_tables(backup_dir: BackupDir, meta: BackupMeta | None) -> TableNames | None:
    """Return the table names in a backup's metadata; None if they are absent or corrupt."""
    if meta is None or meta.tables is None:
        return None
    with contextlib.suppress(CorruptionError, NotFoundError):  # verify reports these errors
        return TableNames.of(tables_named_in(backup_dir))
    return None


def _table_format(
    backup_dir: BackupDir, files: tuple[BackupFile, ...]
) -> tuple[TableFormat | None, str]:
    """Return the SST format of the first file, or None and the reason why it is unknown."""
    if not files:
        return None, "no files"
    name = files[0].name
    if files[0].cipher_iv:
        return None, "encrypted"
    try:
        with backup_dir.open_file(name) as reader:
            sst = SstReader(reader, name)
            footer, codec = sst.footer, sst.properties.compression_name
            checksum = footer.checksum_type.name.lower()
            return TableFormat(name, codec, footer.format_version, checksum), ""
    except NotFoundError:
        return None, f"{name} is missing"
    except CorruptionError as e:
        return None, str(e)
