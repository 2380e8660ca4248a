"""Defines the interface shared by the two export sources: backup chains and stores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.export.model import rows_by_id
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.schemas import Schemas
from bkctl.export.model.tables import (
    ExportedTables,
    chosen_tables,
    databases_of,
    pairs_as_table,
)
from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.dispatcher import RunResult
from bkctl.source.dispatch.range_failure import RangeFailure
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import Output
from bkctl.source.model.range_progress import Span
from bkctl.tidb.schema.meta_reader import DatabaseInfo


class Contents(Protocol):
    """The interface of an export's source, a backup chain or a set of stores.

    It lists the tables and key ranges to export, and runs the export of those ranges.
    """

    @property
    def tables(self) -> ExportedTables:
        """The tables to export, and the keys that belong to each."""

    @property
    def databases(self) -> Sequence[DatabaseInfo]:
        """The databases to write schema files for."""

    @property
    def schemas(self) -> Schemas:
        """The source's table definitions, and at least the placement policies
        of exported tables.
        """

    @property
    def refused(self) -> Sequence[RangeFailure]:
        """The key ranges that planning already found impossible to export, each with the reason."""

    @property
    def ranges(self) -> Sequence[BackupRange]:
        """The key ranges to read, in key order."""

    @property
    def end_ts(self) -> int:
        """The timestamp as of which the data is exported."""

    @property
    def has_plain_keys(self) -> bool:
        """Whether the source stores keys without memcomparable encoding and MVCC timestamp.

        This is the case for RawKV data, except in API V2.
        """

    @property
    def settings(self) -> Mapping[str, object]:
        """The values that identify this source, which must match when an export is resumed."""

    @property
    def notes(self) -> Sequence[str]:
        """The warnings about this export source to show to the user."""

    @property
    def backups(self) -> tuple[str, ...]:
        """The names of the backups in the chain, oldest first; empty if stores are read."""

    @property
    def minority(self) -> tuple[int, ...]:
        """The IDs of the Regions for which the available stores have no Raft quorum."""

    @property
    def lost(self) -> Sequence[str]:
        """Messages about key ranges that are skipped because of corrupt files."""

    def size_of(self, brange: BackupRange) -> int:
        """Return the approximate size of a key range in the source, in bytes."""

    def run(self, output: Output, finished: Sequence[Span], context: RunContext) -> RunResult:
        """Export the key ranges that are not `finished`; return the files and the failed ranges."""


def tables_to_export(
    schemas: Schemas, request: ExportRequest, *, is_raw: bool, api_version: int
) -> tuple[ExportedTables, list[DatabaseInfo]]:
    """Select the tables to export according to the request's filter; return them and their
    databases.

    Without a filter, the tables include `tikv.pairs`, an extra table for the keys outside TiDB's
    tables. Raise UsageError if the filter selects no table.
    """
    if is_raw and request.borrowed is not None:
        raise UsageError("--schemas-from does not apply to RawKV data; remove it")
    if request.tables is not None and not schemas.has_tables:
        raise UsageError(
            "--filter: cannot select tables because the source has no TiDB schemas; omit --filter, "
            "or take the schemas from a backup or another store with --schemas-from"
        )
    chosen = list(chosen_tables(schemas, request.tables))
    tables = tuple(table for _, table in chosen)
    if request.tables is not None:
        databases = databases_of(info for info, _ in chosen)
        return ExportedTables(tables, has_schemas=True), databases
    pairs = pairs_as_table(request.key_format, tables, is_raw=is_raw, api_version=api_version)
    databases = [each for each in schemas.databases if not each.is_system]
    exported = ExportedTables(tables, pairs, bool(schemas.databases), skips_meta=schemas.is_locked)
    is_rescue = not is_raw and (request.skips_damaged or request.allow_gaps)
    if schemas.may_lack_tables or (is_rescue and not schemas.databases):
        name, taken = rows_by_id.DATABASE, {each.name.lower() for each in databases}
        while name in taken:
            name += "_"
        known = {each for table in tables for each in table.ids}
        known.update(each for info in schemas.tables for each in info.physical_ids)
        exported = replace(exported, id_database=name, known_ids=frozenset(known))
    return exported, databases
