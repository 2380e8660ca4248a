"""The digests in a checkpoint stay the same, so that a later release can resume a restore."""

from __future__ import annotations

from bkctl.restore.tidb.progress import definition_digest, digest_of
from bkctl.tidb.schema.table_info import read_model

A = {"O": "a", "L": "a"}
INT = {"Tp": 3, "Flag": 0, "Flen": 11, "Decimal": 0, "Charset": "binary", "Collate": "binary"}
DOCUMENT = {
    "id": 7,
    "name": {"O": "t", "L": "t"},
    "cols": [{"id": 1, "name": A, "offset": 0, "state": 5, "type": INT}],
    "index_info": [
        {
            "id": 1,
            "idx_name": {"O": "i", "L": "i"},
            "state": 5,
            "idx_cols": [{"name": A, "offset": 0, "length": -1}],
        }
    ],
}


def test_a_table_has_the_digests_that_0_22_4_has_stored():
    table = read_model(DOCUMENT, "t")
    assert digest_of((table, [])) == "2927de3649eaf00e"
    assert definition_digest(table) == "734ee546f3c8162a"
