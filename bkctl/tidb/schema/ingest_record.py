"""Defines the record by which a restore tells log backups how it has loaded rows.

    hash bkctl:Ingested    <timestamp>    IngestRecord, JSON

A log backup does not have ingested files, but every log backup task observes TiDB's meta keys,
whatever its filter. TiDB and br ignore a hash that they do not know.
"""

from __future__ import annotations

import re

import msgspec
from msgspec import Struct

from bkctl.tidb.tablecodec import hash_range

_HASH = b"bkctl:Ingested"
INGEST_RECORDS = hash_range(_HASH)
TEMPORARY_SUFFIX = re.compile(r"_restoring_[0-9a-f]{6,}_\d+(`|\Z)")
"""The end of the plain or quoted name under which `restore --tidb` loads a table."""
REPLACED_SUFFIX = re.compile(r"_(replaced|dropping)_([0-9]+)\Z")
"""The end of the database of an old table of `restore --replace`, or up to 0.25.0 of its name."""


class IngestRecord(Struct, frozen=True, omit_defaults=True):
    """A marker for log backups that a restore ingested rows at `ts` into the tables `ids`.

    `ids` are table and partition IDs. With `is_logged`, the restore instead filled these new tables
    by transactions up to `ts`, writing rows and index entries in separate transactions.
    """

    ts: int
    ids: tuple[int, ...]
    is_logged: bool = False

    @property
    def key(self) -> bytes:
        """The record's raw user key."""
        return hash_range(_HASH, b"%d" % self.ts)[0]

    @property
    def value(self) -> bytes:
        """The record as it is stored."""
        return msgspec.json.encode(self)
