"""Tests the CREATE statements generated for each TiDB table feature.

Definitions from a real TiDB are tested in tests/system/real_tikv.
"""

from __future__ import annotations

import base64
from typing import Any

import pytest

from bkctl.errors import CorruptionError, UsageError
from bkctl.tidb.schema.ddl import (
    add_foreign_key,
    create_database,
    create_statement,
    default_statements,
    quoted,
)
from bkctl.tidb.schema.table_info import read_model
from tests.tidb.made import Json, column, index, name_of, partitioned, table_info
from tests.tidb.random_ddl import TTL_UNITS


def created(**more: Any) -> str:
    """The statement for a table with these fields."""
    return create_statement(read_model(table_info(7, "t", **more), "t"), quoted("d", "t"))


def kind(number: int, **more: Any) -> Json:
    """Return a column type; the arguments have the names of TableInfo's fields."""
    info = {"Tp": number, "Flag": 0, "Flen": -1, "Decimal": -1, "Charset": "binary"}
    return info | {"Collate": "binary", "Elems": None} | more


@pytest.mark.parametrize(
    ("changed", "line"),
    [
        ({"type": kind(3, Flag=1 | 512 | 32, Flen=10)}, "int(10) unsigned NOT NULL AUTO_INCREMENT"),
        ({"type": kind(8, Flag=4096 | 64 | 32, Flen=20)}, "bigint(20) unsigned zerofill"),
        (
            {"type": kind(246, Flen=65, Decimal=30), "default": "1.5"},
            "decimal(65,30) DEFAULT '1.5'",
        ),
        ({"type": kind(5, Flen=9, Decimal=2)}, "double(9,2) DEFAULT NULL"),
        (
            {"type": kind(12, Decimal=3, Flag=8192), "default": "CURRENT_TIMESTAMP"},
            "datetime(3) DEFAULT CURRENT_TIMESTAMP(3) ON UPDATE CURRENT_TIMESTAMP(3)",
        ),
        ({"type": kind(7, Flag=0)}, "timestamp NULL DEFAULT NULL"),
        (
            {"type": kind(15, Flen=9), "default": "CURRENT_TIMESTAMP"},
            "varbinary(9) DEFAULT 'CURRENT_TIMESTAMP'",
        ),
        ({"type": kind(10), "default": "CURRENT_DATE"}, "date DEFAULT (CURRENT_DATE)"),
        ({"type": kind(12), "default": "CURRENT_DATE"}, "datetime DEFAULT (CURRENT_DATE)"),
        ({"type": kind(7), "default": "CURRENT_DATE"}, "timestamp NULL DEFAULT (CURRENT_DATE)"),
        ({"type": kind(10), "default": "CURRENT_TIMESTAMP"}, "date DEFAULT CURRENT_TIMESTAMP"),
        ({"type": kind(12, Decimal=3), "default": "0000-00-00 00:00:00"}, "datetime(3) DEFAULT 0"),
        ({"type": kind(5, Flen=9, Decimal=0)}, "double(9,0) DEFAULT NULL"),
        ({"type": kind(254, Flen=4), "default": "\ufffd\0\0\0"}, "binary(4) DEFAULT '\ufffd\\0'"),
        ({"type": kind(252, Flag=3), "default": ""}, "blob DEFAULT ''"),
        (
            {"type": kind(15, Flen=36), "default": "uuid()", "default_is_expr": True},
            "varbinary(36) DEFAULT (uuid())",
        ),
        (
            {"type": kind(8), "default": "nextval(`d`.`s`)", "default_is_expr": True},
            "bigint(20) /*T! DEFAULT nextval(`d`.`s`) */ /*M!100303 DEFAULT nextval(`d`.`s`) */",
        ),
        (
            {"type": kind(16, Flen=9), "default_bit": base64.b64encode(b"\1\2").decode()},
            "bit(9) DEFAULT b'100000010'",
        ),
        (
            {"type": kind(247, Elems=["a'b", "c\\"], Charset="latin1", Collate="latin1_bin")},
            "enum('a''b','c\\\\') CHARACTER SET latin1 COLLATE latin1_bin DEFAULT NULL",
        ),
        (
            {
                "type": kind(3, Flen=11),
                "generated_expr_string": "`id` + 1",
                "generated_stored": True,
            },
            "int(11) GENERATED ALWAYS AS (`id` + 1) STORED",
        ),
        ({"type": kind(13, Flag=4097, Flen=4), "default": "0000"}, "year(4) NOT NULL"),
        ({"type": kind(225, Flen=3)}, "vector(3) DEFAULT NULL"),
        ({"type": kind(245), "comment": "a\n'b'"}, "json DEFAULT NULL COMMENT 'a\\n''b'''"),
    ],
)
def test_column_definitions(changed: Json, line: str) -> None:
    second = column(2, "v") | {"default": None} | changed
    assert f"`v` {line}" in created(cols=[column(1, "id", 515, 8), second])


