"""Check the rows of a backup chain, as they would be after a restore."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.source.chain import plan_chain
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import SCHEMA_KEYS
from bkctl.tidb.values.import_jobs import with_loaders
from bkctl.verify.rows.compare import TABLE_KEYS, combined, judge, summed
from bkctl.verify.rows.locate import located
from bkctl.verify.rows.report import DAMAGED_SCHEMAS, NO_SCHEMAS, RowReport
from bkctl.verify.rows.scans import scanning
from bkctl.verify.rows.tables import select_tables, tables_in_meta_keys

if TYPE_CHECKING:
    from bkctl.repository.read.chain_reader import ChainReader
    from bkctl.source.model.context import RunContext
    from bkctl.storage.url import StorageSpec


def check_chain(
    spec: StorageSpec,
    reader: ChainReader,
    context: RunContext,
    jobs: int = 1,
    work_dir: Path | None = None,
) -> RowReport:
    """Check the chain that `reader` reads from the repository `spec`.

    Raise CorruptionError if its schemas are corrupt, StorageError and CancelledError.
    """
    meta = reader.newest[1]
    if meta.is_raw_kv or meta.api_version != API_V1:
        return RowReport(obstacle=NO_SCHEMAS)
    if reader.damaged(SCHEMA_KEYS) or reader.uncertain(SCHEMA_KEYS):
        return RowReport(obstacle=DAMAGED_SCHEMAS)
    schemas = SchemaReader(reader.pairs)
    if not schemas.databases:
        tables, skipped = select_tables(
            with_loaders(reader.tables(), reader.loaders), lambda table: table.document
        )
    elif SCHEMA_KEYS - reader.coverage.complete_keys:
        return RowReport(obstacle=DAMAGED_SCHEMAS)
    else:
        tables, skipped = tables_in_meta_keys(schemas, reader.loaders)
    if not (tables.packed or skipped):
        return RowReport(obstacle=NO_SCHEMAS)
    source = replace(plan_chain(spec, reader, TABLE_KEYS), jobs=jobs, work_dir=work_dir)
    with scanning(source, tables, context, work_dir) as scan:
        result = scan(TABLE_KEYS)
        sums = summed(source, result)
        report = located(source, list(judge(tables, sums)), scan)
    errors = (*(each.message for each in result.failures), *sums.totals.errors.values())
    report = combined([report, RowReport(errors=errors)], skipped)
    if schemas.databases:
        return report
    return replace(report, counters=(), stale_counters=report.counters)
