"""Plans the undo of a transaction or a time range from the history of the changed rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.history.changes import BATCH_BYTES, BATCH_ROWS, changed_rows, select_tables
from bkctl.history.model import MOST_BYTES, MOST_VERSIONS, History
from bkctl.history.schemas import PhysicalTable, physical_tables
from bkctl.history.undo.decide import LaterWrites, Row, decide
from bkctl.history.undo.statements import TableStatements
from bkctl.history.undo.steps import Conflict, Plan
from bkctl.tidb.schema.table_info import read_foreign_keys
from bkctl.tidb.table_filter import TableFilter


class UndoRequest(Struct, frozen=True):
    """What to revert: the commits up to `end_ts`, or only those of the transaction `txn`."""

    txn: int | None
    end_ts: int
    overwrites: bool = False


class _Affected(Struct, gc=False):
    """A changed row: its images before the change, after it, and after each later write.

    Of a hot row, `images` has only the last later writes. The others are summed up in `later`, and
    `where` is then the condition that selected the row after them.
    """

    key: bytes
    commit_ts: int
    images: list[bytes | None]
    was_written_again: bool = False
    later: LaterWrites | None = None
    where: str = ""


class _PossibleMoves:
    """Notices deletes and inserts of one table, which may be the two halves of a key change."""

    def __init__(self) -> None:
        self._kinds: set[bool] = set()
        self._has_later_write = False

    def add(self, rows: Iterable[_Affected]) -> None:
        for row in rows:
            before, after = row.images[:2]
            if before is None or after is None:
                self._kinds.add(before is None)
                self._has_later_write |= row.was_written_again

    @property
    def were_written_again(self) -> bool:
        return len(self._kinds) == 2 and self._has_later_write


def plan_undo(
    history: History,
    wanted: TableFilter | None,
    request: UndoRequest,
    plan: Plan,
    check_live: Callable[[PhysicalTable], str],
) -> None:
    """Add the statements and conflicts for the `wanted` tables to `plan`.

    `check_live` returns why the running TiDB's table differs from its newest known definition.
    """
    tables = physical_tables(history, wanted, with_foreign_keys=True)
    # TRUNCATE and PARTITION BY replace a table by another one of the same name.
    by_name: dict[str, list[PhysicalTable]] = {}
    for table in select_tables(history, tables, wanted):
        by_name.setdefault(table.definitions[-1].info.full_name, []).append(table)
    for name, parts in by_name.items():
        # A row can move between partitions, so a table is reverted entirely or not at all.
        reasons = (_find_obstacle(history, part, request, check_live) for part in parts)
        if reason := next(filter(None, reasons), ""):
            plan.left_out[name] = reason
            continue
        moves = _PossibleMoves()
        for part in parts:
            for batch in _batches(_affected_rows(history, part, request, with_later=True)):
                _plan_rows(TableStatements(part), batch, request, plan)
                moves.add(batch)
        if moves.were_written_again:
            plan.notes.append(
                f"table {name}: the change both deleted and inserted rows, and some of them were "
                "written again. If it changed primary keys or moved rows between partitions, check "
                "those rows: the delete and the insert are reverted independently"
            )
    if history.lacks_imports and plan.total("delete"):
        raise UsageError(
            "cannot undo from this log backup: IMPORT INTO ran after the base backup, and an "
            "updated imported row would be deleted as if it had been inserted. Use a backup that "
            "was taken after the import, or use only --pd or --db"
        )
    plan.order_handovers()
    plan.notes += _foreign_key_notes(tables, plan)


def _affected_rows(
    history: History, table: PhysicalTable, request: UndoRequest, *, with_later: bool
) -> Iterator[_Affected]:
    for row in changed_rows(history, table):
        value, size = row.before, 0
        found: _Affected | None = None
        for version in row.versions:
            before, value = value, value if version.is_lock else version.value
            if version.commit_ts <= request.end_ts and request.txn in (None, version.start_ts):
                if version.is_lock:
                    continue
                if found is None:
                    found = _Affected(row.key, version.commit_ts, [before, value])
                else:
                    found = _Affected(row.key, found.commit_ts, [found.images[0], value])
            elif with_later and found is not None and found.images[0] != found.images[1]:
                found.images.append(value)
                found.was_written_again |= value != found.images[1]
                size += len(value or b"")
                if size > MOST_BYTES or len(found.images) > MOST_VERSIONS:
                    [(found.where, _, _, found.later)] = _decoded(TableStatements(table), [found])
                    del found.images[2:]
                    size = 0
        if found is not None and found.images[0] != found.images[1]:
            yield found


def _decoded(
    sql: TableStatements, batch: Sequence[_Affected]
) -> Iterator[tuple[str, Row | None, Row | None, LaterWrites]]:
    """Yield each row's condition, its values before and after the change, and the later writes."""
    present = [(row.key, image) for row in batch for image in row.images if image is not None]
    decoded = iter(sql.decode([key for key, _ in present], [image for _, image in present]))
    for row in batch:
        where, images = "", list[Row | None]()
        for image in row.images:
            where, values = (where, None) if image is None else next(decoded)
            images.append(values)
            if len(images) == 2:
                where = row.where or where
        before, after, *rest = images
        later = row.later or LaterWrites(after)
        for each in rest:
            later.add(each)
        yield where, before, after, later


