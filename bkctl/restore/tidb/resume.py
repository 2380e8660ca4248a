"""Decides which loaded rows `restore --tidb --resume` keeps, and which it loads again.

A temporary table is kept if it has the recorded IDs and definition, and if TiKV finds no commit in
its loaded rows after the recorded timestamp. Otherwise it is restored again. A write to other keys
is overwritten by the load, or fails the verification or the row count, as does a delete that GC has
removed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.changed_ranges import ChangeFinder
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.kv.reading import pairs_of, raw_pages
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import TS_SIZE, encode_ts
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.restore.cluster.checkpoint import Checkpoint
from bkctl.restore.into_log.record import RangeCopy
from bkctl.restore.tidb.complete_tables import changing_indexes
from bkctl.restore.tidb.loading.load import PartToLoad, TableLoader
from bkctl.restore.tidb.loading.log_copies import LogCopies
from bkctl.restore.tidb.loading.rewrite_worker import Slice, SliceTotals
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.next_ids import find_low_counters
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import Progress, Slicing, Stage, TableProgress, definition_digest
from bkctl.tidb.rewrite.id_mapping import MovedPart
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.ddl import create_statement, quoted
from bkctl.tidb.schema.sequences import is_unused_copy
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.tablecodec import TablePart
from bkctl.user_data import private
from bkctl.verdict.notice import Message


class UnloadedTable(Struct, frozen=True):
    """A table that exists in the cluster but is not fully loaded, with its data and progress.

    `notes` is the list of its notes in `NewTables`.
    """

    chosen: ChosenTable
    created: Table
    parts: list[MovedPart]
    record: TableProgress
    notes: list[Message]


def load_remaining(
    loader: TableLoader,
    tables: Sequence[UnloadedTable],
    borders: Sequence[bytes],
    checkpoint: Checkpoint[Progress],
    log: LogCopies,
) -> None:
    """Load the remaining key ranges of `tables`, and checkpoint the tables as LOADED.

    `borders` are the keys at which `loader` splits the tables into ranges.
    """
    parts: list[PartToLoad] = []
    loading: dict[int, tuple[TableProgress, Slicing]] = {}
    for each in tables:
        slicing = Slicing(each.parts, borders)
        each.record.use_slicing(slicing.digest)
        loading[each.created.id] = each.record, slicing
        parts += (
            PartToLoad(each.chosen, each.created, part, each.record.is_logged)
            for part in each.parts
        )

    def is_loaded(moving: PartToLoad, keys: KeyRange) -> bool:
        record, slicing = loading[moving.created.id]
        return slicing.number(keys.start_key) in record.slices

    def copy_of(moving: PartToLoad, keys: KeyRange) -> RangeCopy | None:
        record, slicing = loading[moving.created.id]
        return log.copy_of(record, slicing.number(keys.start_key))

    def on_loaded(job: Slice, totals: SliceTotals) -> None:
        (record, slicing), now = loading[job.table_id], loader.stores.pd.tso()
        with checkpoint.changing():
            record.add_slice(slicing.number(job.source.keys.start_key), job, totals, now)

    parts.sort(key=lambda moving: moving.part.new.prefix)
    loader.load(parts, borders, on_loaded, is_loaded, copy_of)
    with checkpoint.changing():
        for each in tables:
            _plan_rebuild_of_wrong_indexes(each)
            changing = changing_indexes(each.chosen.table, each.record)
            each.record.definition = definition_digest(each.created, changing)
            each.record.stage = Stage.LOADED
    checkpoint.flush()


def _plan_rebuild_of_wrong_indexes(loaded: UnloadedTable) -> None:
    record = loaded.record
    if wrong := record.indexes_with_wrong_partitions():
        loaded.notes.extend(
            f"TiDB rebuilds its global index {private(ascii(each.name.text))}, whose entries in "
            "the backup have wrong partition IDs, as after br restore; rebuild it in the source "
            "cluster too"
            for each in loaded.chosen.table.indexes
            if each.id in wrong
        )
        record.rebuilt = tuple(sorted({*record.rebuilt, *wrong}))
        record.keep_notes(loaded.notes)


def adopt_objects(
    tables: NewTables, records: Mapping[TableName, TableProgress], found: Mapping[TableName, Table]
) -> None:
    """Record in `tables` which of the cluster's tables (`found`) an interrupted restore created.

    Views and sequences count as tables. `records` has the progress from that restore's checkpoint.
    """
    for each in tables.remaining:
        record, final = records[each.new_name], found.get(each.new_name)
        if final is not None and _is_own(each, record, final):
            if record.stage is Stage.PUBLISHED:
                tables.published[each.new_name] = final
            elif each.table.sequence is not None or record.is_in_place:
                tables.adopt(each)
        elif each.has_rows and not record.is_in_place and tables.temporary_name(each) in found:
            tables.adopt(each)


def _is_own(each: ChosenTable, record: TableProgress, found: Table) -> bool:
    """Return whether this restore, and not a user, created the table, view or sequence `found`."""
    if found.id == record.old_id:
        return False
    if record.id or each.has_rows:
        return found.id == record.id
    if each.table.view is not None:
        return found.view is not None and found.view.select == each.table.view.select
    # The run may have died before it recorded the ID. Creating the sequence again loses nothing
    # if it has the same definition, and nobody has taken a value from it.
    return (
        found.sequence is not None
        and create_statement(found, "") == create_statement(each.table, "")
        and is_unused_copy(each.table, found)
    )


class ResumeInspector:
    """Finds out whether the work on an unfinished table or sequence can be continued."""

    def __init__(
        self,
        tables: NewTables,
        stores: StoreClient,
        sources: Mapping[TableName, str],
        slicing: Callable[[ChosenTable, Table], Slicing],
        *,
        resumes: bool,
    ) -> None:
        """Prepare to inspect the `tables` that an interrupted restore left in the cluster.

        `sources` has a digest of each table's schema and files in the backup. `slicing` returns how
        a created table is split into key ranges for loading.

        `resumes` says whether the user has asked to keep the loaded data.
        """
        self._resumes = resumes
        self._tables, self._stores, self._sources, self._slicing = tables, stores, sources, slicing

    def obstacle(self, each: ChosenTable, record: TableProgress, found: Table | None) -> str | None:
        """Return why an interrupted restore's table or sequence must be recreated, or else None.

        `found` is its schema in the cluster, or None if it does not exist.

        The reason is empty if no usable data is lost. Raise UsageError if a resumed run selects
        other data, and ClusterError if TiKV cannot tell whether the table was written to.
        """
        if found is None:
            return "was dropped or renamed" if record.ts else ""
        if (sequence := each.table.sequence) is not None:
            is_complete = not sequence.is_cycle and not any(find_low_counters(each.table, found))
            return None if record.id or is_complete else ""
        has_same_source = record.source == self._sources[each.new_name]
        if not record.ts:
            return None if has_same_source and self._is_unchanged(each, record, found) else ""
        if found.id != record.id:
            return "was truncated or replaced"
        if self._resumes and not has_same_source:
            raise UsageError(
                f"cannot resume table {each.display_name}: the interrupted restore read other "
                "files for it. Specify the same base backup, --log, --skip-damaged and --fill-from "
                "as before. To load the table again instead, run DROP TABLE "
                f"{private(quoted(*self._tables.temporary_name(each)))} and repeat this command"
            )
        if not self._is_unchanged(each, record, found):
            return "was altered"
        if self._has_commits(each, self._loaded_rows(each, record, found), record.ts):
            return "was written to"
        if not has_same_source:
            return ""
        if record.rebuilt:
            # The digest leaves these indexes out, so they are examined and checked again.
            record.stage = min(record.stage, Stage.LOADED)
        return None

    def _is_unchanged(self, each: ChosenTable, record: TableProgress, found: Table) -> bool:
        changing = changing_indexes(each.table, record) if record.stage >= Stage.LOADED else ()
        forms = [found]
        names = {key.name.folded for key in found.foreign_keys}
        if names and names <= {key.name.folded for key in each.foreign_keys}:
            # --replace adds foreign keys before the rename, and TiDB may add an index for each.
            added = [e for e in found.indexes if e.id > record.last_index_id]
            own = [e for e in found.indexes if not (e in added and e.name.folded in names)]
            forms.append(replace(found, fk_info=None, index_info=own))
        return any(definition_digest(e, changing) == record.definition for e in forms)

    def _loaded_rows(self, each: ChosenTable, record: TableProgress, found: Table) -> KeySet:
        if record.stage >= Stage.LOADED:
            parts = [TablePart(one.id) for one in found.partitions] or [TablePart(found.id)]
            return KeySet.of(KeyRange(part.prefix, part.end) for part in parts)
        slicing = self._slicing(each, found)
        record.use_slicing(slicing.digest)
        return KeySet.of(slicing.row_ranges(record.slices))

    def _has_commits(self, each: ChosenTable, keys: KeySet, since: int) -> bool:
        now, resolver = self._stores.pd.tso(), LockResolver(self._stores)

        def clear_locks(start: bytes, end: bytes) -> None:
            resolver.resolve(start, end, now)

        finder = ChangeFinder(self._stores, since, now, clear_locks, lambda: None)
        if finder.problem:  # This version of TiKV cannot be asked.
            for span in keys.ranges:
                clear_locks(span.start_key, span.end_key)
            return any(self._scan_for_commits(span, since) for span in keys.ranges)
        change = next(finder.find(keys.ranges), None)
        if change is not None and change.keys is None:
            raise ClusterError(
                f"cannot find out whether {shown_name(self._tables.temporary_name(each))} was "
                f"written to since it was loaded: {finder.problem or 'a transaction locks it'}"
            )
        return change is not None

    def _scan_for_commits(self, keys: KeyRange, since: int) -> bool:
        raw = StoreClient(self._stores.pd, is_raw=True, is_background=True)
        start, end = map(self._stores.region_key, (keys.start_key, keys.end_key))
        newer = encode_ts(since)  # A later timestamp sorts first.
        records = pairs_of(raw_pages(raw, "write", start, end))
        return any(key[-TS_SIZE:] < newer and value[0] in (PUT, DELETE) for key, value in records)
