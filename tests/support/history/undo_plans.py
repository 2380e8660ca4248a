"""Define tables, and plan an undo of their changes."""

import json
import sqlite3

from bkctl.history.model import Version
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.steps import UndoPlan
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.tidb.values import decode_column as kinds
from tests.history.undo.world import MARK_KEY, MemoryHistory
from tests.tidb import made

TXN = 10


def column(id, name, kind=kinds.LONG, flags=0, expression="", **more):
    generated = {"generated_expr_string": expression, "generated_stored": bool(expression)}
    return made.column(id, name, flags, kind) | {"default": None} | generated | more


def table(*columns, name="t", database="d", **more):
    fields = {"cols": list(columns), "index_info": [], "pk_is_handle": False} | more
    stored = json.dumps(made.table_info(100, name, **fields)).encode()
    return read_table(DatabaseInfo(1, database, {}), stored)


def planned(info, writes, undos=()):
    """Plan the undo of TXN; `writes` maps each handle to its row values by transaction ID.

    `undos` are the IDs of the transactions that were earlier undos.
    """
    versions = {
        made.row_key(info.id, made.number(handle)): [
            Version(txn + 1, txn, value) for txn, value in own.items()
        ]
        for handle, own in writes.items()
    }
    versions[MARK_KEY] = [Version(txn + 1, txn, None, is_lock=True) for txn in undos]
    plan = UndoPlan(sqlite3.connect(":memory:"))
    history = MemoryHistory([info], versions, TXN, 99)
    plan_undo(history, None, UndoRequest(frozenset({TXN}), 99), plan)
    return plan
