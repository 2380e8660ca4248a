"""What can be exported: a chain of backups, or stores."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from bkctl.backup.dispatch.dispatcher import RunResult
from bkctl.backup.dispatch.range_failure import RangeFailure
from bkctl.backup.model.context import Claimed, RunContext
from bkctl.backup.worker.messages import BackupTask
from bkctl.errors import UsageError
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.schemas import Schemas
from bkctl.export.model.tables import (
    ExportedTables,
    chosen_tables,
    databases_of,
    pairs_as_table,
)
from bkctl.regions.plan import BackupRange
from bkctl.storage.base import Storage
from bkctl.tidb.schema.meta_reader import DatabaseInfo

Specify = Callable[[BackupTask], BackupTask]
"""Makes an export's task of a backup's."""


class Contents(Protocol):
    """What is exported, planned and ready to be read; timestamps are TSOs."""

    @property
    def tables(self) -> ExportedTables:
        """What is exported of which keys."""

    @property
    def databases(self) -> Sequence[DatabaseInfo]:
        """Those of the tables."""

    @property
    def schemas(self) -> Schemas:
        """All that is known of tables; of placement policies, those that the tables refer to."""

    @property
    def refused(self) -> Sequence[RangeFailure]:
        """What is known to fail before anything is read."""

    @property
    def ranges(self) -> Sequence[BackupRange]:
        """What is read, in key order."""

    @property
    def end_ts(self) -> int:
        """As of when."""

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored as they are."""

    @property
    def settings(self) -> Mapping[str, object]:
        """What tells it from others."""

    @property
    def notes(self) -> Sequence[str]:
        """What people should know."""

    @property
    def backups(self) -> tuple[str, ...]:
        """The chain, oldest first; none where stores are read."""

    @property
    def minority(self) -> tuple[int, ...]:
        """Regions of which fewer than a majority of voters are available."""

    @property
    def lost(self) -> Sequence[str]:
        """What is left out for damage, before any row is read."""

    def size_of(self, brange: BackupRange) -> int:
        """About how many bytes a range has where it is read."""

    def run(
        self, storage: Storage, claimed: Claimed, context: RunContext, specify: Specify
    ) -> RunResult:
        """Export what is left; errors of single ranges are in the result."""


def tables_to_export(
    schemas: Schemas, request: ExportRequest, *, is_raw: bool, api_version: int
) -> tuple[ExportedTables, list[DatabaseInfo]]:
    """The tables that are wanted, and what has keys that are no table's; and the databases.

    Raises UsageError where there is nothing that a filter takes.
    """
    if request.tables is not None and not schemas.tables:
        raise UsageError("--filter: there are no schemas of TiDB's tables here; leave it out")
    chosen = list(chosen_tables(schemas, request.tables))
    tables = tuple(table for _, table in chosen)
    if request.tables is not None:
        databases = databases_of(info for info, _ in chosen)
        return ExportedTables(tables, has_schemas=True), databases
    pairs = pairs_as_table(request.key_format, tables, is_raw=is_raw, api_version=api_version)
    databases = [each for each in schemas.databases if not each.is_system]
    return ExportedTables(tables, pairs, has_schemas=bool(schemas.databases)), databases
