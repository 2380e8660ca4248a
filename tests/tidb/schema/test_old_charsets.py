"""Tests that the character sets of old tables are read as TiDB reads them."""

from __future__ import annotations

import pytest

from bkctl.tidb.schema.table_info import read_model
from bkctl.tidb.values.supported_features import describe_omissions
from tests.tidb.made import Json, column

WIDE, NARROW = ("utf8mb4", "utf8mb4_bin"), ("utf8", "utf8_general_ci")


def table(version: int, column_version: int, charset: str = "utf8", length: int = 20) -> Json:
    body = column(1, "body") | {"version": column_version}
    body["type"] |= {"Tp": 15, "Flen": length, "Charset": charset}
    body["type"]["Collate"] = f"{charset}_general_ci"
    names = {"charset": charset, "collate": f"{charset}_general_ci"}
    return {"id": 1, "name": {"O": "t", "L": "t"}, "version": version, "cols": [body]} | names


@pytest.mark.parametrize(
    ("document", "of_table", "of_column"),
    [
        (table(0, 0), WIDE, WIDE),
        (table(1, 1, "UTF8"), WIDE, WIDE),
        (table(1, 2), WIDE, NARROW),
        (table(2, 0, "UTF8"), NARROW, NARROW),
        (table(5, 2), NARROW, NARROW),
    ],
)
def test_versions_decide_the_character_set(
    document: Json, of_table: tuple[str, str], of_column: tuple[str, str]
) -> None:
    model = read_model(document, "")
    assert (model.charset, model.collate) == of_table
    assert (model.columns[0].type.charset, model.columns[0].type.collation) == of_column
    assert not list(describe_omissions(document))


@pytest.mark.parametrize(
    ("length", "is_indexed", "is_kept"),
    [(16383, False, False), (16384, False, True), (768, True, False), (769, True, True)],
)
def test_column_that_cannot_be_created_as_utf8mb4_stays_utf8(
    length: int, is_indexed: bool, is_kept: bool
) -> None:
    name = {"O": "body", "L": "body"}
    parts = [{"name": name, "offset": 0, "length": -1}]
    index = {"id": 1, "idx_name": name, "idx_cols": parts, "state": 5}
    document = table(1, 0, length=length) | {"index_info": [index] * is_indexed}
    assert read_model(document, "").columns[0].type.charset == (NARROW if is_kept else WIDE)[0]
    assert any("created as utf8," in each for each in describe_omissions(document)) == is_kept
