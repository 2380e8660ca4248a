"""Tables move between TiDB 6.5 and later versions, with a note for each difference."""

from __future__ import annotations

import threading
from typing import Any, cast

import pytest

from bkctl.clients.sql import SqlClient, SqlError, SqlServer, StatementRejectedError
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.publish_tables import publish
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.session import RestoreSession
from bkctl.tidb.rewrite.compare_created import losses
from bkctl.tidb.schema.table_info import Table, read_model
from tests.sql_forms.watch import note
from tests.support.fake_cluster import sql as fake
from tests.tidb.made import Json, index, name_of, table_info

NAME = ("shop", "t")


class Tidb65:
    """Accepts every statement that does not have the option TTL_JOB_INTERVAL."""

    def __init__(self) -> None:
        self.accepted: list[str] = []

    def rows(self, statement: str, *values: object) -> list[tuple[str, str]]:
        note(statement, *values)
        if "TTL_JOB_INTERVAL" in statement:
            raise StatementRejectedError("You have an error in your SQL syntax", 1064)
        self.accepted.append(statement)
        return [NAME] if statement.startswith("SELECT table_schema") else []


def model(**more: Any) -> Table:
    return read_model(table_info(7, "t", **more), "t")


def with_ttl(**more: Any) -> Table:
    ttl = {"column": name_of("v"), "interval_expr": "1", "interval_time_unit": 5}
    return model(ttl_info=ttl | more)


def restored(table: Table, tidb: Tidb65) -> NewTables:
    chosen = [ChosenTable(NAME, NAME, {}, table, tuple(table.foreign_keys))]
    tables = NewTables(cast(SqlClient, tidb), chosen, 1)
    tables.create(has_changefeed=False)
    publish(cast(SqlClient, tidb), tables, tables.with_rows, (), is_replicated=False)
    return tables


def test_a_ttl_table_is_created_without_an_unsupported_job_interval() -> None:
    tidb = Tidb65()
    assert not restored(with_ttl(job_interval="24h"), tidb).left_out
    assert any("TTL=`v` + INTERVAL 1 DAY" in each for each in tidb.accepted)


@pytest.mark.parametrize(
    ("old", "new", "lost"),
    [
        (with_ttl(), with_ttl(job_interval="24h"), []),
        (with_ttl(job_interval="24h"), with_ttl(), ["TTL_JOB_INTERVAL"]),
        (with_ttl(), with_ttl(interval_expr="2"), ["TTL"]),
        (with_ttl(), model(), ["TTL"]),
    ],
)
def test_only_lost_ttl_settings_are_reported(old: Table, new: Table, lost: list[str]) -> None:
    assert list(losses(old, new)) == lost


@pytest.mark.parametrize(
    ("indexes", "is_added"),
    [
        ([], True),
        ([index(1, "i")], False),
        ([index(1, "i") | {"idx_cols": [{"name": name_of("v"), "offset": 1, "length": 3}]}], True),
    ],
)
def test_the_index_that_a_foreign_key_adds_is_reported(indexes: list[Json], is_added: bool) -> None:
    columns = {"cols": [name_of("v")], "ref_cols": [name_of("id")]}
    key = {"fk_name": name_of("fk"), "ref_table": name_of("t"), **columns}
    notes = restored(model(fk_info=[key], index_info=indexes), Tidb65()).notes[NAME]
    assert ["now has an index" in each for each in notes] == [True] * is_added


class ManyTables:
    """Creates 40 tables, and notes the sessions that ask for each. `reject` returns an error."""

    def __init__(self, reject=lambda name, attempt: 0):
        self.sessions, self.reject = {}, reject

    def answer(self, statement):
        if statement.startswith("CREATE TABLE"):
            name = statement.split("`")[3].split("_")[0]
            self.sessions.setdefault(name, []).append(threading.current_thread())
            if code := self.reject(name, len(self.sessions[name])):
                raise fake.SqlProblem(code, "rejected")
        elif statement == "SHOW DATABASES":
            self.first = threading.current_thread()
            return [("shop",)]
        return []

    def create(self, *, has_changefeed=False, password=""):
        check = {"constraint_name": name_of("c"), "expr_string": "`id` > 0", "state": 5}
        models = [model(constraint_info=[check]), *[model()] * 39]
        chosen = [
            ChosenTable(("shop", f"t{n}"), ("shop", f"t{n}"), {}, table, ())
            for n, table in enumerate(models)
        ]
        with (
            fake.SqlServer(self.answer) as server,
            RestoreSession(SqlServer.at(server.address)) as sql,
        ):
            sql.server = SqlServer.at(server.address, password=password)
            self.tables = NewTables(sql, chosen, 1)
            return self.tables.create(has_changefeed=has_changefeed)

    @property
    def in_turn(self):
        return {name for name, own in self.sessions.items() if self.first in own}


def test_many_tables_are_created_concurrently_except_one_with_a_check_constraint() -> None:
    tidb = ManyTables()
    assert len(tidb.create()) == sum(map(len, tidb.sessions.values())) == 40
    assert tidb.in_turn == {"t0"}


@pytest.mark.parametrize("obstacle", [{"has_changefeed": True}, {"password": "no more sessions"}])
def test_a_changefeed_or_a_refused_session_makes_tables_be_created_in_turn(obstacle) -> None:
    tidb = ManyTables()
    assert len(tidb.create(**obstacle)) == len(tidb.in_turn) == 40


def test_a_table_that_failed_with_another_in_a_merged_job_is_still_created() -> None:
    tidb = ManyTables(lambda name, attempt: 8200 * (name == "t5" or (name, attempt) == ("t6", 1)))
    assert len(tidb.create()) == 39
    assert tidb.tables.left_out.keys() == {("shop", "t5")}


def test_a_failing_cluster_ends_the_creation_and_each_created_table_is_known() -> None:
    tidb = ManyTables(lambda name, attempt: 9005 * (name == "t5"))
    with pytest.raises(SqlError, match="9005"):
        tidb.create()
    assert not tidb.tables.left_out
    assert len(tidb.tables.removal) == len(tidb.sessions) - 1
