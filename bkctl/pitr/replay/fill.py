"""Fill the lost keys of a backup from an older backup, as a temporary incremental backup.

    older backup   |aaaaaaaaaaaaaaaaaaaaaaaa|
    backup         |bbbbbb....bbbbbb..bbbbbb|    . lost
    filled-TS      |      aaaa      aa      |    in a temporary directory; these ranges are in full

Commands read the result like any other chain, through `StorageSpec.overlay`. Its report lists the
filled ranges as `older`. Versions that survive in a lost range, from incremental backups, are kept.

Tables are matched by ID, so a renamed table is filled, and a truncated one is not: TiDB gives it a
new ID, and its older rows were deleted on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.codec.tso import format_ts
from bkctl.errors import DamagedBackupError, UsageError, WrongBackupError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.write import PUT
from bkctl.pitr.log.schemas import first_of_each
from bkctl.pitr.log.versions import LogVersion
from bkctl.pitr.replay.sst_files import BackupFiles
from bkctl.pitr.replay.temporary_backup import publish_temporary, write_schemas
from bkctl.process.folders import PrivateFolder, remove_temporary, temp_file_errors
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.schema_entries import schema_entries
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.covered_keys import CoveredKeys, UncoveredKeys
from bkctl.repository.backupmeta.table_meta import TableNotes
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.read.chain_damage import chain_damage, keys_of
from bkctl.repository.read.chain_reader import BackupChoice, ChainReader, open_chain
from bkctl.repository.read.chain_salvage import ChainSalvage, salvaging
from bkctl.repository.read.table_key_ranges import tables_named_in
from bkctl.storage.base import Storage
from bkctl.storage.scratch import scratch_cipher
from bkctl.storage.url import StorageSpec, open_storage, split_url
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.schema.table_info import NOT_NULL, Column, Table, read_model
from bkctl.tidb.tablecodec import META_KEYS, RECORD_SIZE, TablePart, string_key
from bkctl.tidb.values.column_fit import fits, is_narrowed, may_be_misread, shown_values
from bkctl.tidb.values.decode_column import REALS
from bkctl.tidb.values.table_decoder import TableRows, data_columns
from bkctl.user_data import private
from bkctl.verdict.notice import Message

NAME_PREFIX = "filled-"
# TiDB takes the IDs of tables and DDL jobs from this counter, and has taken more since the older
# backup. If it took one again, a new table would have the rows of another.
_NEXT_ID, _SKIPPED_IDS = string_key(b"NextGlobalID"), 100_000_000
_BATCH_BYTES = 1 << 20


class TableMatch(Struct, frozen=True):
    """The tables whose lost keys must not be filled in from an older backup.

    `refused` has the keys of the tables that do not match the older backup, and `reasons` the
    messages for them. `dropped` has the keys of the tables that only the older backup has.
    """

    refused: KeySet
    reasons: tuple[str, ...]
    dropped: KeySet


def match_tables(
    tables: Sequence[TableInfo],
    older: Iterable[TableInfo],
    holes: KeySet,
    versions: Callable[[KeySet], Iterable[LogVersion]],
) -> TableMatch:
    """Determine which `tables` cannot have their lost keys `holes` filled from an older backup.

    `older` has the table definitions of that backup. `versions` yields what would be filled in for
    some keys, and is read only for the tables with a column that may no longer hold its old values.
    """
    owners = {each: table for table in older for each in table.physical_ids}
    refused, reasons = list[int](), list[str]()
    for table in tables:
        for physical_id, name in table.physical_names.items():
            if not holes & keys_of_ids([physical_id]):
                continue
            rows = TablePart(physical_id)
            lost = versions(holes.within(KeyRange(rows.prefix, rows.end)))
            if reason := _find_obstacle(table, owners.get(physical_id), lost):
                refused.append(physical_id)
                reasons.append(f"table {private(name)}: not filled: {reason}")
    dropped = owners.keys() - {each for table in tables for each in table.physical_ids}
    return TableMatch(keys_of_ids(refused), tuple(reasons), keys_of_ids(dropped))


def superseded_definitions(schemas: SchemaReader, filled: KeySet) -> KeySet:
    """Return the meta keys from an older backup whose database or table has a newer definition.

    `filled` has the keys taken from the older backup. The newer definition has the same name, as
    after TRUNCATE, or the same ID, as after RENAME.
    """
    entries: list[tuple[bytes, tuple[object, ...]]] = [
        (each.meta_key, (each.name.lower(),)) for each in schemas.databases
    ]
    for table in schemas.all_tables(keep_unreadable=True) if filled else ():
        entries.append((table.meta_key, (table.id, (table.database.id, table.name.lower()))))
    later = {mark for key, marks in entries if key not in filled for mark in marks}
    return KeySet.of(
        KeyRange(key, key + b"\0")
        for key, marks in entries
        if key in filled and not later.isdisjoint(marks)
    )


def _find_obstacle(table: TableInfo, older: TableInfo | None, rows: Iterable[LogVersion]) -> str:
    """Return why the `rows` of `older` cannot be rows of `table`, or an empty string."""
    if older is None:
        return (
            "the older backup has no table with its ID, so it was created, truncated or "
            "repartitioned since"
        )
    if older.id != table.id:
        return "a partition was exchanged since the older backup"
    model, old_model = (read_model(each.document, each.full_name) for each in (table, older))
    now, then = ({column.id: column for column in each.columns} for each in (model, old_model))
    # If TiDB rewrites a column in another type, it replaces it with a column that has a new ID.
    added = [each for id_, each in now.items() if id_ not in then and not each.is_virtual]
    if added and any(id_ not in now and not each.is_virtual for id_, each in then.items()):
        return f"{_describe(added[0])} may have changed its type since the older backup"
    for id_, column in now.items():
        if id_ in then and column.has(NOT_NULL) and not then[id_].has(NOT_NULL):
            return f"{_describe(column)} has become NOT NULL since the older backup"
    return _find_misfit(old_model, now, rows)


def _describe(column: Column) -> str:
    return f"column {private(ascii(column.name.text))}"


def _find_misfit(older: Table, now: Mapping[int, Column], rows: Iterable[LogVersion]) -> str:
    """Describe a column of `now`, by ID, that would not hold a value of `rows`, or return ""."""
    # A FLOAT or DOUBLE that gets fewer decimals keeps its stored values, also in TiDB's own rows.
    modified = [
        (old, new)
        for old in data_columns(older)
        if (new := now.get(old.id))
        and old.type.kind not in REALS
        and (is_narrowed(old, new) or may_be_misread(old, new))
    ]
    for batch in _batches(rows) if modified else ():
        handles = ByteStrings.of([each.key[RECORD_SIZE:] for each in batch])
        try:
            found = TableRows(older, handles, ByteStrings.of([each.value or b"" for each in batch]))
            for old, new in modified:
                values = shown_values(old, found)
                if values != shown_values(new, found) or not all(fits(v, new) for v in values):
                    return (
                        f"{_describe(new)} was modified since the older backup, and "
                        "would not keep all of its values from that backup"
                    )
        except DamagedRowError as e:
            return (
                "a column was modified since the older backup, and a row cannot be checked: "
                f"{private(e)}"
            )
    return ""


def _batches(rows: Iterable[LogVersion]) -> Iterator[list[LogVersion]]:
    batch, size = list[LogVersion](), 0
    for each in rows:
        batch.append(each)
        size += len(each.key) + len(each.value or b"")
        if size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


class FillRequest(Struct, frozen=True):
    """Selects a backup with lost keys, and the older backup that supplies these keys.

    - `older`, `older_name`: that backup's repository and name; by default, the newest that fits.
    - `select`: returns the keys that the command reads, given the tables.
    - `skip_damaged`: also fill the keys that the backup's damaged files have lost.
    - `check`: called regularly, and raises to stop the work.
    """

    backup: BackupChoice
    older: StorageSpec
    older_name: str | None
    select: Callable[[Sequence[TableInfo]], KeySet]
    skip_damaged: bool = False
    work_dir: Path | None = None
    check: Callable[[], None] = lambda: None


class Filled(Struct, frozen=True):
    """The backup `name` in `storage`, in which lost keys are filled in from an older backup."""

    storage: StorageSpec
    name: str
    warnings: tuple[Message, ...]


@contextmanager
def filling(request: FillRequest) -> Iterator[Filled]:
    """Provide a temporary backup, with lost keys taken from an older backup, for a `with` block.

    Raise UsageError if no older backup fits, and DamagedBackupError if a needed file is corrupt.
    """
    with PrivateFolder("bkctl-fill-", request.work_dir) as temporary:
        with ExitStack() as stack:
            storage = stack.enter_context(open_storage(request.backup.storage))
            base = request.backup.open(storage)
            if base.newest[1].is_raw_kv:
                raise UsageError(
                    f"{base.newest[0].where}: cannot fill a backup of RawKV data; omit --fill-from"
                )
            request.backup.gate.note_choice(base.warnings)
            salvage = None
            if request.skip_damaged:
                salvage = stack.enter_context(salvaging(base, request.work_dir))
            older_storage, names = _find_older(request, base, stack)
            folder = temporary / f"{NAME_PREFIX}{base.end_ts}"
            if folder.name in storage.list_folders():
                raise UsageError(
                    f"{storage.url}: cannot fill the backup, because the repository has a "
                    f"directory {folder.name}, and that name is needed; rename it"
                )
            for name in names:
                try:
                    older = _open_older(request, base, older_storage, name)
                    filled = _Filler(request, base, salvage, older).write(folder)
                    break
                except (DamagedBackupError, WrongBackupError):  # A base can have the damage.
                    if name == names[-1]:
                        raise
                    with temp_file_errors(folder):
                        remove_temporary(folder)
        yield filled


def _find_older(
    request: FillRequest, base: ChainReader, stack: ExitStack
) -> tuple[Storage, list[str]]:
    """Return the repository and names of older backups that may supply the keys `base` lost."""
    storage = stack.enter_context(open_storage(request.older))
    if request.older_name is not None:
        return storage, [request.older_name]
    known = read_catalog(storage, may_be_brief=True).chains.oldest_first
    if len(known) == 1 and known[0].facts.start_ts:
        # The URL is that of an incremental backup, whose base backups are next to it.
        spec, name = split_url(request.older)
        return stack.enter_context(open_storage(spec)), [name]
    return storage, _choose_older(storage, base, is_same=request.older == request.backup.storage)


def _open_older(
    request: FillRequest, base: ChainReader, storage: Storage, name: str
) -> ChainReader:
    """Open the backup chain to fill from, and check that it is older and of the same cluster."""
    older = open_chain(storage, name, cipher=request.backup.cipher)
    own, (backup_dir, meta) = base.newest[1], older.newest
    problem = ""
    if own.cluster_id and meta.cluster_id and meta.cluster_id != own.cluster_id:
        problem = f"it is of cluster {meta.cluster_id}, but the backup is of {own.cluster_id}"
    elif meta.is_raw_kv or meta.api_version != own.api_version:
        problem = "it has RawKV data or another API version"
    elif older.end_ts > base.end_ts:
        problem = f"it ends at {format_ts(older.end_ts)}, after {format_ts(base.end_ts)}"
    if problem:
        raise UsageError(
            f"{backup_dir.where}: cannot fill from this backup: {problem}. Specify an older backup "
            "of the same cluster with --fill-from"
        )
    return older


def _choose_older(storage: Storage, base: ChainReader, *, is_same: bool) -> list[str]:
    """Return the names of older backups that may supply the keys `base` lost, newest first.

    Backups that cover all keys are preferred. `is_same` means that `base` is also in `storage`.
    """
    chains, cluster_id = read_catalog(storage, may_be_brief=True).chains, base.newest[1].cluster_id
    own = base.backups if is_same else ()

    def fits(backup: BackupSummary) -> bool:
        facts = backup.facts
        return (
            facts.mode == "txn"
            and (facts.end_ts or 0) <= base.end_ts
            and (not cluster_id or facts.cluster_id in (None, cluster_id))
            and backup.name not in own[-1:]
            and not chains.is_orphan(backup)
            and not chains.access_problem(backup)
        )

    scope = base.chain.summary(base.chain.backups[-1]).facts.scope

    def is_entire(backup: BackupSummary) -> bool:
        facts = backup.facts
        has_keys = facts.scope.is_unlimited or facts.scope == scope
        return fits(backup) and has_keys and not facts.is_lacking

    if found := chains.newest_first(is_entire) or chains.newest_first(fits):
        return [each.name for each in found]
    raise UsageError(
        f"--fill-from {storage.url}: it has no other complete backup of cluster {cluster_id} that "
        f"ends at or before {format_ts(base.end_ts)}; specify another repository"
    )


class _Filler:
    """Copies the keys that a backup has lost from an older backup into a temporary backup."""

    def __init__(
        self,
        request: FillRequest,
        base: ChainReader,
        salvage: ChainSalvage | None,
        older: ChainReader,
    ) -> None:
        self._request, self._base, self._salvage, self._older = request, base, salvage, older
        self._in_older = older.coverage.complete_keys - keys_of(older.uncertain(ALL_KEYS))
        self._surviving = base
        self._omitted = NO_KEYS
        self._cipher = scratch_cipher(request.backup.storage.has_key)

    def write(self, folder: Path) -> Filled:
        """Create the backup in the new directory `folder`, unless there is nothing to fill."""
        request, base, older = self._request, self._base, self._older
        meta_holes = self._holes(META_KEYS)
        tables = self._tables(meta_holes & self._in_older)
        holes = meta_holes | self._holes(request.select(tables))
        older_tables = older.tables() if tables and holes else ()
        match = match_tables(tables, older_tables, holes, self._fillable)
        self._omitted |= match.dropped
        filled = (holes & self._in_older) - match.refused
        warnings = [*base.warnings, *match.reasons]
        if (holes - match.refused - self._in_older) & older.coverage.scope:
            warnings.append(f"backup {older.backups[-1]} does not have all of the lost keys")
        if not filled:
            return Filled(request.backup.storage, base.backups[-1], tuple(warnings))
        older.admit(request.backup.gate, request.older, filled)
        with temp_file_errors(folder.parent):
            folder.mkdir()
        files = BackupFiles(folder, base.end_ts, request.check, cipher=self._cipher)
        for keys in filled.ranges:
            files.write(self._versions(keys))
        reason = (
            f"filled from backup {older.backups[-1]}, as of {older.end_ts} "
            f"({format_ts(older.end_ts)})"
        )
        kept = base.coverage.complete_keys - filled
        covered = [CoveredKeys(keys, base.end_ts, base.end_ts) for keys in kept.ranges]
        covered += (CoveredKeys(keys, 0, older.end_ts) for keys in filled.ranges)
        report = Report(
            folder.name,
            "ok",
            "txn",
            base.end_ts,
            base.end_ts,
            covered=tuple(covered),
            complete_through=older.end_ts,
            older=tuple(UncoveredKeys(keys, 0, reason) for keys in filled.ranges),
        )
        with temp_file_errors(folder.parent):
            publish_temporary(
                folder, base, files.files, report, self._table_notes(folder), self._cipher
            )
        storage = replace(request.backup.storage, overlay=str(folder), overlay_cipher=self._cipher)
        return Filled(storage, folder.name, tuple(warnings))

    def _holes(self, wanted: KeySet) -> KeySet:
        """Return the `wanted` keys that the backup should have, but does not."""
        chain, unreadable = self._base.chain, []
        if self._salvage is not None:
            unreadable = self._salvage.examine(wanted)
            self._surviving = self._salvage.reader()
        damage = chain_damage(chain, unreadable)
        has_filter = bool(chain.summary(chain.backups[-1]).facts.tables)
        return (keys_of(damage.lost) if has_filter else damage.missing) & wanted

    def _tables(self, filled: KeySet) -> list[TableInfo]:
        """Return the backup's tables, with the meta keys `filled` taken from the older backup."""

        def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
            ranges = filled.within(KeyRange(start, end)).ranges
            added = ((v.key, v.value or b"") for keys in ranges for v in self._versions(keys))
            return first_of_each(self._surviving.pairs(start, end), added)

        schemas = SchemaReader(records)
        if not schemas.databases:
            return list(tables_named_in(self._base.newest[0]))
        self._omitted = superseded_definitions(schemas, filled)
        return [each for each in SchemaReader(records).all_tables(keep_unreadable=True) if each.id]

    def _fillable(self, keys: KeySet) -> Iterator[LogVersion]:
        """Yield the versions that would be filled in for the lost `keys`."""
        for each in (keys & self._in_older).ranges:
            for version in self._versions(each):
                self._request.check()
                yield version

    def _versions(self, keys: KeyRange) -> Iterator[LogVersion]:
        """Yield a Put for each key of a lost range, from a surviving version or the older backup.

        A surviving version, including a delete, takes precedence.
        """
        end_ts = self._base.end_ts
        own = ((key, (value, end_ts)) for key, value in self._surviving.versions_after(-1, keys))
        older = (
            (each.key, (_raised(each.key, each.value), each.commit_ts))
            for part in (KeySet((keys,)) - self._omitted).ranges
            for batch in self._older.batches(part.start_key, part.end_key)
            for each in batch.versions()
        )
        for key, (value, ts) in first_of_each(own, older):
            if value is not None:
                yield LogVersion(key, ts, ts, PUT, value)

    def _table_notes(self, folder: Path) -> TableNotes | None:
        """Copy the schemas in backupmeta, which readers take from the last backup of a chain."""
        backup_dir, meta = self._base.newest
        if meta.tables is None:
            return None
        schemas = (entry.encoded for entry in schema_entries(backup_dir))
        return write_schemas(
            folder, schemas, meta.tables.policies, meta.tables.new_collations, self._cipher
        )


def _raised(key: bytes, value: bytes | None) -> bytes | None:
    """Return `value`, increased by `_SKIPPED_IDS` if `key` is TiDB's global ID counter.

    The older backup's counter would otherwise hand out IDs that were allocated since.
    """
    if key == _NEXT_ID and value is not None and value.isdigit():
        return b"%d" % (int(value) + _SKIPPED_IDS)
    return value
