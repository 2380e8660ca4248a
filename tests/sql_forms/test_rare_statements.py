"""Shows the form check the statements that no other test without a cluster sends or prints."""

from types import SimpleNamespace
from unittest.mock import Mock

from bkctl.history.undo.execution.locks import LOCK_SETTINGS
from bkctl.history.undo.execution.reloads import RELOADS
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.restore.tidb import flashback
from bkctl.restore.tidb.objects import next_ids, publish_tables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.put_back import PutBack
from bkctl.tidb.accounts.model import Account, AccountName, Grant
from bkctl.tidb.accounts.statements import privilege_steps
from bkctl.tidb.schema.table_info import read_model
from tests.sql_forms.forms import statements_in
from tests.sql_forms.watch import note
from tests.tidb.made import column, name_of, table_info


def session(answer=()):
    """Return a session that reports its statements, and answers each with the same rows."""
    return Mock(rows=Mock(side_effect=lambda *query: note(*query) or answer))


def test_constant_statements_are_single_statements():
    fixed = LOCK_SETTINGS, publish_tables.ENABLE_CHECKS, flashback._ADD_SAFE_POINT
    note(script := ";".join([*fixed, *RELOADS.values()]))
    assert list(statements_in(script)) == [*fixed, *RELOADS.values()]


def test_an_undos_questions_about_live_tables():
    info = SimpleNamespace(database=SimpleNamespace(name="d"), name="t")
    assert LiveTables(session([("d", 7, "AUTO_RANDOM")])).next_id(info, ["AUTO_RANDOM"]) == 7
    assert LiveTables(session([("noon",)])).local_time == "noon"
    assert LiveTables(session([("+08:00", "UTC")])).time_zone == "+08:00"
    created = "\n) ENGINE=InnoDB /*T![ttl] TTL_ENABLE='ON' */"
    assert LiveTables(session([("ON", created)])).has_ttl_job(info)


def test_privileges_and_roles_are_granted_and_revoked():
    name, roles = AccountName("app", "%"), frozenset([AccountName("reader", "%")])
    objects = ("", "", ""), ("d", "", ""), ("d", "t", ""), ("d", "t", "c")
    grants = frozenset(Grant(*each, "SELECT") for each in objects)
    full = Account(
        name, grants=grants, dynamic={"BACKUP_ADMIN": True}, roles=roles, default_roles=roles
    )
    steps = [*privilege_steps(full), *privilege_steps(Account(name), full)]
    assert {each.sql.split()[0] for each in steps} == {"GRANT", "REVOKE", "SET"}
    note(";".join(sql for each in steps for sql in (each.sql, *each.fallback)))


def test_row_ids_are_raised_by_an_insert_that_is_rolled_back():
    sql, table = session(), read_model(table_info(7, "t"), "t")
    next_ids._raise_row_ids(sql, "`d`.`t`", table, 100)
    sql.rows.assert_any_call("INSERT IGNORE INTO `d`.`t` (`id`, _tidb_rowid) VALUES (1, 99)")


def test_a_dropped_partition_is_added_before_its_rows_are_put_back():
    def ranged(*bounds):
        parts = [{"id": n, "name": name_of(f"p{n}"), "less_than": [str(n)]} for n in bounds]
        partition = {"type": 1, "expr": "`id`", "enable": True, "definitions": parts}
        more = {"cols": [column(1, "id")], "index_info": [], "pk_is_handle": False}
        return read_model(table_info(7, "t", partition=partition, **more), "t")

    copy = ChosenTable(("d", "t"), ("d", "u"), {}, ranged(10, 20), partition_ids=(20,))
    sql = "; ".join(
        PutBack(session(), copy, "`d`.`u`", ranged(10), is_same_cluster=True).statements()
    )
    assert "ADD PARTITION (PARTITION `p20` VALUES LESS THAN (20))" in sql
    note(sql)
