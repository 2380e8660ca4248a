"""The clean-up of `restore --replace` is not the accident that --before-drop looks for."""

import json

import pytest

from bkctl.tidb.schema.drop_jobs import DropJobs
from bkctl.tidb.table_filter import TableFilter

DROP_DATABASE, DROP_TABLE, SYNCED = 2, 4, 6


@pytest.mark.parametrize(
    ("kind", "database", "table_id", "rule", "is_accident"),
    [
        (DROP_TABLE, "shop_dropping_118", 116, "shop.*", False),
        (DROP_TABLE, "shop_dropping_118", 116, "*.*", False),
        (DROP_DATABASE, "shop_replaced_118", 0, "shop*.*", False),
        (DROP_DATABASE, "shop_replaced_118", 0, "shop_replaced_118.orders", True),
        (DROP_TABLE, "shop_replaced_118", 131, "*.*", True),
        (DROP_DATABASE, "shop_replaced_20240101", 0, "*.*", True),
    ],
)
def test_only_a_database_that_a_swap_has_made_is_ignored(
    kind, database, table_id, rule, is_accident
):
    job = {"id": 140, "type": kind, "state": SYNCED, "schema_id": 130, "schema_name": database}
    job |= {"table_id": table_id, "table_name": "orders" * bool(table_id), "raw_args": []}
    jobs = DropJobs(TableFilter.parse([rule]))
    jobs.read([json.dumps(job).encode()], 0, "the log")
    assert bool(jobs.newest_first()) == is_accident
