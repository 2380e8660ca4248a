"""Inserts the pairs of a restored table in ordinary transactions, which subscribers see."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from msgspec import Struct

from bkctl.clients.importing import Guard
from bkctl.clients.locks import LockResolver
from bkctl.clients.reading import pages_at, pairs_of
from bkctl.clients.tikv import StoreClient
from bkctl.clients.transaction import Transaction
from bkctl.errors import ClusterError
from bkctl.process.deadline import RetryCause
from bkctl.repository.read.pair_batches import PairBatch

# An open transaction delays the checkpoints of all subscribers, so each one is short.
_MOST_KEYS, _MOST_BYTES = 8192, 2 << 20


class Inserter(Struct, frozen=True):
    """Runs one transaction at a time, with up to `jobs` requests in flight.

    `take` throttles the bytes, and `seconds` is how long to wait for another transaction's lock.
    """

    stores: StoreClient
    jobs: int
    seconds: float
    take: Callable[[int], None] | None
    guard: Guard

    def insert(self, table: str, batches: Iterable[PairBatch]) -> None:
        """Insert sorted pairs, except those that an interrupted run has committed.

        Nothing is overwritten. Raise ClusterError if a key exists with another value.
        """
        for pairs, size in _transactions(batches):
            if self.take is not None:
                self.take(size)
            start, end = next(iter(pairs)), next(reversed(pairs)) + b"\0"
            ts, deadline = self.stores.pd.tso(), self.stores.pd.deadline(self.seconds)
            while (lock := LockResolver(self.stores).resolve(start, end, ts)) is not None:
                deadline.wait(RetryCause.BUSY, str(lock))
            for key, value in pairs_of(pages_at(self.stores, ts, start, end)):
                if pairs.pop(key, value) != value:
                    raise ClusterError(
                        f"another client has written key {key.hex().upper()} of table {table}, "
                        "which the backup has too. Stop its writes, save the rows that you need, "
                        "and drop the unfinished table"
                    )
            if pairs:
                transaction = Transaction(self.stores, ts, list(pairs.items()), self.jobs)
                transaction.run(lambda commit_ts: self.guard())


def _transactions(batches: Iterable[PairBatch]) -> Iterator[tuple[dict[bytes, bytes], int]]:
    """Yield the pairs of each transaction, and their size."""
    pairs, size = dict[bytes, bytes](), 0
    for batch in batches:
        for key, value in zip(batch.keys.tolist(), batch.values.tolist(), strict=True):
            pairs[key] = value
            size += len(key) + len(value)
            if size >= _MOST_BYTES or len(pairs) >= _MOST_KEYS:
                yield pairs, size
                pairs, size = {}, 0
    if pairs:
        yield pairs, size
