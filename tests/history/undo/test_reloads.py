"""A reload that affects one TiDB server runs on each, and those that it misses are named."""

import sqlite3

from bkctl.clients.sql import SqlServer
from bkctl.errors import ClusterError
from bkctl.history.undo.execution import reloads
from bkctl.history.undo.execution.script import script
from bkctl.history.undo.steps import UndoPlan
from tests.sql_forms.watch import note

SERVERS = [("1", "near", 4000), ("2", "far", 4000), ("3", "foreign", 4000), ("4", None, 4000)]


def reloaded(monkeypatch, table, servers):
    """Return the hosts that have run a table's reload, and the damage that remains."""
    hosts = []

    class Client(reloads.SqlClient):
        def __init__(self, server):
            if server.host == "far":
                raise ClusterError(f"{server} cannot be reached: timed out; check --tidb")
            self.server = server

        def rows(self, statement):
            note(statement)
            if statement == reloads.RELOADS[table]:
                hosts.append(self.server.host)
                return []
            return [("9", "foreign", 4000)] if self.server.host == "foreign" else servers

        def close(self):
            pass

    monkeypatch.setattr(reloads, "SqlClient", Client)
    plan = UndoPlan(sqlite3.connect(":memory:"))
    plan.reloads[table] = reloads.RELOADS[table]
    reloads.reload_tables(Client(SqlServer("proxy")), plan)
    return hosts, [text.partition("BINDINGS on ")[2] for _, text in plan.remaining]


def test_servers_that_were_not_reached_are_named(monkeypatch):
    assert reloaded(monkeypatch, "mysql.bind_info", SERVERS) == (
        ["proxy", "near"],
        [
            "far:4000 (it cannot be reached)",
            "foreign:4000 (from here, that address leads to another cluster)",
            "the server with the DDL ID 4 (TiDB does not show its address)",
        ],
    )


def test_the_only_server_needs_no_second_connection(monkeypatch):
    assert reloaded(monkeypatch, "mysql.bind_info", SERVERS[1:2]) == (["proxy"], [])


def test_script_ends_with_a_check_for_other_servers_if_they_need_the_reload():
    for table, is_checked in (("mysql.bind_info", True), ("mysql.user", False)):
        plan = UndoPlan(sqlite3.connect(":memory:"))
        plan.reloads[table] = reloads.RELOADS[table]
        *_, last = script(plan, is_atomic=False)
        assert ("tidb_servers_info" in last) == is_checked


def test_privileges_need_no_second_connection(monkeypatch):
    assert reloaded(monkeypatch, "mysql.user", SERVERS) == (["proxy"], [])
