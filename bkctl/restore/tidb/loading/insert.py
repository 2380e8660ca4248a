"""Inserts restored pairs in transactions, which log backups and changefeeds capture."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.kv.one_phase import OnePhaseWriter
from bkctl.clients.kv.reading import pages_at, pairs_of
from bkctl.codec.strings import ByteStrings
from bkctl.errors import ClusterError
from bkctl.process.deadline import RetryCause
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.user_data import private, private_key


def insert(writer: OnePhaseWriter, table: str, batches: Iterable[PairBatch]) -> None:
    """Insert sorted pairs, except those that an earlier attempt has committed.

    Nothing is overwritten. Raise ClusterError if a key exists with another value.
    """
    for batch in batches:
        _insert(writer, table, batch.keys, batch.values)


def _insert(writer: OnePhaseWriter, table: str, keys: ByteStrings, values: ByteStrings) -> None:
    for span in writer.insert(keys, values):
        pairs = dict(zip(keys.slice(*span).tolist(), values.slice(*span).tolist(), strict=True))
        deadline = writer.stores.pd.deadline(writer.seconds)
        while _remove_existing(writer, table, pairs):
            rest = ByteStrings.of([*pairs]), ByteStrings.of([*pairs.values()])
            if not [*writer.insert(*rest)]:
                break
            deadline.wait(RetryCause.MOVED, f"another client writes to table {private(table)}")


def _remove_existing(writer: OnePhaseWriter, table: str, pairs: dict[bytes, bytes]) -> bool:
    """Remove the pairs that the cluster has from `pairs`, and return whether any are left."""
    stores, start, end = writer.stores, next(iter(pairs)), next(reversed(pairs)) + b"\0"
    ts, deadline = stores.pd.tso(), stores.pd.deadline(writer.seconds)
    while (lock := LockResolver(stores).resolve(start, end, ts)) is not None:
        deadline.wait(RetryCause.BUSY, str(lock))
    for key, value in pairs_of(pages_at(stores, ts, start, end)):
        if pairs.pop(key, value) != value:
            raise ClusterError(
                f"another client has written key {private_key(key)} of table {private(table)}, "
                "which the backup has too",
                remedy="Stop its writes, save the rows that you need, and drop the unfinished "
                "table",
            )
    return bool(pairs)
