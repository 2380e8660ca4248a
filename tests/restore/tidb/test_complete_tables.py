"""The row counts that a restore sets for a table which is too large to analyze."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from bkctl.restore.tidb.complete_tables import count_partitions
from bkctl.tidb.schema.table_info import read_model
from tests.sql_forms.watch import note
from tests.tidb.made import index, name_of, table_info


@pytest.mark.parametrize(("is_global", "hint"), [(False, ""), (True, " USE INDEX ()")])
def test_a_partition_may_be_counted_in_a_local_index(is_global, hint):
    partitions = {"type": 2, "enable": True, "definitions": [{"id": 8, "name": name_of("p0")}]}
    indexes = [index(1, "i") | {"is_global": is_global}]
    table = read_model(table_info(7, "t", partition=partitions, index_info=indexes), "t")
    sql = Mock()
    sql.rows.return_value = [(5,)]
    assert list(count_partitions(sql, "`t`", table)) == [(8, 5)]
    sql.rows.assert_called_once_with(f"SELECT COUNT(*) FROM `t` PARTITION (`p0`){hint}")
    note(*sql.rows.call_args.args)
