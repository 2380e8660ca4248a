"""Defines the record by which a restore tells log backups that it ingested rows.

    hash bkctl:Ingested    <timestamp>    IngestRecord, JSON

A log backup does not have ingested files, but every log backup task observes TiDB's meta keys,
whatever its filter. TiDB and br ignore a hash that they do not know.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from bkctl.tidb.tablecodec import hash_range

_HASH = b"bkctl:Ingested"
INGEST_RECORDS = hash_range(_HASH)


class IngestRecord(Struct, frozen=True):
    """Says that keys of the tables and partitions `ids` are ingested with the timestamp `ts`."""

    ts: int
    ids: tuple[int, ...]

    @property
    def key(self) -> bytes:
        """The record's raw user key."""
        return hash_range(_HASH, b"%d" % self.ts)[0]

    @property
    def value(self) -> bytes:
        """The record as it is stored."""
        return msgspec.json.encode(self)
