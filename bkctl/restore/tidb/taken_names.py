"""Refuses to restore tables whose names are in use, and advises commands that keep live rows.

In this order: a copy of only the lost partitions, copies of the tables, and --replace. The last is
never advised with --before-drop, because the application has gone on writing since the accident.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from bkctl.errors import Advice, UsageError
from bkctl.restore.tidb.model import TablesRequest
from bkctl.restore.tidb.objects.create_tables import NewTables, folded
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.rewrite.rename_rules import TableName, as_typed, renaming

_MOST_NAMED = 200


def taken_names_error(
    request: TablesRequest,
    tables: NewTables,
    taken: Sequence[ChosenTable],
    lost: Mapping[TableName, Collection[int]],
) -> UsageError:
    """Return the refusal for the `taken` tables. `lost` has their `lost_ids`, by old name."""
    names, more = ", ".join(e.display_name for e in taken[:_MOST_NAMED]), taken[_MOST_NAMED:]
    what = f"{names} is in the cluster already"
    if len(taken) > 1:
        what = f"{len(taken):,} tables are in the cluster already: {names}"
    refusal = UsageError(f"{what}{f' and {len(more):,} more' * bool(more)}")
    selected = [each.old_name for each in tables.chosen]
    blocked, values = {each.old_name for each in taken}, dict[str, object]()
    intact = {each for each in blocked if not lost[each]}
    if request.dropped_ids is not None and 0 < len(intact) < len(selected):
        selected = [each for each in selected if each not in intact]
        if len(selected) <= len(intact):
            values["tables"] = tuple(as_typed(*each) for each in selected)
        else:
            values["tables"] = [f"!{as_typed(*each)}" for each in sorted(intact)]
    in_use = tables.existing(each.new_name for each in taken)
    in_use |= {(each, "") for each in tables.databases()}
    in_use |= {folded(each.new_name) for each in tables.chosen}
    copied = [each for each in taken if not (values and each.old_name in intact)]
    given = request.renames.limited_to(selected) if values else request.renames
    others = [each for each in selected if each not in blocked]
    values |= renaming((each.old_name for each in copied), "old", in_use, given, others).values
    values["resume"] = None  # With other names, it is another restore.
    if len(selected) == len(copied) == 1 and not (only := copied[0]).partition_ids:
        ids = lost[only.old_name]
        parts = tuple(as_typed(each.name.text) for each in only.table.partitions if each.id in ids)
        if parts and only.table.id not in ids:
            purpose = "To restore only the lost partitions, into a copy"
            refusal.advising(Advice(purpose, values | {"partition": parts}))
    purpose = "To restore a copy" if copied else "To restore only what is missing"
    refusal.advising(Advice(purpose, values))
    if request.dropped_ids is None:
        rows = "the live rows that the backup lacks"
        refusal.advising(Advice("To replace the live tables", {"replace": True}, destroys=rows))
    return refusal
