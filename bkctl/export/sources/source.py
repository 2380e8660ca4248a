"""Select the tables to export from a source, which is a backup chain or a set of stores."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.export.model import rows_by_id
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.schemas import Schemas
from bkctl.export.model.tables import ExportedTables, chosen_tables, databases_of, pairs_as_table
from bkctl.keys import NO_KEYS, KeySet
from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import Span
from bkctl.source.interface import PlannedSource
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import ScanOutput
from bkctl.source.results import RunResult
from bkctl.tidb.schema.meta_reader import DatabaseInfo
from bkctl.tidb.settings.resource_groups import ResourceGroup
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Flag
from bkctl.verdict.notice import Message, Notice


class Contents:
    """The base class for the source of an export, with the tables that are selected from it.

    - `databases`: the databases to write schema files for.
    - `schemas`: the source's table definitions, and at least the placement policies of `tables`.
    - `settings`: the values that identify the source, which must match when an export is resumed.
    - `notes`: warnings for the user.
    - `gaps`: the selected keys that the source does not have.
    - `lost`, `doubted`: messages about the key ranges that are lost, and that are uncertain.
    - `backups`: the names of the backups in the chain, oldest first; empty if stores are read.
    - `minority`: the IDs of the Regions for which the available stores have no Raft quorum.
    - `older_keys`: the keys that were filled from an older backup.
    """

    source: PlannedSource
    tables: ExportedTables
    databases: Sequence[DatabaseInfo]
    schemas: Schemas
    settings: dict[str, object]
    notes: list[Message]
    gaps: list[Notice]
    lost: tuple[str, ...]
    doubted: tuple[str, ...]
    backups: tuple[str, ...] = ()
    minority: tuple[int, ...] = ()
    older_keys: KeySet = NO_KEYS

    @property
    def loads(self) -> list[Notice]:
        """A notice for each selected table that was still being loaded."""
        ids = {each.model.id for each in self.tables.tables if each.unfinished}
        return [notice for e in self.schemas.tables if e.id in ids and (notice := e.unfinished)]

    @property
    def resumable(self) -> Sequence[BackupRange]:
        """The key ranges within which the checkpoints of an interrupted export are valid."""
        return self.source.ranges

    def _check_gaps(self, gaps: Iterable[Notice], request: ExportRequest) -> None:
        """Keep the `gaps`, or raise their refusal. A preview of the source must not record them."""
        self.gaps = list(gaps)
        Verdict([Flag.ALLOW_GAPS] if request.allow_gaps else []).check(self.gaps)

    def sample_zones(self, is_cancelled: Callable[[], bool]) -> dict[str, list[str]]:
        """Map the stems of tables to SQL conditions that hold in the time zone of their writers.

        Only a backup can be sampled; stores are read by workers in whole key ranges.
        """
        return {}

    def resource_groups(self, problems: list[str]) -> list[ResourceGroup]:
        """Return the resource groups, and add a message to `problems` for each unreadable one."""
        raise NotImplementedError

    def run(self, output: ScanOutput, finished: Sequence[Span], context: RunContext) -> RunResult:
        """Export the key ranges that are not `finished`; return the files and the failed ranges."""
        return self.source.scan(output, finished, context)


def tables_to_export(
    schemas: Schemas, request: ExportRequest, *, is_raw: bool, api_version: int
) -> tuple[ExportedTables, list[DatabaseInfo]]:
    """Return the tables that the request's filter selects, and their databases.

    Without a filter, the tables include `tikv.pairs`, an extra table for the keys outside TiDB's
    tables. Raise UsageError if the filter selects no table.
    """
    if is_raw and request.borrowed is not None:
        raise UsageError("--schemas-from does not apply to RawKV data; remove it")
    if request.accounts and not schemas.has_tables:
        raise UsageError(
            "--accounts: cannot find the accounts because the source has no TiDB schemas; bkctl "
            "export can take them from a backup or another store with --schemas-from"
        )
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
    pairs = pairs_as_table(request.files.key_format, tables, is_raw=is_raw, api_version=api_version)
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
