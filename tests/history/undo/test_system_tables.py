"""A pattern reverts accounts and privileges, but none of the tables with TiDB's own state."""

import re

import pytest

from tests.support.console import bkctl
from tests.support.real_stores import sql_moments, unpack

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture(scope="module")
def undo(tmp_path_factory):
    (store,) = unpack("tidb85", tmp_path_factory.mktemp("tidb85"))
    first, *_, last = (each["ts"] for each in sql_moments("tidb85"))

    def run(*rules):
        times = "--start-ts", first, "--end-ts", last
        done = bkctl("undo", "--db", store, *times, *(f"--filter={each}" for each in rules))
        changed = re.findall(
            r"(?m)^(?:INSERT INTO|UPDATE|DELETE FROM) `mysql`\.`(\w+)`", done.stdout
        )
        return set(changed), done.stdout + done.stderr

    return run


@pytest.mark.thorough
@pytest.mark.parametrize("rule", ["mysql.*", "mysql.tidb_ddl_*", "*.*"])
def test_a_pattern_leaves_internal_tables_alone(undo, rule):
    changed, said = undo(rule)
    assert not changed & {"tidb_ddl_history", "gc_delete_range", "stats_meta"}
    assert "selects such a table only by its exact name" in said


@pytest.mark.thorough
@pytest.mark.parametrize("rule", ["mysql.tidb_ddl_history", "`MySQL`.`TiDB_DDL_history`"])
def test_an_exact_name_selects_an_internal_table(undo, rule):
    assert "tidb_ddl_history" in undo("mysql.*", rule)[0]


def test_a_pattern_selects_the_tables_of_privileges(undo):
    assert "exact name" not in undo("mysql.*_priv")[1]
