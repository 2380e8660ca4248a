"""Warn that a restore rolls back the ID counters of an application other than TiDB."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from msgspec.structs import astuple

from bkctl.errors import CorruptionError
from bkctl.keys import KeySet
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.checks.table_id_guard import TIDB_KEYS
from bkctl.storage.base import NotFoundError
from bkctl.verdict.notice import Notify

# A table key or a meta key, in an API V2 keyspace or not.
_TIDB_KEY = re.compile(rb"(x...)?(t[\x80-\x81]|m(.{8}\xff)*.{7}\0[\xf7-\xfe])", re.DOTALL)
_WARNING = (
    "this data is not TiDB's, and a restore also rolls back its application's ID counters. Stop "
    "all clients of the target cluster before the restore. If the application keeps data "
    "elsewhere, as JuiceFS does in a bucket, use a trial copy only read-only: its writes would "
    "overwrite production's data (docs/without-tidb.md)"
)


def warn_of_other_application(chain: ChainReader, keys: KeySet, warn: Notify) -> None:
    """Warn if the chain's data within `keys` is RawKV data, or a sample of it is not TiDB's."""
    if chain.newest[1].is_raw_kv or not all(map(_TIDB_KEY.match, _sample(chain, keys))):
        warn(_WARNING)


def _sample(chain: ChainReader, keys: KeySet) -> Iterator[bytes]:
    """Yield the first keys within and around TiDB's key ranges, of the oldest backup with any."""
    spans = (*(keys & TIDB_KEYS).ranges[:1], *(keys - TIDB_KEYS).ranges)
    for backup in chain.chain.backups:
        snapshot, has_keys = (
            BackupSnapshot(backup.backup_dir, backup.meta.files, chain.cipher),
            False,
        )
        for span in spans:
            with suppress(CorruptionError, NotFoundError):  # The restore reports damaged files.
                for first in islice(snapshot.versions(*astuple(span), ahead=False), 1):
                    has_keys = True
                    yield first.key
        if has_keys:
            return
