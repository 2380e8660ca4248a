"""Plans the undo of a transaction or a time range from the history of the changed rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby

from msgspec import Struct

from bkctl.history.changes import BATCH_BYTES, BATCH_ROWS, changed_rows, select_tables
from bkctl.history.model import History, KeyHistory
from bkctl.history.schemas import Definition, PhysicalTable, physical_tables
from bkctl.history.undo.decide import Row, decide
from bkctl.history.undo.statements import TableStatements
from bkctl.history.undo.steps import Conflict, Plan
from bkctl.tidb.table_filter import TableFilter


class UndoRequest(Struct, frozen=True):
    """What to revert: the commits up to `end_ts`, or only those of the transaction `txn`."""

    txn: int | None
    end_ts: int
    overwrites: bool = False


class _Affected(Struct, frozen=True, gc=False):
    """A changed row: its images before the change, after it, and after each later write."""

    key: bytes
    commit_ts: int
    images: list[bytes | None]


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
    tables = physical_tables(history)
    by_table = sorted(select_tables(tables, wanted), key=lambda each: each.definitions[-1].info.id)
    for _, group in groupby(by_table, lambda table: table.definitions[-1].info.id):
        parts = list(group)
        name = parts[0].definitions[-1].info.full_name
        # A row can move between partitions, so a table is reverted entirely or not at all.
        reasons = (_find_obstacle(history, part, request, check_live) for part in parts)
        if reason := next(filter(None, reasons), ""):
            plan.left_out[name] = reason
            continue
        for part in parts:
            for batch in _batches(_affected_rows(changed_rows(history, part), request)):
                _plan_rows(TableStatements(part), batch, request, plan)
    plan.order_moves()
    plan.notes += _foreign_key_notes(tables, plan)


def _affected_rows(rows: Iterable[KeyHistory], request: UndoRequest) -> Iterator[_Affected]:
    for row in rows:
        value, commit_ts, images = row.before, 0, list[bytes | None]()
        for version in row.versions:
            before, value = value, value if version.is_lock else version.value
            is_selected = version.commit_ts <= request.end_ts and request.txn in (
                None,
                version.start_ts,
            )
            if not is_selected:
                if images:
                    images.append(value)
            elif not version.is_lock:
                commit_ts = commit_ts or version.commit_ts
                images = [images[0] if images else before, value]
        if images and images[0] != images[1]:
            yield _Affected(row.key, commit_ts, images)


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
    present = [(row.key, image) for row in batch for image in row.images if image is not None]
    decoded = iter(sql.decode([key for key, _ in present], [image for _, image in present]))
    counts = plan.counts[sql.name]
    for row in batch:
        where, images = "", list[Row | None]()
        for image in row.images:
            where, values = (where, None) if image is None else next(decoded)
            images.append(values)
        before, after, *later = images
        if before == after:
            continue  # only the encoding or a dropped column differs
        current = images[-1]
        decision = decide(before, after, later, sql.automatic, overwrites=request.overwrites)
        if decision.reason:
            described = sql.describe(decision.conflicting, before, after, current)
            plan.add_conflict(
                Conflict(sql.name, where, decision.reason, described, request.overwrites)
            )
        if decision.wanted != current:
            step = sql.step(row.key, where, after, current, decision.wanted)
            if move := sql.move(current, decision.wanted):
                plan.add_move(step, move)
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
    first, newest = table.definitions[0], table.definitions[-1]
    reasons = {each: _compare(each, newest) for each in table.definitions}
    general = "" if table.exists else "it was dropped, truncated or repartitioned since"
    general = general or check_live(table)
    if not general and not any(reasons.values()) and first.since <= history.start_ts:
        return ""
    for row in _affected_rows(changed_rows(history, table), request):
        if row.commit_ts < first.since and not history.is_net:
            return "DDL copied its rows to a new partition or table in this time range"
        if reason := general or reasons[first if history.is_net else table.at(row.commit_ts)]:
            return reason
    return ""


def _compare(then: Definition, now: Definition) -> str:
    """Return why rows of the definition `then` cannot be read with the definition `now`."""
    if then is now:
        return ""
    if then.info.id != now.info.id:
        return "its rows were exchanged with another table since"
    old, new = ({each.id: each.name.text for each in one.model.columns} for one in (then, now))
    # A change of type that rewrites the values replaces the column's ID.
    if (gone := old.keys() - new.keys()) and new.keys() - old.keys():
        return f"its column {old[min(gone)]} was replaced or converted to another type since"
    return ""


def _foreign_key_notes(tables: Sequence[PhysicalTable], plan: Plan) -> Iterator[str]:
    changed = {name.lower() for name, counts in plan.counts.items() if counts}
    definitions = {table.definitions[-1].info.id: table.definitions[-1] for table in tables}
    for each in definitions.values():
        if not each.info.document.get("fk_info"):
            continue
        for key in each.model.foreign_keys:
            parent = f"{key.database.text or each.info.database.name}.{key.table.text}"
            if key.is_enforced and changed & {parent.lower(), each.info.full_name.lower()}:
                yield (
                    f"the foreign key {key.name.text} from {each.info.full_name} to {parent} is "
                    "not checked and does not cascade; later writes may leave rows without a parent"
                )
