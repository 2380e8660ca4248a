"""Metadata that bkctl does not know is refused with its cause."""

from __future__ import annotations

from typing import Any

import pytest

from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table, to_json
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.values.supported_features import (
    UnsupportedTableError,
    describe_omissions,
    read_supported_model,
)
from bkctl.user_data import unmarked
from tests.tidb.made import column, index, name_of, partitioned, sequence_info, table_info

KEY = column(1, "id", 515, 8)
TTL = {"column": name_of("at"), "interval_expr": "1"}


def read(**more: Any) -> Table:
    info = read_table(DatabaseInfo(1, "d", {}), to_json(table_info(7, "t", **more)))
    return read_supported_model(info, lambda table: table.document)


@pytest.mark.parametrize(
    ("more", "cause"),
    [
        ({"version": 6}, "version 6"),
        ({"common_handle_version": 2}, "common_handle_version 2"),
        ({"softdelete_info": {"retention": "7d"}}, "the field 'softdelete_info'"),
        ({"is_active_active": True}, "the field 'is_active_active'"),
        ({"mode": 3}, "mode 3"),
        ({"cols": [KEY | {"version": 3}]}, "cols.version 3"),
        ({"cols": [KEY | {"type": KEY["type"] | {"Srid": 4326}}]}, "'cols.type.Srid'"),
        ({"cols": [KEY, column(2, "v", kind=255)]}, "type 255"),
        ({"cols": [KEY, column(2, "v", kind=10) | {"origin_default": "soon"}]}, "default 'soon'"),
        ({"cols": [KEY, column(2, "v", kind=1) | {"origin_default": "1e30"}]}, "default '1e30'"),
        ({"cols": [{"id": 1}]}, "not a valid TableInfo"),
        ({"cols": [column(1, "id")]}, "primary key has no columns"),
        (
            {"cols": [KEY], "index_info": [index(1, "i") | {"is_primary": True}]},
            "column that does not exist",
        ),
        ({"index_info": [index(1, "i") | {"global_index_version": 2}]}, "global_index_version 2"),
        ({"index_info": [index(1, "i") | {"hybrid_index": {"a": 1}}]}, "hybrid_index"),
        ({"partition": partitioned([8]) | {"type": 5}}, "partitioning type 5"),
        ({"ttl_info": TTL | {"interval_time_unit": 21}}, "TTL time unit 21"),
        ({"view": {"view_select": "SELECT 1", "view_algorithm": 3}}, "view algorithm 3"),
        ({"sequence": sequence_info(increment=0)}, "increment 0"),
    ],
)
def test_unknown_metadata_is_refused(more: dict[str, Any], cause: str) -> None:
    with pytest.raises(UnsupportedTableError, match=cause):
        read(**more)


@pytest.mark.parametrize("offset", [1, 2])
def test_an_index_on_a_missing_hidden_column_is_left_out(offset: int) -> None:
    parts = [{"name": name_of("_V$_e_0"), "offset": offset}]
    indexes = [index(1, "e") | {"idx_cols": parts}, index(2, "kept")]
    assert [each.name.text for each in read(index_info=indexes).indexes] == ["kept"]
    (note,) = describe_omissions(table_info(7, "t", index_info=indexes))
    assert unmarked(note).startswith("index 'e' is left out")


def test_a_split_policy_is_accepted_and_reported_as_not_set() -> None:
    policy = {"lower": ["0"], "upper": ["1000"], "regions": 4}
    assert read(table_split_policy=policy).id == 7
    (note,) = describe_omissions(table_info(7, "t", table_split_policy=policy))
    assert "Region split policy is not set" in note


@pytest.mark.parametrize("unset", [None, 0, False, "", [], {"O": "", "L": ""}])
def test_an_unknown_field_that_is_not_set_is_accepted(unset: object) -> None:
    assert read(later=unset, cols=[KEY | {"later": unset}]).id == 7


@pytest.mark.parametrize("name", ["NewPartitionIDs", "new_partition_ids"], ids=["7.5", "8.5"])
def test_a_table_is_accepted_during_truncate_partition(name: str) -> None:
    assert read(partition=partitioned([8]) | {name: [9]}).id == 7


@pytest.mark.parametrize("name", ["partial_condition_expr_string", "condition_expr_string"])
def test_the_condition_of_a_partial_index_is_read_under_both_names(name: str) -> None:
    table = read(index_info=[index(1, "some") | {name: "`id` > 6"}, index(2, "all")])
    assert [each.condition for each in table.indexes] == ["`id` > 6", ""]
