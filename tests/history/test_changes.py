"""Tests of the net difference between two backups with a MODIFY COLUMN between them."""

import json

import pytest

from bkctl.errors import UsageError
from bkctl.history.changes import read_changes
from bkctl.history.model import Version
from bkctl.history.schemas import Definition, PhysicalTable
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.tidb.schema.table_info import UNSIGNED
from bkctl.tidb.values.decode_column import LONG, LONGLONG
from tests.history.undo.world import MemoryHistory
from tests.tidb import made


def net_changes(before):
    """List the update of a row whose BIGINT UNSIGNED has become INT UNSIGNED DEFAULT 7."""

    def defined(since, kind, default):
        column = made.column(2, "v", UNSIGNED, kind) | {"origin_default": default}
        document = made.table_info(100, "t", cols=[made.column(1, "id", 3, LONG), column])
        return Definition(
            since, read_table(DatabaseInfo(1, "d", {}), json.dumps(document).encode())
        )

    versions = [Version(1, 0, made.row_v2(before)), Version(9, 0, made.row_v2({2: b"\x01"}))]
    history = MemoryHistory([], {made.row_key(100, made.number(1)): versions}, 5, 9)
    history.is_net = True
    table = PhysicalTable(100, [defined(5, LONGLONG, None), defined(9, LONG, "7")])
    return [each for batch in read_changes(history, table) for each in batch.changes]


def test_old_value_that_no_longer_fits_is_listed():
    before = {2: (5_000_000_000).to_bytes(8, "little")}
    assert [each.before for each in net_changes(before)] == [made.row_v2(before)]


@pytest.mark.parametrize("before", [{}, {2: b"\xff" * 8}])
def test_old_value_is_not_listed_as_another_one(before):
    with pytest.raises(UsageError, match="its column v was modified between them"):
        net_changes(before)
