"""Definitions of tables and foreign keys for exports."""

from __future__ import annotations

from typing import Any

from bkctl.export.model.tables import ExportedTable
from bkctl.tidb.schema.meta_reader import DatabaseInfo
from bkctl.tidb.schema.table_info import read_model
from tests.tidb.made import Json, name_of, table_info

SHOP = DatabaseInfo(1, "shop", {"charset": "utf8mb4"})


def table(name: str, **more: Any) -> ExportedTable:
    model = read_model(table_info(7, name, **more), name)
    return ExportedTable("shop", name, model, (7,))


def foreign_key(to: str, database: str = "shop") -> Json:
    return {
        "fk_name": name_of("fk_1"),
        "ref_schema": name_of(database),
        "ref_table": name_of(to),
        "ref_cols": [name_of("id")],
        "cols": [name_of("id")],
        "on_delete": 0,
        "on_update": 0,
    }
