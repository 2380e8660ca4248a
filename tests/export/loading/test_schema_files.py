"""Tests the exported schema files, which servers other than TiDB must also be able to run."""

from __future__ import annotations

import json

import pytest

from bkctl.export.formats.sql_comments import with_client_safe_comments
from bkctl.export.loading.schema_files import SchemaFiles
from bkctl.user_data import unmarked
from tests.support.export.definitions import SHOP, foreign_key, table
from tests.tidb.made import column, index, name_of


def test_foreign_keys_are_inline_and_have_unique_names() -> None:
    """Lightning runs no ALTER without a database; MySQL has one fk_1 in a database."""
    tables = [
        table("a", fk_info=[foreign_key("later")]),
        table("b", fk_info=[foreign_key("x", "other")]),
    ]
    texts = SchemaFiles([SHOP], tables).texts
    assert (
        "  CONSTRAINT `fk_1` FOREIGN KEY (`id`) REFERENCES `later` (`id`)\n) ENGINE"
        in texts["shop.a-schema.sql"]
    )
    assert (
        "  /*!99999 CONSTRAINT `fk_1` */ FOREIGN KEY (`id`) REFERENCES `other`.`x` (`id`)\n"
        in texts["shop.b-schema.sql"]
    )
    assert "SET FOREIGN_KEY_CHECKS=0" in texts["shop.a-schema.sql"]


def test_ttl_is_off_and_only_a_ttl_that_was_on_is_turned_on_again() -> None:
    ttl = {"column": name_of("id"), "interval_expr": "1", "interval_time_unit": 5}
    on, off = (table(name, ttl_info=ttl | {"enable": name == "on"}) for name in ("on", "off"))
    texts = SchemaFiles([SHOP], [on, off]).texts
    assert [name for name, text in texts.items() if "TTL_ENABLE='ON'" in text] == ["enable-ttl.txt"]
    assert "TTL_ENABLE='OFF'" in texts["shop.on-schema.sql"]
    assert texts["enable-ttl.txt"].endswith("*/;\nALTER TABLE `shop`.`on` TTL_ENABLE='ON';\n")
    assert "enable-ttl.txt" not in SchemaFiles([SHOP], [off]).texts


def test_only_referenced_placement_policies_are_exported() -> None:
    policies = [
        {"id": 1, "name": name_of("near"), "regions": "eu,us", "followers": 4, "state": 5},
        {"id": 2, "name": name_of("unused"), "regions": "eu", "state": 5},
    ]
    of = table("t", policy_ref_info={"id": 1, "name": name_of("near")})
    texts = SchemaFiles([SHOP], [of], [json.dumps(each).encode() for each in policies]).texts
    created = texts["near-placement-policy-create.sql"].splitlines()[-1]
    assert created == (
        "/*!99999 CREATE PLACEMENT POLICY IF NOT EXISTS `near` REGIONS='eu,us' FOLLOWERS=4 */;"
    )
    assert not [name for name in texts if "unused" in name]


def test_unsupported_indexes_and_column_types_produce_warnings() -> None:
    columnar = index(2, "fast") | {"vector_index": {"dimension": 3}}
    unknown = column(2, "v", kind=99)
    tables = [table("t", index_info=[columnar]), table("odd", cols=[column(1, "id"), unknown])]
    files = SchemaFiles([SHOP], tables)
    assert "fast" not in files.texts["shop.t-schema.sql"]
    assert list(map(unmarked, files.notes)) == [
        "table shop.t: the exported CREATE TABLE omits the indexes fast, because they require "
        "TiFlash; add them after the load",
        "table shop.odd: the table has a column of type 99 (a numeric type code in TiDB's "
        "metadata), which is unknown to bkctl, so the "
        "export has no CREATE statement for it",
    ]


@pytest.mark.parametrize(
    ("start", "increment", "last", "positioning"),
    [
        (1, 1, 4, ["RESTART WITH 5"]),
        (9, -2, 5, ["RESTART WITH 3"]),
        (9, -3, 0, ["RESTART WITH -3"]),
        (-9, 4, -4, ["RESTART WITH -1"]),
        (5, 1, 4, []),
        (5, -1, 6, []),
        (1, 3, 9, ["RESTART WITH 7", "DO NEXTVAL(`s`)"]),
    ],
)
def test_a_sequence_continues_and_mysql_skips_it(
    start: int, increment: int, last: int, positioning: list[str]
) -> None:
    sequence = {
        "sequence_start": start,
        "sequence_cache": False,
        "sequence_cycle": False,
        "sequence_min_value": -9,
        "sequence_max_value": 9,
        "sequence_increment": increment,
        "sequence_cache_value": 0,
        "sequence_comment": "*/ DROP",
    }
    texts = SchemaFiles([SHOP], [table("s", sequence=sequence, auto_inc_id=last + 1)]).texts
    statements = texts["shop.s-schema-sequence.sql"].splitlines()[4:]
    assert all(line.count("*/") == 1 and line.endswith(" */;") for line in statements)
    for opening in ("/*!99999 ", "/*M!100300 "):
        own = [line[len(opening) : -4] for line in statements if line.startswith(opening)]
        assert len(own) * 2 == len(statements)
        assert [each.removeprefix("ALTER SEQUENCE `s` ") for each in own[1:]] == positioning


@pytest.mark.parametrize(
    ("statement", "written"),
    [
        ("a /*T![auto_rand] AUTO_RANDOM(5) */ b", "a /*!99999 AUTO_RANDOM(5) */ b"),
        ("/*T! A=1 */ /*T! B=2 */", "/*!99999 A=1 */ /*!99999 B=2 */"),
        ("`/*T! a */` DEFAULT 'it''s \\' /*T! b */'", "`/*T! a */` DEFAULT 'it''s \\' /*T! b */'"),
        ("/*T![placement] REGIONS='*/ x' */", "/*!99999 REGIONS='*\\/ x' */"),
        ("/*T![ttl] TTL=`*/; DROP` */", "TTL=`*/; DROP`"),
    ],
)
def test_tidb_comments_are_written_so_that_clients_keep_them(statement: str, written: str) -> None:
    assert with_client_safe_comments(statement) == written
