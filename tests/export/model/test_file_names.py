"""Tests that export file names are unique, valid on every file system, and decodable."""

from __future__ import annotations

from urllib.parse import unquote

from hypothesis import given
from hypothesis import strategies as st

from bkctl.export.model.file_names import file_name, stem
from bkctl.storage.base import check_name

NAMES = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=64)


@given(NAMES, NAMES)
def test_file_names_are_short_enough_and_can_be_decoded(database: str, table: str) -> None:
    name = file_name(database, table, 0, 0, "csv.zst")
    check_name(name)
    assert len(name.encode()) < 230
    begun = name.split(".0000000000000.")[0]
    if "~" not in begun:
        assert list(map(unquote, begun.split("."))) == [database, table]


@given(st.tuples(NAMES, NAMES), st.tuples(NAMES, NAMES))
def test_different_tables_get_different_file_names(
    one: tuple[str, str], other: tuple[str, str]
) -> None:
    assert (stem(*one) == stem(*other)) == (one == other)


def test_a_shortened_name_keeps_its_prefix_and_stays_unique() -> None:
    long = "表" * 64
    assert stem(long, "a") != stem(long, "b")
    assert stem("shop", long).startswith("shop.表表")


def test_schema_suffix_and_dots_in_names_are_escaped() -> None:
    assert stem("a-schema", "b.c") == "a%2Dschema.b%2Ec"
