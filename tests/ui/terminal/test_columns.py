import pytest

from bkctl.tidb.schema.table_info import Bits
from bkctl.ui.reports.key_values import row_document, row_in_line, row_lines
from bkctl.ui.terminal.output import UNLIMITED_WIDTH, Page


@pytest.mark.parametrize(
    ("value", "document", "shown", "in_line"),
    [
        (None, None, "NULL", "NULL"),
        (b"NULL", "NULL", '"NULL"', '"NULL"'),
        (b"", "", '""', '""'),
        (b"12345678901234567890.10", "12345678901234567890.10", *["12345678901234567890.10"] * 2),
        ("ä b".encode(), "ä b", "ä b", '"ä b"'),
        (b" a", " a", '" a"', '" a"'),
        (b"a\nb\t", "a\nb\t", r'"a\nb\t"', r'"a\nb\t"'),
        (b"0x00", "0x00", '"0x00"', '"0x00"'),
        (b"\x00\x01", {"hex": "0001"}, "0x0001", "0x0001"),
        (b"\xff", {"hex": "FF"}, "0xFF", "0xFF"),
        (Bits(b"1"), {"hex": "31"}, "0x31", "0x31"),
    ],
)
def test_different_values_are_displayed_differently(
    value: bytes | None, document: object, shown: str, in_line: str
) -> None:
    row = {"c": value}
    assert row_document(row) == {"c": document}
    assert list(row_lines(Page(UNLIMITED_WIDTH, False), row, " ")) == [f" c  {shown}"]
    assert row_in_line(row, 80) == f"c={in_line}"


def test_rows_are_fitted_to_the_terminal_width() -> None:
    row = {"id": b"7", "note": b"ab" * 5000, "day": b"2026-01-01"}
    lines = list(row_lines(Page(80, False), row, "    "))
    assert max(map(len, lines)) == 80
    assert lines[0] == "    id    7"
    assert lines[-2].endswith("… (10,000 bytes)")
    assert lines[-1] == "    day   2026-01-01"
    whole = list(row_lines(Page(UNLIMITED_WIDTH, False), row, "    "))
    assert whole[1] == f"    note  {'ab' * 5000}"
    line = row_in_line(row, 60)
    assert len(line) <= 60
    assert "day=2026-01-01" in line
    assert row_in_line(row, 20) == "id=7 note=abababababab"[:19] + "…"
