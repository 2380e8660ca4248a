"""The entries of a global index of version 1 match their rows by partition and row ID."""

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.tidb.row.cells import DamagedRowError
from bkctl.tidb.schema.table_info import read_model
from bkctl.verify.rows.fingerprints import IndexBatch, Rows
from bkctl.verify.rows.tables import CheckedIndex, CheckedTable
from tests.tidb.made import index, index_key, number, partitioned, row_key, row_v2, table_info

INDEX = index(1, "g", is_global=True) | {"global_index_version": 1}
MODEL = read_model(
    table_info(7, "t", partition=partitioned([8, 9]), index_info=[INDEX], pk_is_handle=False), "t"
)
CHECKED = CheckedIndex(MODEL.indexes[0])


def entries(*ids):
    """Return entries for NULL and row ID 1, with (partition ID in the key, in the value)."""
    parts = [b"\x7e" + number(each) if each else b"" for each, _ in ids]
    keys = [index_key(7, 1, b"\0" + each + b"\3" + number(1)) for each in parts]
    values = [b"\0\x7e" + number(each) for _, each in ids]
    table = CheckedTable("shop", MODEL, (8, 9), (CHECKED,), ())
    return IndexBatch(table, CHECKED, ByteStrings.of(keys), ByteStrings.of(values))


def test_partitions_can_repeat_a_row_id():
    keys = ByteStrings.of([row_key(each, number(1)) for each in (8, 9)])
    rows = Rows(MODEL, keys, ByteStrings.of([row_v2({1: b"\1", 2: None})] * 2))
    first, second = rows.fingerprints(CHECKED).tolist()
    batch = entries((5, 5), (8, 8), (9, 9))
    assert batch.fingerprints()[batch.current].tolist() == [first, second]
    assert first != second


@pytest.mark.parametrize("in_key", [None, 8])
def test_the_key_must_have_the_partition_id_of_the_value(in_key):
    with pytest.raises(DamagedRowError, match="form") as raised:
        entries((8, 8), (in_key, 9))
    assert raised.value.row == 1
