"""A backup's key-value pairs, one by one and in batches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.sorted_strings import search
from bkctl.codec.strings import I64, U64, ByteStrings, Mask
from bkctl.errors import BkctlError

_MOST_PAIRS, _MOST_BYTES = 4096, 1 << 20


class BackedUpVersion(Struct, frozen=True):
    """The state of one key as recorded in a backup.

    - `key`: the raw user key.
    - `value`: the value, or None if the key was deleted or has expired.
    - `commit_ts`: the commit TSO, or 0 if unknown.
    - `has_expired`: the key's TTL had ended at the timestamp as of which the backup is read.
    - `expiry`: the Unix time at which a RawKV key expires, or 0 for never.
    """

    key: bytes
    value: bytes | None
    commit_ts: int = 0
    has_expired: bool = False
    expiry: int = 0


class PairBatch(Struct, frozen=True):
    """The states of several keys in ascending order, as parallel arrays.

    - `keys`, `values`: the raw user keys and their values.
    - `is_deleted`: the key was deleted or has expired, and its value is meaningless.
    - `commit_ts`, `expiry`: as in `BackedUpVersion`.
    - `backups`: the position in its chain of the backup that each pair comes from.
    """

    keys: ByteStrings
    values: ByteStrings
    is_deleted: Mask
    commit_ts: U64
    expiry: U64
    backups: I64

    @classmethod
    def of_columns(
        cls,
        keys: ByteStrings,
        values: ByteStrings,
        is_deleted: Mask | None = None,
        commit_ts: U64 | None = None,
    ) -> PairBatch:
        """Create a batch of pairs that never expire. By default, none is deleted."""
        zeros = np.zeros(len(keys), np.uint64)
        return cls(
            keys,
            values,
            np.zeros(len(keys), np.bool_) if is_deleted is None else is_deleted,
            zeros if commit_ts is None else commit_ts,
            zeros,
            zeros.view(np.int64),
        )

    @classmethod
    def of(cls, versions: Sequence[BackedUpVersion]) -> PairBatch:
        """Copy versions into a batch."""
        return cls(
            ByteStrings.of([each.key for each in versions]),
            ByteStrings.of([each.value or b"" for each in versions]),
            np.array([each.value is None for each in versions], np.bool_),
            np.array([each.commit_ts for each in versions], np.uint64),
            np.array([each.expiry for each in versions], np.uint64),
            np.zeros(len(versions), np.int64),
        )

    def __len__(self) -> int:
        return len(self.keys)

    @property
    def size(self) -> int:
        """The total size of the keys and values in bytes."""
        return int(self.keys.lengths.sum() + self.values.lengths.sum())

    def versions(self) -> list[BackedUpVersion]:
        """Convert the batch to one `BackedUpVersion` per key. An expired key counts as deleted."""
        columns = self.keys, self.values, self.is_deleted, self.commit_ts, self.expiry
        return [
            BackedUpVersion(key, None if is_deleted else value, commit_ts, expiry=expiry)
            for key, value, is_deleted, commit_ts, expiry in zip(
                *(each.tolist() for each in columns), strict=True
            )
        ]

    def slice(self, start: int, stop: int) -> PairBatch:
        """Return the pairs at positions `[start, stop)`."""
        keys, values = self.keys.slice(start, stop), self.values.slice(start, stop)
        is_deleted, commit_ts = self.is_deleted[start:stop], self.commit_ts[start:stop]
        expiry, backups = self.expiry[start:stop], self.backups[start:stop]
        return PairBatch(keys, values, is_deleted, commit_ts, expiry, backups)

    def take(self, index: I64 | Mask) -> PairBatch:
        """Return the pairs that `index` selects."""
        keys, values = self.keys.take(index), self.values.take(index)
        is_deleted, commit_ts = self.is_deleted[index], self.commit_ts[index]
        return PairBatch(
            keys, values, is_deleted, commit_ts, self.expiry[index], self.backups[index]
        )

    def without(self, is_omitted: Mask) -> PairBatch:
        """Return the batch without the key-value pairs for which `is_omitted` is True."""
        return self.take(~is_omitted) if is_omitted.any() else self

    def overlaid(self, newer: PairBatch) -> PairBatch:
        """Merge two non-empty batches; for a key that is in both, the pair of `newer` is kept."""
        at, is_found = search(self.keys, newer.keys)
        is_new = ~is_found
        places = at + np.cumsum(is_new) - is_new
        is_old = np.ones(len(self) + int(np.count_nonzero(is_new)), np.bool_)
        is_old[places[is_new]] = False
        order = np.cumsum(is_old) - 1
        order[places] = np.arange(len(self), len(self) + len(newer))
        return PairBatch(
            ByteStrings.joined([self.keys, newer.keys]),
            ByteStrings.joined([self.values, newer.values]),
            np.concatenate((self.is_deleted, newer.is_deleted)),
            np.concatenate((self.commit_ts, newer.commit_ts)),
            np.concatenate((self.expiry, newer.expiry)),
            np.concatenate((self.backups, newer.backups)),
        ).take(order)


def in_batches(
    versions: Iterable[BackedUpVersion], most_bytes: int = _MOST_BYTES
) -> Iterator[PairBatch]:
    """Group key versions into batches of increasing size, up to about `most_bytes`.

    If `versions` raises an error, the versions read so far are yielded first.
    """
    group: list[BackedUpVersion] = []
    size, most = 0, 128
    try:
        for each in versions:
            group.append(each)
            size += len(each.key) + len(each.value or b"")
            if len(group) == most or size >= most_bytes:
                batch = PairBatch.of(group)
                group, size, most = [], 0, min(2 * most, _MOST_PAIRS)
                yield batch
    except BkctlError:
        if group:
            yield PairBatch.of(group)
        raise
    if group:
        yield PairBatch.of(group)


def unexpired(batches: Iterable[PairBatch], now: float) -> Iterator[PairBatch]:
    """Yield non-empty batches of the pairs that have not expired at the Unix time `now`."""
    for batch in batches:
        if len(rest := batch.without((batch.expiry > 0) & (batch.expiry <= now))):
            yield rest
