"""The digests in a checkpoint stay the same, so that a later release can resume a restore."""

from __future__ import annotations

import hashlib

from msgspec.structs import replace

from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import json_digest, restore_digest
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


def test_a_digest_is_of_canonical_json_without_defaults():
    table = replace(read_model(DOCUMENT, "t"), comment="\xe9\udc80")
    text = (
        b'[{"cols":[{"id":1,"name":{"O":"a"},"state":5,"type":{"Charset":"binary",'
        b'"Collate":"binary","Decimal":0,"Flag":0,"Flen":11,"Tp":3}}],"comment":"\\u00e9\\udc80",'
        b'"id":7,"index_info":[{"id":1,"idx_cols":[{"name":{"O":"a"},"offset":0}],'
        b'"idx_name":{"O":"i"},"state":5}],"name":{"O":"t"}},["00ff"]]'
    )
    assert json_digest((table, [b"\0\xff"])) == hashlib.sha256(text).hexdigest()[:16]


def test_an_empty_default_value_differs_from_none():
    (column,) = read_model(DOCUMENT, "t").columns
    assert len({json_digest(replace(column, default=each)) for each in (None, "", 0.0)}) == 3


def test_a_checkpoint_has_the_name_that_0_23_0_gave_it():
    table = read_model(DOCUMENT, "t")
    whole = ChosenTable(("a", "t"), ("it's", '\xe9"\\\udc80'), {}, table)
    assert restore_digest(3, 5, [whole, replace(whole, partition_ids=(8, 9))]) == "44e3b0b9dac56766"
