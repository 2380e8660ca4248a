"""Which indexes are moved to a new table, and which ones TiDB has to rebuild."""

from __future__ import annotations

import pytest

from bkctl.tidb.rewrite.compare_created import differences
from bkctl.tidb.rewrite.id_mapping import describe_reordering, indexes_to_rebuild, moved_parts
from bkctl.tidb.schema.table_info import Table, read_model
from bkctl.user_data import unmarked
from tests.tidb.made import column, index, partitioned, table_info


def table(version: int, *, is_dropping: bool = False, **more: object) -> Table:
    partition = partitioned([8, 9])
    partition["dropping_definitions"] = partitioned([10])["definitions"] if is_dropping else None
    own = index(2, "g", is_global=True) | {"global_index_version": version, **more}
    indexes = [index(1, "local"), own]
    return read_model(table_info(7, "t", partition=partition, index_info=indexes), "t")


def test_a_primary_key_is_compared_by_its_index_and_not_by_column_flags() -> None:
    def keyed(flags: int, offset: int) -> Table:
        key = index(1, "PRIMARY") | {"is_primary": True}
        key["idx_cols"][0]["offset"] = offset
        cols = [column(1, "id", 1), column(2, "v", flags)]
        return read_model(table_info(7, "t", cols=cols, index_info=[key], pk_is_handle=False), "t")

    assert list(differences(keyed(1, 1), keyed(3, 1))) == []
    assert list(differences(keyed(1, 1), keyed(1, 0))) == ["the primary key has different columns"]


@pytest.mark.parametrize(
    ("old", "new", "is_rebuilt"),
    [
        (table(0), table(0), False),
        (table(0), table(1), True),
        (table(1), table(0), True),
        (table(1), table(1), True),
        (table(0, is_dropping=True), table(0), True),
        (table(0, mv_index=True), table(0, mv_index=True), True),
    ],
)
def test_a_global_index_is_either_moved_or_rebuilt(
    old: Table, new: Table, is_rebuilt: bool
) -> None:
    moved = {part.old.index_id for part in moved_parts(old, new)}
    assert moved == ({None, 1} if is_rebuilt else {None, 1, 2})
    assert [each.id for each in indexes_to_rebuild(old, new)] == ([2] if is_rebuilt else [])


@pytest.mark.parametrize("is_last", [False, True])
def test_a_rebuilt_index_that_changes_its_place_is_noted(is_last: bool) -> None:
    indexes = [index(1, "g", is_global=True) | {"global_index_version": 1}, index(2, "local")]
    own = read_model(table_info(7, "t", index_info=indexes[:: -1 if is_last else 1]), "")
    assert [unmarked(each)[-3:] for each in describe_reordering(own, own)] == ["'g'"] * (
        not is_last
    )
