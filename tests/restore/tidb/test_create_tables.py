"""Tables move between TiDB 6.5 and later versions, with a note for each difference."""

from __future__ import annotations

from typing import Any, cast

import pytest

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.publish_tables import publish
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.rewrite.compare_created import losses
from bkctl.tidb.schema.table_info import Table, read_model
from tests.sql_forms.watch import note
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
    tables.create()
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
