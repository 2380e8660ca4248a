"""A binding follows its renamed tables, and nothing else in its query changes."""

import pytest

from bkctl.tidb.schema.ddl import string_literal
from bkctl.tidb.settings.bindings import Binding


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("SELECT `t`,`t`.`t`,`t`.* FROM `D`.`T`", "SELECT `t`,`u``'`.`t`,`u``'`.* FROM `e`.`u``'`"),
        ("SELECT `d`.`t`.`a`,`d`.`t`.* FROM `d`.`t`", "SELECT {0}.`a`,{0}.* FROM {0}"),
        ("SELECT `t`.`a` FROM `d`.`t` AS `t`", "SELECT `t`.`a` FROM {0} AS `t`"),
        (
            "SELECT /*+ hash_join(@`t` `t`@`t`, `d`.`t`)*/ `t` FROM `d`.`t`",
            "SELECT /*+ hash_join(@`t` `u``'`@`t`, {0})*/ `t` FROM {0}",
        ),
        (
            "SELECT '`d`.`t` ''?',`?` FROM `d`.`t` LIMIT ?",
            "SELECT '`d`.`t` ''?',`?` FROM {0} LIMIT 1",
        ),
    ],
)
def test_renaming(old, new):
    query = new.format("`e`.`u``'`")
    first, *_ = Binding(old, is_enabled=True).statements({("d", "t"): ("e", "u`'")})
    created = f"CREATE GLOBAL BINDING FOR {query} USING {query}"
    assert first == f"SET @bkctl = {string_literal(created)}"


@pytest.mark.parametrize(
    ("joined", "is_open"),
    [
        ("JOIN `d`.`b`", True),
        ("JOIN `d`.`b` PARTITION(`p`) AS `c` USE INDEX (`i`)", True),
        ("JOIN (SELECT COUNT(1) FROM `d`.`b` WHERE `e`=')') AS `c`", True),
        ("JOIN `d`.`b` ON `e`", False),
        ("JOIN `d`.`b` USING (`e`)", False),
        ("JOIN `d`.`b` WHERE `e`='JOIN'", False),
        ("NATURAL JOIN `d`.`b`", False),
    ],
)
def test_using_does_not_follow_a_join_without_a_condition(joined, is_open):
    query = f"SELECT * FROM (`d`.`a`) {joined}"
    first, *_ = Binding(query, is_enabled=True).statements({})
    assert first.startswith(f"SET @bkctl = 'CREATE GLOBAL BINDING {'USING' if is_open else 'FOR'} ")
