"""Marks the transactions of an undo, so that a later undo recognizes them.

Each one locks a row of mysql.tidb that does not exist. That changes no data, but leaves a Lock
record with the transaction's ID. `tidb_cdc_write_source` would mark them too, but bidirectional
replication would then drop them.
"""

from __future__ import annotations

from bkctl.codec.memcomparable import encode
from bkctl.history.model import UNDO_MARK, History
from bkctl.tidb.schema.meta_reader import Needed
from bkctl.tidb.tablecodec import TablePart

_BYTES_FLAG = b"\x01"
_PRIMARY_INDEX_ID = 1

MARK_SETTINGS = (
    "SET @bkctl_mark = IF(EXISTS (SELECT 1 FROM information_schema.columns WHERE table_schema = "
    "'mysql' AND table_name = 'tidb' AND privileges LIKE '%select%' AND privileges LIKE "
    f"'%update%'), 'SELECT 1 FROM mysql.tidb WHERE variable_name = ''{UNDO_MARK}'' "
    "FOR UPDATE', 'DO 0')",
    "PREPARE bkctl_mark FROM @bkctl_mark",
)
"""The statements that prepare `MARK`. It does nothing for a user who may not lock the row."""
MARK = "EXECUTE bkctl_mark"


def mysql_tidb_ids(history: History) -> list[int]:
    """Return the ID of the table mysql.tidb, or none if it does not exist at the start."""
    needed = Needed(
        lambda database: database.name == "mysql", lambda _, table, __: table.name == "tidb"
    )
    return [each.id for each in history.schemas(needed)[1] if each.full_name == "mysql.tidb"]


def marked_transactions(history: History) -> set[int]:
    """Return the IDs of the transactions of earlier undos."""
    if history.is_net:
        return set()
    ids = mysql_tidb_ids(history)
    # The primary key is clustered in some clusters.
    parts = (TablePart(id, index_id) for id in ids for index_id in (_PRIMARY_INDEX_ID, None))
    keys = (each.prefix + _BYTES_FLAG + encode(UNDO_MARK.encode()) for each in parts)
    return {
        version.start_ts
        for key in keys
        for each in history.changed(key, key + b"\0")
        for version in each.versions
    }
