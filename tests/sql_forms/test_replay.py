"""A replay rejects a statement that is wrong in itself, although its tables do not exist."""

import pytest

from tests.sql_forms.replay import objection, running_tidb

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def port():
    with running_tidb() as port:
        yield port


@pytest.mark.parametrize(
    ("statement", "right", "wrong", "code"),
    [
        ("RENAME TABLE `d`.`a` {} `d`.`b`", "TO", "INTO", 1064),
        ("SELECT 1 FROM mysql.tidb {} variable_name = 'a'", "WHERE", "WHRE", 1064),
        ("SET SESSION {} = 1", "autocommit", "autocomit", 1193),
        ("SELECT {}(`a`) FROM `d`.`t` PARTITION (`p`)", "LOWER", "LOWR", 1305),
        ("UPDATE `d`.`t` USE INDEX (`i`) SET `a` = {}(`b`)", "LOWER", "LOWR", 1305),
        ("DELETE FROM `d`.`t` WHERE {} = 1", "_tidb_rowid", "_tidb_row_id", 1054),
        ("SELECT `{}` FROM mysql.user", "host", "hots", 1054),
        ("SELECT 1 FROM information_schema.{}", "tables", "tabels", 1146),
    ],
)
def test_a_typing_error_is_rejected(port, statement, right, wrong, code):
    assert objection(port, statement.format(right)) == ""
    assert objection(port, statement.format(wrong)).startswith(f"{code}: ")