def test_index_definitions() -> None:
    hidden = column(3, "_V$_e_0") | {"hidden": True, "generated_expr_string": "lower(`v`)"}
    indexes = [
        index(1, "PRIMARY") | {"is_primary": True, "is_unique": True},
        index(2, "u") | {"is_unique": True, "is_global": True, "comment": "c"},
        index(3, "p") | {"idx_cols": [{"name": name_of("v"), "offset": 1, "length": 3}]},
        index(4, "e") | {"idx_cols": [{"name": name_of("_V$_e_0"), "offset": 2, "length": -1}]},
        index(5, "not yet", state=4),
        index(6, "i") | {"is_invisible": True},
    ]
    cols = [column(1, "id", 1, 8), column(2, "v", 3), hidden]
    statement = created(cols=cols, index_info=indexes, pk_is_handle=False)
    for line in (
        "PRIMARY KEY (`v`) /*T![clustered_index] NONCLUSTERED */,",
        "UNIQUE KEY `u` (`v`) COMMENT 'c' /*T![global_index] GLOBAL */,",
        "KEY `p` (`v`(3)) /*!80013 ,\n  KEY `e` ((lower(`v`))) */,",
        "KEY `i` (`v`) /*!80000 INVISIBLE */\n)",
    ):
        assert f"  {line}" in statement
    assert "not yet" not in statement
    assert "`_V$" not in statement


def with_expression_index(expression: str, **more: Any) -> str:
    hidden = column(3, "_V$_e_0") | {"hidden": True, "generated_expr_string": expression}
    parts = [{"name": name_of("_V$_e_0"), "offset": 2, "length": -1}]
    cols = [column(1, "id", 515, 8), column(2, "v"), hidden]
    return created(cols=cols, index_info=[index(1, "e") | {"idx_cols": parts, **more}])


def test_comments_are_not_nested_in_an_expression_index() -> None:
    statement = with_expression_index("lower(`v`)", is_invisible=True, is_global=True)
    assert "/*!80013 ,\n  KEY `e` ((lower(`v`))) INVISIBLE GLOBAL */\n" in statement


def test_text_that_would_end_a_comment_is_not_put_in_one() -> None:
    assert "CLUSTERED */ ,\n  KEY `e` ((`v` = '*/'))\n" in with_expression_index("`v` = '*/'")


def test_a_dropped_default_needs_a_statement_of_its_own() -> None:
    cols = [column(1, "id", 4096 | 3, 8), column(2, "v", 4096), column(3, "w")]
    table = read_model(table_info(7, "t", cols=cols), "t")
    assert list(default_statements(table, "t")) == ["ALTER TABLE t ALTER COLUMN `v` DROP DEFAULT"]


@pytest.mark.parametrize(("number", "unit"), list(enumerate(TTL_UNITS, 1)))
def test_every_ttl_unit(number: int, unit: str) -> None:
    ttl = {"column": name_of("at"), "interval_expr": "'1:30'", "interval_time_unit": number}
    assert f"TTL=`at` + INTERVAL '1:30' {unit} */" in created(ttl_info=ttl)


@pytest.mark.parametrize(
    ("stored", "written"),
    [
        ("(`a`+1)", "`a`+1"),
        ("(`a`)+(`b`)", "(`a`)+(`b`)"),
        ("(`)`+1)", "`)`+1"),
        ("ABS(`a`)", "ABS(`a`)"),
    ],
)
def test_a_partition_expression_gains_no_parentheses(stored: str, written: str) -> None:
    statement = created(partition=partitioned([10]) | {"expr": stored})
    assert f"PARTITION BY RANGE ({written})\n" in statement


