"""An export notes exactly the columns with a value that a load can change."""

from __future__ import annotations

import struct

import numpy as np
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.export.formats import load_risks
from bkctl.export.formats.csv_sql import CsvRows, SqlRows
from bkctl.export.formats.load_risks import Risk
from bkctl.tidb.row.cells import SLACK
from bkctl.tidb.schema.table_info import Column, read_model
from bkctl.tidb.values.table_decoder import ColumnCells
from tests.tidb.made import column, table_info
from tests.tidb.sql_json import DATE, OPAQUE, Special, stored_json
from tests.tidb.sql_values import JSON, VARCHAR

DAY = Special(DATE, struct.pack("<Q", 2020 << 50 | 1 << 46 | 2 << 41), "")


class OneValue:
    """A batch of one row with one column."""

    def __init__(self, stored: bytes) -> None:
        self._values = ByteStrings.of([stored, bytes(SLACK)]).slice(0, 1)

    def __len__(self) -> int:
        return 1

    def cells(self, column: Column) -> ColumnCells:
        return ColumnCells(self._values, np.zeros(1, np.bool_))


@pytest.mark.parametrize("rows", [CsvRows, SqlRows])
@pytest.mark.parametrize(
    ("kind", "stored", "risk"),
    [
        (JSON, stored_json([10, 1.05, "1.0,", "base64:type252:AA==", "\ufffd", "\\ufffd"]), None),
        (JSON, b"\x0a" + struct.pack("<Q", 5), None),
        (JSON, stored_json([DAY]), Risk.TYPED_JSON),
        (JSON, stored_json([Special(OPAQUE, b"\xfc\x01\x00", "")]), Risk.INEXPRESSIBLE_JSON),
        (JSON, b"\x0c\x01\xff", Risk.INEXPRESSIBLE_JSON),
        (VARCHAR, "café au lait".encode("latin1"), None),
        (VARCHAR, "café".encode(), Risk.UTF8_IN_LATIN1),
    ],
)
def test_only_a_value_at_risk_is_noted(
    rows: type[CsvRows | SqlRows], kind: int, stored: bytes, risk: Risk | None
) -> None:
    made = column(2, "v", kind=kind)
    made["type"] |= {"Charset": "binary" if kind == JSON else "latin1"}
    columns = read_model(table_info(7, "t", cols=[made], pk_is_handle=False), "t").columns
    text = rows("t", columns)
    assert list(text.of(OneValue(stored)))
    assert load_risks.unpacked([load_risks.packed(text.risks)]) == ({(risk, 2)} if risk else set())


@pytest.mark.parametrize(
    ("document", "shown", "exact"),
    [(10.0, b"10", b"10.0"), ([-3.0, 0.5], b"[-3, 0.5]", b"[-3.0, 0.5]")],
)
def test_csv_has_a_whole_double_as_select_shows_it_and_notes_that(
    document: object, shown: bytes, exact: bytes
) -> None:
    made = table_info(7, "t", cols=[column(2, "v", kind=JSON)], pk_is_handle=False)
    columns, batch = read_model(made, "t").columns, OneValue(stored_json(document))
    csv, sql = CsvRows("t", columns), SqlRows("t", columns)
    assert b"".join(csv.of(batch)) == b'"%b"\n' % shown
    assert b"('%b')" % exact in b"".join(sql.of(batch))
    assert (csv.risks, sql.risks) == ({(Risk.WHOLE_DOUBLE_IN_JSON, 2)}, set())
