"""An exported definition accepts an INSERT after the load."""

import json

import lz4.block

from bkctl.export.model.tables import _exported
from bkctl.tidb.schema.meta_reader import DatabaseInfo, TableInfo
from bkctl.tidb.schema.table_info import read_model
from tests.tidb.made import column, table_info

_TINYINT, _BIGINT, _AUTO_INCREMENT = 1, 8, 513


def exported(kind, **more):
    columns = [column(1, "id", _AUTO_INCREMENT, kind)]
    document = table_info(7, "t", cols=columns, pk_is_handle=False, **more)
    packed = lz4.block.compress(json.dumps(document).encode())
    info = TableInfo(DatabaseInfo(1, "shop", {}), 7, "t", packed, (), ())
    return _exported(info, read_model(document, "t"), {}, set())


def test_a_counter_that_was_reserved_beyond_its_column_starts_after_the_rows():
    assert exported(_TINYINT, auto_inc_id=30_001).model.auto_inc_id == 1
    assert exported(_TINYINT, auto_inc_id=100).model.auto_inc_id == 100
    assert not exported(_TINYINT, auto_inc_id=30_001).notes


def test_default_shard_bits_are_left_out_only_if_the_counter_reaches_them():
    reaching = exported(_BIGINT, auto_inc_id=1 << 60, ShardRowIDBits=4)
    assert reaching.model.shard_row_id_bits == 0
    assert "SHARD_ROW_ID_BITS is left out" in reaching.remarks[-1]
    assert exported(_BIGINT, auto_inc_id=1 << 58, ShardRowIDBits=4).model.shard_row_id_bits == 4
