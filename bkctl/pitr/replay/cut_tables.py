"""Protect a replay of a part of a table from corrupt key bounds in the log's metadata.

The bounds have no checksum. A replay of a whole table reads all its parts, and so notices wrong
bounds. A replay of fewer keys would skip a part whose bounds wrongly exclude them.
"""

from __future__ import annotations

from bkctl.errors import DamagedBackupError
from bkctl.keys import KeySet
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.tablecodec import table_of, table_prefix
from bkctl.verdict.notice import Message, routine

# The rest of a table is read only if it is in fewer parts, so that a lookup stays quick.
MOST_CHECKED_PARTS = 100
_UNCHECKED = routine(
    "only a part of a busy table is read, so the key ranges in the log's metadata were not "
    "checked; they have no checksum. bkctl verify --level deep checks them"
)


def check_cut_tables(window: LogWindow, keys: KeySet) -> list[Message]:
    """Check the parts beside `keys` in the tables that these cut, or return a note instead."""
    edges = (key for each in keys.ranges for key in (each.start_key, each.end_key))
    cut = {id for key in edges if (id := table_of(key)) and key != table_prefix(id)}
    rest, log = keys_of_ids(cut) - keys, window.log.strict()
    times = window.start_ts, window.end_ts
    busy = KeySet.of(e for e in rest.ranges if log.has_parts(*times, e, MOST_CHECKED_PARTS))
    try:
        log.check_bounds(*times, rest - busy)
    except DamagedBackupError as e:  # The replay itself reports the damage that affects `keys`.
        return [f"the rest of the table cannot be read: {e}"]
    return [_UNCHECKED] if busy else []
