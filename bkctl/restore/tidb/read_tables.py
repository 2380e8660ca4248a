"""Reads the definitions of tables in a running cluster from TiKV, with all of their IDs."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.clients.pd import PdClient
from bkctl.restore.cluster.preflight import Reader
from bkctl.restore.tidb.create_tables import folded
from bkctl.restore.tidb.load import LAYOUT
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader
from bkctl.tidb.schema.table_info import Table, read_model


def read_tables(pd: PdClient, names: Iterable[TableName]) -> dict[TableName, Table]:
    """Return the current definitions and counters of those of the tables that exist."""
    wanted = {folded(name): name for name in names}
    databases = {database for database, _ in wanted}
    schemas = SchemaReader(Reader(LAYOUT, pd, pd.tso()).pairs)
    found = {
        wanted[name]: info
        for info in schemas.all_tables(Needed(lambda each: each.name.lower() in databases))
        if (name := folded((info.database.name, info.name))) in wanted
    }
    schemas.read_counters(found.values())
    return {
        name: read_model(schemas.table_info_with_counters(info), ".".join(name))
        for name, info in found.items()
    }
