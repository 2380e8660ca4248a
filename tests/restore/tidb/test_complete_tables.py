"""The row counts that a restore sets for a table which is too large to analyze."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from bkctl.restore.tidb.complete_tables import MOST_ANALYZED_BYTES, set_statistics
from bkctl.restore.tidb.progress import TableProgress
from bkctl.tidb.schema.table_info import read_model
from tests.tidb.made import index, name_of, table_info


@pytest.mark.parametrize(("is_global", "hint"), [(False, ""), (True, " USE INDEX ()")])
def test_a_partition_may_be_counted_in_a_local_index(is_global, hint):
    partitions = {"type": 2, "enable": True, "definitions": [{"id": 8, "name": name_of("p0")}]}
    indexes = [index(1, "i") | {"is_global": is_global}]
    table = read_model(table_info(7, "t", partition=partitions, index_info=indexes), "t")
    sql, record = Mock(), TableProgress(rows=5, size=MOST_ANALYZED_BYTES + 1)
    sql.rows.return_value = [(5,)]
    assert "has its row count" in set_statistics(sql, "`t`", table, record, lambda: 1, 0.0)
    sql.rows.assert_any_call(f"SELECT COUNT(*) FROM `t` PARTITION (`p0`){hint}")
