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