def _batches(rows: Iterable[_Affected]) -> Iterator[list[_Affected]]:
    batch: list[_Affected] = []
    count = size = 0
    for row in rows:
        batch.append(row)
        count += len(row.images)
        size += sum(len(image) for image in row.images if image)
        if count >= BATCH_ROWS or size >= BATCH_BYTES:
            yield batch
            batch, count, size = [], 0, 0
    if batch:
        yield batch


def _plan_rows(
    sql: TableStatements, batch: Sequence[_Affected], request: UndoRequest, plan: Plan
) -> None:
    counts = plan.counts[sql.name]
    for row, (where, before, after, later) in zip(batch, _decoded(sql, batch), strict=True):
        if before == after:
            continue  # only the encoding or a dropped column differs
        current = later.current
        decision = decide(before, after, later, sql.automatic, overwrites=request.overwrites)
        if decision.reason:
            described = sql.describe(decision.conflicting, before, after, current)
            plan.add_conflict(
                Conflict(sql.name, where, decision.reason, described, request.overwrites)
            )
        if decision.wanted != current:
            step = sql.step(row.key, where, after, current, decision.wanted)
            if decision.reason:
                step = replace(
                    step, counted_as="overwritten" if request.overwrites else "conflicts"
                )
            if handover := sql.handover(current, decision.wanted):
                plan.add_handover(step, handover)
            else:
                plan.add(step)
            counts[step.action.name.lower()] += 1
        elif not decision.reason:
            counts["already_reverted"] += 1


def _find_obstacle(
    history: History,
    table: PhysicalTable,
    request: UndoRequest,
    check_live: Callable[[PhysicalTable], str],
) -> str:
    """Return why the changed rows of a table cannot be reverted, or "" if they can."""
    first = table.definitions[0]
    is_original = first.since <= history.start_ts
    if table.until is None:
        general = check_live(table)
    else:
        general = "it was dropped, truncated or repartitioned"
        if request.txn is None and is_original and table.until <= request.end_ts:
            return f"{general} in this time range, and undo does not revert DDL"
    reasons = {each: table.describe_conversion(each) for each in table.definitions}
    if not general and not any(reasons.values()) and is_original:
        return ""
    for row in _affected_rows(history, table, request, with_later=False):
        if row.commit_ts < first.since and not history.is_net:
            return "DDL copied its rows to a new partition or table in this time range"
        if reason := general or reasons[first if history.is_net else table.at(row.commit_ts)]:
            return reason
    return ""


def _foreign_key_notes(tables: Sequence[PhysicalTable], plan: Plan) -> Iterator[str]:
    changed = {name.lower() for name, counts in plan.counts.items() if counts}
    definitions = {table.definitions[-1].info.id: table.definitions[-1] for table in tables}
    for each in definitions.values():
        for key in read_foreign_keys(each.info):
            parent = f"{key.database.text or each.info.database.name}.{key.table.text}"
            if key.is_enforced and changed & {parent.lower(), each.info.full_name.lower()}:
                yield (
                    f"the foreign key {key.name.text} from {each.info.full_name} to {parent} is "
                    "not checked and does not cascade; later writes may leave rows without a parent"
                )
