"""Tests the jobs that rewrite a table's keys in other processes."""

from __future__ import annotations

import pickle

from bkctl.codec.strings import ByteStrings
from bkctl.keys import KeyRange
from bkctl.repository.read.chain_excerpt import ChainExcerpt
from bkctl.restore.tidb.loading.rewrite_worker import Slice
from bkctl.tidb.rewrite.id_mapping import moved_parts
from bkctl.tidb.schema.table_info import read_model
from tests.tidb.made import column, partitioned, row_v2, table_info


def test_a_slice_of_rows_is_small_and_complete_for_any_number_of_partitions() -> None:
    def table(table_id, column_id):
        columns = [column(1, "id", 515, 8), column(column_id, "v")]
        parts = partitioned([*range(table_id + 1, table_id + 1001)])
        return read_model(table_info(table_id, "t", cols=columns, partition=parts), "t")

    part = moved_parts(table(1000, 7), table(5000, 2))[-1]
    sent = pickle.dumps(Slice(ChainExcerpt(KeyRange(b"", b""), (), None), part, "t", 5000))
    assert len(sent) < 3000
    received = pickle.loads(sent).part
    assert (received.old.table_id, received.new.table_id) == (2000, 6000)
    assert received.renumber(ByteStrings.of([row_v2({7: b"a"})])).tolist() == [row_v2({2: b"a"})]
