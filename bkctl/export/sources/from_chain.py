"""Exports a backup chain as of its last backup timestamp, using only the backup files."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from bkctl.errors import Advice, DamagedBackupError
from bkctl.export.model.request import PIECE_SIZE, ExportRequest
from bkctl.export.model.schemas import Schemas, schemas_at_end
from bkctl.export.model.tables import ExportedTables
from bkctl.export.output.check_destination import check_apart_from_backups
from bkctl.export.sources.schema_choice import choose_schemas, describe_damaged_schemas
from bkctl.export.sources.source import Contents, tables_to_export
from bkctl.export.sources.zone_samples import sample_zones
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.regions.plan import BackupRange
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_damage import chain_damage
from bkctl.repository.read.chain_reader import BackupChoice, ChainReader
from bkctl.repository.read.chain_salvage import ChainSalvage, salvaging
from bkctl.repository.read.gate import ReadGate
from bkctl.repository.read.lost_keys import Loss, TablesByKey
from bkctl.repository.read.table_key_ranges import is_excluded
from bkctl.source.chain import plan_chain
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.settings.cluster_settings import read_resource_groups
from bkctl.tidb.settings.resource_groups import ResourceGroup
from bkctl.tidb.tablecodec import SCHEMA_KEYS, TablePart, table_of
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice, routine


class ChainContents(Contents):
    """A backup chain as the source of an export, with the tables selected from it."""

    def __init__(
        self,
        spec: StorageSpec,
        reader: ChainReader,
        request: ExportRequest,
        gate: ReadGate,
        salvage: ChainSalvage | None = None,
    ) -> None:
        """Select the tables and key ranges to export from the backup chain that `reader` reads.

        With `salvage`, the keys that damaged files have lost are skipped and listed in `lost`.

        Raise UsageError if the chain does not have the requested data, and the errors of `gate`.
        """
        self._reader = reader
        meta, is_raw = reader.newest[1], reader.newest[1].is_raw_kv
        schema_reader, lost_schemas = (reader, []) if salvage is None else salvage.schema_reader()
        self._schema_reader = schema_reader
        read_own = Schemas if is_raw else partial(schemas_at_end, schema_reader, request.tables)
        schemas = choose_schemas(request, read_own, meta.cluster_id, reader.end_ts)
        schemas = schemas.with_loaders(reader.loaders)
        is_own = not is_raw and request.borrowed is None
        # Without a filter of its own, an export has the tables that the backup's filter selected.
        self._excluded = reader.coverage.excluded if is_own and request.tables is None else NO_KEYS
        if self._excluded:
            schemas = _without_tables(schemas, self._excluded)
        damaged_schemas = reader.damaged(SCHEMA_KEYS) if is_own and schemas.databases else []
        if lost_schemas or damaged_schemas:
            schemas = replace(schemas, may_lack_tables=True)
        if damaged_schemas:
            schemas = replace(schemas, loss=describe_damaged_schemas(damaged_schemas[0].reason))
        if lost_schemas and request.tables is not None and not schemas.has_tables:
            option = "--accounts" if request.accounts else "--filter"
            raise DamagedBackupError(
                f"{option}: cannot select tables, because TiDB's schemas are lost "
                f"({lost_schemas[0].reason}) and backupmeta has none"
            ).advising(Advice("To export the rows by table ID", {"tables": None}))
        self.tables, self.databases = tables_to_export(
            schemas, request, is_raw=is_raw, api_version=meta.api_version
        )
        self.schemas, self.backups = schemas, reader.backups
        reader.admit(gate, spec, self.tables.keys | SCHEMA_KEYS if is_own else self.tables.keys)
        self.minority = tuple(sorted(gate.verdict.minority))
        self._check_gaps(_gaps(self.tables, self._missing(reader), reader.backups[-1]), request)
        self.notes = list(reader.warnings)
        # Keys outside of the backup's own range are not lost, unless a known table has them.
        lost = reader.not_covered(b"", b"") | keys_of_ids(self.tables.by_id)
        self.notes += (str(each) for each in self.gaps if not each.keys & lost)
        self.gaps = [each for each in self.gaps if each.keys & lost]
        if self._excluded:
            scope = reader.chain.summary(reader.chain.backups[-1]).facts.scope
            self.notes.append(
                routine(f"backup {reader.backups[-1]} has only {private(scope.describe())}")
            )
        unknown = (
            Loss(each.keys, f"{each.reason}; tables whose schemas were in these keys are unknown")
            for each in lost_schemas
        )
        self.source = source = replace(
            plan_chain(spec, reader, self.tables.keys, salvage, unknown),
            jobs=request.jobs,
            piece_size=PIECE_SIZE,
            work_dir=request.work_dir,
            joins=True,
        )
        self.notes += [] if salvage is None else salvage.warnings
        names = TablesByKey({id_: table.full_name for id_, table in self.tables.by_id.items()})
        self.lost = tuple(names.describe(Loss(e.keys, e.reason)) for e in source.lost)
        self.doubted = tuple(
            names.describe(Loss(each.keys, each.reason), "uncertain keys")
            for each in source.uncertain
        )
        older = chain_damage(reader.chain).within(self.tables.keys | SCHEMA_KEYS).older
        self.lost += tuple(names.describe(each, "older keys") for each in older)
        self.older_keys = KeySet.of(each.keys for each in older)
        self.settings = {
            "backups": list(self.backups),
            "end_ts": reader.end_ts,
            "sha256": reader.sha256,
        }
        # A resumed export must not keep files that were written with other keys missing.
        if source.lost:
            self.settings["lost_keys"] = _digest(each.keys for each in source.lost)
        self.settings["keys"] = _digest(each.raw_keys for each in source.ranges)

    @property
    def resumable(self) -> Sequence[BackupRange]:
        ranges = self.source.ranges  # A checkpoint includes the keys between its joined ranges.
        return ranges and [replace(ranges[0], end_key=ranges[-1].end_key)]

    def sample_zones(self, is_cancelled: Callable[[], bool]) -> dict[str, list[str]]:
        return sample_zones(self._reader, self.tables.tables, self.notes.append, is_cancelled)

    def resource_groups(self, problems: list[str]) -> list[ResourceGroup]:
        return list(read_resource_groups(self._schema_reader.pairs, problems))

    def _missing(self, reader: ChainReader) -> KeySet:
        """Return the keys to export that the backup chain does not have."""
        wanted = (self.tables.keys & reader.coverage.scope) - self._excluded
        if reader.newest[1].is_raw_kv:
            # RawKV data has no tables that could reach beyond the backup's own key range.
            wanted &= reader.chain.links[-1].window
        return wanted - reader.coverage.complete_keys


@contextlib.contextmanager
def chain_contents(
    backup: BackupChoice, request: ExportRequest, is_cancelled: Callable[[], bool] = lambda: False
) -> Iterator[ChainContents]:
    """Open the chain of `backup`, and yield it as the source of an export."""
    with open_storage(backup.storage) as storage:
        check_apart_from_backups(request.to, backup.storage, storage)
        reader = backup.open(storage)
        with (
            salvaging(reader, request.work_dir, is_cancelled)
            if request.skips_damaged
            else contextlib.nullcontext()
        ) as salvage:
            yield ChainContents(backup.storage, reader, request, backup.gate, salvage)


def _digest(ranges: Iterable[KeyRange]) -> str:
    return hashlib.sha256(repr([(e.start_key, e.end_key) for e in ranges]).encode()).hexdigest()


def _without_tables(schemas: Schemas, excluded: KeySet) -> Schemas:
    """Return the schemas without the tables in the keys `excluded`, and without empty databases.

    System databases are always kept.
    """
    tables = tuple(each for each in schemas.tables if not is_excluded(each, excluded))
    used = {each.database.id for each in tables}
    databases = tuple(each for each in schemas.databases if each.id in used or each.is_system)
    return replace(schemas, tables=tables, databases=databases)


def _gaps(tables: ExportedTables, missing: KeySet, backup: str) -> Iterator[Notice]:
    """Yield a notice for each table with `missing` keys, and one for all other such keys."""

    def notice(what: str, keys: KeySet) -> Notice:
        return Notice(Kind.NOT_IN_BACKUP, {"what": what, "backup": backup}, keys)

    others, table_gaps = list[KeyRange](), dict[str, list[KeyRange]]()
    for keys in missing.ranges:
        table = tables.by_id.get(table_of(keys.start_key) or 0)
        (others if table is None else table_gaps.setdefault(table.stem, [])).append(keys)
    for table in tables.tables:
        if gaps := table_gaps.get(table.stem):
            parts = (TablePart(each) for each in table.ids)
            is_all = gaps == list(
                KeySet.of(KeyRange(each.prefix, each.end) for each in parts).ranges
            )
            what = "none of its rows are" if is_all else f"keys {KeySet(tuple(gaps))} are not"
            yield notice(f"table {table.shown_name}: {what}", KeySet(tuple(gaps)))
    if others:
        yield notice(f"keys {KeySet(tuple(others))} are not", KeySet(tuple(others)))
