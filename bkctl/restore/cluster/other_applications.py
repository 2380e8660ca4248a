"""Warn that a restore rolls back the ID counters of an application other than TiDB."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress

from bkctl.errors import CorruptionError
from bkctl.keys import KeySet
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.table_id_guard import TIDB_KEYS

# A table key or a meta key, in an API V2 keyspace or not.
_TIDB_KEY = re.compile(rb"(x...)?(t[\x80-\x81]|m(.{8}\xff)*.{7}\0[\xf7-\xfe])", re.DOTALL)
_WARNING = (
    "this data is not TiDB's, and a restore also rolls back its application's ID counters. Stop "
    "all clients of the target cluster before the restore. If the application keeps data "
    "elsewhere, as JuiceFS does in a bucket, use a trial copy only read-only: its writes would "
    "overwrite production's data (docs/without-tidb.md)"
)


def warn_of_other_application(
    chain: ChainReader, keys: KeySet, warn: Callable[[str], None]
) -> None:
    """Warn if the first restored key before, within or after TiDB's key ranges is not TiDB's."""
    spans = (*(keys - TIDB_KEYS).ranges, *(keys & TIDB_KEYS).ranges[:1])
    is_other = chain.newest[1].is_raw_kv
    for span in () if is_other else spans:
        with suppress(CorruptionError):  # The restore itself reports damaged files.
            first = next(chain.pairs(span.start_key, span.end_key), None)
            if is_other := first is not None and not _TIDB_KEY.match(first[0]):
                break
    if is_other:
        warn(_WARNING)
