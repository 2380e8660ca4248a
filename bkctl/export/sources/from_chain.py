"""Exports a backup chain as of its last backup timestamp, using only the backup files."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.errors import DamagedBackupError, UsageError
from bkctl.export.model.request import PIECE_SIZE, ExportRequest
from bkctl.export.model.schemas import Schemas, schemas_at_end
from bkctl.export.model.tables import ExportedTables
from bkctl.export.output.check_destination import check_apart_from_backups
from bkctl.export.sources.schema_choice import choose_schemas, describe_damaged_schemas
from bkctl.export.sources.source import tables_to_export
from bkctl.export.sources.task import ExportTask
from bkctl.mvcc.format.keys import DATA_PREFIX, TS_SIZE
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.repository.backupmeta.key_set import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.file_stats import file_column_family
from bkctl.repository.read.chain_reader import ChainReader, open_chain
from bkctl.repository.read.chain_salvage import SCHEMA_KEYS, ChainSalvage, salvaging
from bkctl.repository.read.lost_keys import Loss, TablesByKey, advising_skip_damaged
from bkctl.repository.read.repaired_chain import Repairs
from bkctl.source.dispatch.dispatcher import BackupRun, FairShares, RunResult
from bkctl.source.dispatch.range_failure import RangeFailure
from bkctl.source.dispatch.split_ranges import Sizes, balance
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import Output
from bkctl.source.model.range_progress import Span, subtract_spans
from bkctl.sst.write.writer import Compression
from bkctl.storage.limit import RateLimit
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.store.format.manifest import LiveFile
from bkctl.tidb.tablecodec import META, TablePart, table_of

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_WRITE, _DEFAULT = "write", "default"


class ChainContents:
    """A backup chain as the source of an export: lists the tables and key
    ranges, and exports them.
    """

    minority: tuple[int, ...] = ()
    refused: tuple[RangeFailure, ...] = ()
    lost: tuple[str, ...] = ()

    def __init__(
        self,
        spec: StorageSpec,
        reader: ChainReader,
        request: ExportRequest,
        cipher: Cipher | None,
        salvage: ChainSalvage | None = None,
    ) -> None:
        """Select the tables and key ranges to export from the backup chain that `reader` reads.

        With `salvage`, the keys that damaged files have lost are skipped and listed in `lost`.

        Raise UsageError if the chain does not have the requested data.
        """
        self._spec, self._request, self._cipher = spec, request, cipher
        meta = reader.newest[1]
        self.backups, self.end_ts = reader.backups, reader.end_ts
        self._is_raw, self._api_version = meta.is_raw_kv, meta.api_version
        self.has_plain_keys = has_plain_keys(self._is_raw, self._api_version)
        schema_reader, lost_schemas = (reader, []) if salvage is None else salvage.schema_reader()
        with advising_skip_damaged(is_set=salvage is not None):
            read_own = (
                Schemas if self._is_raw else partial(schemas_at_end, schema_reader, request.tables)
            )
            schemas = choose_schemas(request, read_own, meta.cluster_id, self.end_ts)
        is_own = not self._is_raw and request.borrowed is None
        damaged_schemas = reader.damaged(SCHEMA_KEYS) if is_own and schemas.databases else []
        if lost_schemas or damaged_schemas:
            schemas = replace(schemas, may_lack_tables=True)
        if damaged_schemas:
            schemas = replace(schemas, loss=describe_damaged_schemas(damaged_schemas[0].reason))
        if lost_schemas and request.tables is not None and not schemas.has_tables:
            raise DamagedBackupError(
                "--filter: cannot select tables, because TiDB's schemas are lost "
                f"({lost_schemas[0].reason}) and backupmeta has none; omit --filter"
            )
        self.tables, self.databases = tables_to_export(
            schemas, request, is_raw=self._is_raw, api_version=self._api_version
        )
        self.schemas = schemas
        families = {file_column_family(file) for file in reader.files}
        self._family = min(families, default=_DEFAULT) if self._is_raw else _WRITE
        self._files = [_to_live_file(file, self.has_plain_keys) for file in reader.files]
        self.settings = {
            "backups": list(self.backups),
            "end_ts": self.end_ts,
            "sha256": reader.sha256,
        }
        self.notes = reader.all_warnings
        self.notes += self._gaps(reader)
        keys = self.tables.keys & reader.coverage.complete_keys
        self.ranges = [_to_backup_range(each, self.has_plain_keys) for each in keys.ranges]
        self._repairs: Repairs | None = None
        if salvage is not None:
            self._skip_damaged(salvage, keys, lost_schemas)
        # All damage that was skipped in a log is listed, also that of system tables.
        doubted = keys if reader.is_partial else ALL_KEYS
        self.lost += tuple(
            self._names.describe(each, "uncertain keys") for each in reader.uncertain(doubted)
        )

    @cached_property
    def _names(self) -> TablesByKey:
        return TablesByKey({id_: table.shown_name for id_, table in self.tables.by_id.items()})

    def _skip_damaged(self, salvage: ChainSalvage, keys: KeySet, lost_schemas: list[Loss]) -> None:
        """Repair the damaged files that have `keys`, and list the keys that are lost."""
        losses = [
            Loss(each.keys, f"{each.reason}; tables whose schemas were in these keys are unknown")
            for each in lost_schemas
        ]
        losses += salvage.examine(keys - SCHEMA_KEYS if lost_schemas else keys)
        losses.sort(key=lambda each: each.keys.start_key)
        self.lost = tuple(map(self._names.describe, losses))
        self.notes += salvage.warnings
        self._repairs = salvage.repairs
        if losses:
            # A resumed export must not keep files that were written with other keys missing.
            bounds = [(each.keys.start_key, each.keys.end_key) for each in losses]
            self.settings["lost_keys"] = hashlib.sha256(repr(bounds).encode()).hexdigest()

    def size_of(self, brange: BackupRange) -> int:
        return self._sizes.of(brange)

    def run(self, output: Output, finished: Sequence[Span], context: RunContext) -> RunResult:
        executor, name = context.executor, output.name
        remaining = list(subtract_spans(self.ranges, finished))
        ranges = balance(remaining, self._files, self._request.jobs, PIECE_SIZE)
        with output.staging(self._request.work_dir) as staging:
            to = output.spec
            if output.rate_limit is not None:
                limit = RateLimit(output.rate_limit, staging / "rate-limit")
                to = replace(to, rate_limit=limit)
            task = ExportTask(
                views=(),
                start_ts=0,
                end_ts=self.end_ts,
                is_raw=self._is_raw,
                family=self._family,
                compression=Compression(),
                sst_max_size=0,
                storage=to,
                name=name,
                staging=staging,
                api_version=self._api_version,
                chain=self.backups,
                chain_storage=self._spec,
                chain_cipher=self._cipher,
                chain_repairs=self._repairs,
            )
            context.listener.started(len(ranges), None, executor.staff(len(ranges)))
            try:
                shares = FairShares(ranges, executor, self.size_of)
                run = BackupRun(
                    executor,
                    output.specify(task),
                    shares,
                    context.listener,
                    is_cancelled=context.is_cancelled,
                )
                return run.run()
            finally:
                context.listener.finished()

    def _gaps(self, reader: ChainReader) -> Iterator[str]:
        """Yield a message for each table or key range to export that the backup chain is missing.

        Raise UsageError instead, unless `--allow-gaps` is set.
        """
        missing = (self.tables.keys & reader.coverage.scope) - reader.coverage.complete_keys
        gap_messages = list(_describe_gaps(self.tables, missing, reader.backups[-1]))
        if gap_messages and not self._request.allow_gaps:
            count_of_others = (
                f" (and {len(gap_messages) - 1:,} more)" if len(gap_messages) > 1 else ""
            )
            filter_advice = "select other tables with --filter, or " if self.tables.tables else ""
            raise UsageError(
                f"{self._spec}: {gap_messages[0]}{count_of_others}; "
                f"{filter_advice}pass --allow-gaps to export the available data"
            )
        yield from gap_messages

    @cached_property
    def _sizes(self) -> Sizes:
        return Sizes(self._files, ())


@contextlib.contextmanager
def chain_contents(
    spec: StorageSpec,
    name: str | None,
    at: int | None,
    request: ExportRequest,
    *,
    store_id: int | None = None,
    cipher: Cipher | None = None,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> Iterator[ChainContents]:
    """Open a backup chain in the repository `spec`, and yield it as the source of an export.

    The backup name `name`, the timestamp `at` and `store_id` select the chain, as they do for
    `open_chain`.
    """
    with open_storage(spec) as storage:
        check_apart_from_backups(request.to, spec, storage)
        reader = open_chain(storage, name, at, store_id=store_id, cipher=cipher)
        with (
            salvaging(reader, request.work_dir, is_cancelled)
            if request.skips_damaged
            else contextlib.nullcontext()
        ) as salvage:
            yield ChainContents(spec, reader, request, cipher, salvage)


def _describe_gaps(tables: ExportedTables, missing: KeySet, backup: str) -> Iterator[str]:
    """Yield messages that describe the key ranges missing from a backup.

    There is one message per affected table, and one for all keys outside these tables.
    """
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
            yield f"table {table.shown_name}: {what} in backup {backup}"
    if others:
        yield f"keys {KeySet(tuple(others))} are not in backup {backup}"


def _to_backup_range(keys: KeyRange, has_plain_keys: bool) -> BackupRange:
    start, end = keys.start_key, keys.end_key
    if not has_plain_keys:
        start, end = encode(start) if start else b"", encode(end) if end else b""
    region = Region(table_of(keys.start_key) or 0, start, end, RegionEpoch(0, 0))
    return BackupRange(region, start, end, has_plain_keys)


def _to_live_file(file: BackupFile, has_plain_keys: bool) -> LiveFile:
    """Convert the metadata of a backup's SST file to the form that describes a store's SST file.

    This lets an export estimate the sizes of key ranges in a backup with the code used for stores.
    """
    first = DATA_PREFIX + file.start_key
    if not has_plain_keys:
        # A file that starts before TiDB's meta keys usually contains only meta keys.
        start = META if file.start_key < META < file.end_key else file.start_key
        first = DATA_PREFIX + encode(start) + bytes(TS_SIZE)
    return LiveFile(0, _WRITE, 1, file.size, first, first, 0)
