"""Tests the parsing and application of `--rename` rules."""

from __future__ import annotations

import pytest

from bkctl.errors import UsageError
from bkctl.tidb.rewrite.rename_rules import Renames, with_new_names


def test_table_rules_take_precedence_over_database_rules() -> None:
    renames = Renames.parse(["Shop=shop2", "shop.Orders=old.orders", "`a.b`.`c=``d`=x.`y.z`"])
    assert renames.of("shop", "orders") == ("old", "orders")
    assert renames.of("SHOP", "items") == ("shop2", "items")
    assert renames.of("a.b", "c=`d") == ("x", "y.z")
    assert renames.of("other", "orders") == ("other", "orders")


@pytest.mark.parametrize(
    "text", ["", "a", "a=", "a.b=c", "a=b.c", "a.b.c=d.e", "a=b=c", "a=" + "b" * 65]
)
def test_an_invalid_rule_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--rename"):
        Renames.parse([text])


def test_unused_duplicate_and_colliding_rules_are_refused() -> None:
    tables = [("shop", "a"), ("shop", "b"), ("old", "a")]
    Renames.parse(["shop=new"]).check_used(tables)
    for rules, why in (
        (["shop=old"], "several tables would be called old.a"),
        (["shop.c=x.c"], "shop.c: no such table"),
        (["other=x"], "other: no table of this database"),
    ):
        with pytest.raises(UsageError, match=why):
            Renames.parse(rules).check_used(tables)
    with pytest.raises(UsageError, match="already renames"):
        Renames.parse(["a=b", "A=c"])


def test_identifiers_are_renamed_but_string_literals_are_not() -> None:
    names = {("shop", "a"): ("n`ew", "b")}
    statement = "SELECT `Shop`.`a`.`id`, 'it''s `shop`.`a`' FROM `shop`.`a`, `shop`.`ab`"
    assert with_new_names(statement, names) == (
        "SELECT `n``ew`.`b`.`id`, 'it''s `shop`.`a`' FROM `n``ew`.`b`, `shop`.`ab`"
    )