def test_table_options() -> None:
    ttl = {"column": name_of("at"), "interval_expr": "3", "interval_time_unit": 5, "enable": True}
    statement = created(
        cols=[column(1, "id", 3, 8)],
        comment="x",
        auto_inc_id=500,
        auto_id_cache=1,
        auto_rand_id=9,
        auto_random_bits=5,
        auto_random_range_bits=54,
        ShardRowIDBits=4,
        pre_split_regions=2,
        policy_ref_info={"id": 1, "name": name_of("p")},
        ttl_info=ttl,
    )
    assert "NOT NULL /*T![auto_rand] AUTO_RANDOM(5, 54) */" in statement
    assert statement.endswith(
        ") ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin AUTO_INCREMENT=500 "
        "/*T![auto_id_cache] AUTO_ID_CACHE=1 */ /*T![auto_rand_base] AUTO_RANDOM_BASE=9 */ "
        "/*T! SHARD_ROW_ID_BITS=4 */ /*T! PRE_SPLIT_REGIONS=2 */ COMMENT='x' "
        "/*T![placement] PLACEMENT POLICY=`p` */ /*T![ttl] TTL=`at` + INTERVAL 3 DAY */ "
        "/*T![ttl] TTL_ENABLE='ON' */"
    )


def test_collations_unknown_to_mariadb_are_put_in_version_comments() -> None:
    collation = "utf8mb4_0900_ai_ci"
    changed = column(2, "v") | {"default": None}
    changed["type"] |= {"Charset": "gb18030", "Collate": "gb18030_bin"}
    statement = created(cols=[column(1, "id", 515, 8), changed], collate=collation, comment="")
    assert "varchar(64) /*!80000 CHARACTER SET gb18030 COLLATE gb18030_bin */ DEFAULT" in statement
    assert statement.endswith(f"DEFAULT CHARSET=utf8mb4 /*!80000 COLLATE={collation} */")
    assert create_database({"collate": collation}, "`d`").endswith(
        f"/*!80000 COLLATE {collation} */"
    )


def test_partition_clauses() -> None:
    made = partitioned([10, 11])
    assert created(partition=made).endswith(
        "PARTITION BY RANGE (`id`)\n"
        "(PARTITION `P0` VALUES LESS THAN (0),\n PARTITION `P1` VALUES LESS THAN (1))"
    )
    for number, each in enumerate(made["definitions"]):
        each |= {"name": name_of(f"p{number}"), "in_values": [["1", "'a'"], ["DEFAULT"]]}
    hashed, listed = made | {"type": 2}, made | {"type": 3, "columns": [name_of("id")]}
    assert created(partition=hashed).endswith("PARTITION BY HASH (`id`) PARTITIONS 2")
    assert "PARTITION BY LIST COLUMNS (`id`)" in created(partition=listed)
    assert "VALUES IN ((1, 'a'), DEFAULT)" in created(partition=listed)
    keyed = made | {"type": 4, "columns": [name_of("id")]}
    assert created(partition=keyed).endswith("PARTITION BY KEY (`id`) PARTITIONS 2")
    assert "PARTITION" not in created(partition=made | {"enable": False})


def test_foreign_keys_and_databases() -> None:
    foreign_key = {
        "fk_name": name_of("f"),
        "ref_schema": name_of("d"),
        "ref_table": name_of("p"),
        "ref_cols": [name_of("id")],
        "cols": [name_of("v")],
        "on_delete": 2,
        "on_update": 0,
    }
    table = read_model(table_info(7, "t", fk_info=[foreign_key]), "t")
    assert add_foreign_key((table.fk_info or [])[0], "`d`.`t`", "`d`.`p`") == (
        "ALTER TABLE `d`.`t` ADD CONSTRAINT `f` FOREIGN KEY (`v`) REFERENCES `d`.`p` (`id`) "
        "ON DELETE CASCADE"
    )
    database: Json = {"charset": "utf8mb4", "collate": "utf8mb4_bin"}
    assert create_database(database, quoted("a`b")) == (
        "CREATE DATABASE `a``b` DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin"
    )


def test_unsupported_or_invalid_definitions_raise_errors() -> None:
    columnar = index(1, "x") | {"vector_index": {"dimension": 3, "distance_metric": "L2"}}
    with pytest.raises(UsageError, match="only TiFlash supports"):
        created(index_info=[columnar])
    with pytest.raises(UsageError, match="type 200"):
        created(cols=[column(1, "id", kind=200)], pk_is_handle=False)
    with pytest.raises(CorruptionError, match="not a valid TableInfo"):
        created(cols=[{"id": 1}])
