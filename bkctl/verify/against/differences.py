"""Find the differences between two sorted record streams, from a store and from a backup."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from bkctl.errors import CorruptionError
from bkctl.mvcc.format.write import parse_write
from bkctl.verify.against.batches import Batch, without_identical

NOT_IN_BACKUP = "missing in the backup"
NOT_IN_STORE = "missing in the store"
NOT_EQUAL = "the value differs"

Found = Iterator[tuple[bytes, str]]
"""The user keys that differ, each with a description of the difference."""
_Same = Callable[[bytes, bytes], bool]


def _identical(one: bytes, other: bytes) -> bool:
    return one == other


def is_same_record(one: bytes, other: bytes) -> bool:
    """Return whether two write records have the same type, start timestamp and short value."""
    if one == other:
        return True
    try:
        ours, theirs = parse_write(one), parse_write(other)
    except CorruptionError:
        return False
    return (ours.write_type, ours.start_ts, ours.short_value) == (
        theirs.write_type,
        theirs.start_ts,
        theirs.short_value,
    )


def merge_records(ours: Batch, theirs: Batch, suffix: int, is_same: _Same = _identical) -> Found:
    """Compare the sorted records of a store (`ours`) with those of a backup (`theirs`).

    Yield (user key, description) for each key that differs, in key order. `suffix` is the length of
    the timestamp at the end of each key.
    """
    store, backup = (_records(rest, suffix) for rest in without_identical(ours, theirs))
    one, other = next(store, None), next(backup, None)
    while one is not None or other is not None:
        if one is not None and (other is None or one.user_key < other.user_key):
            yield one.user_key, NOT_IN_BACKUP
            one = next(store, None)
        elif other is not None and (one is None or other.user_key < one.user_key):
            yield other.user_key, NOT_IN_STORE
            other = next(backup, None)
        elif one is not None and other is not None:
            if one.timestamp != other.timestamp or not is_same(one.value, other.value):
                yield one.user_key, NOT_EQUAL
            one, other = next(store, None), next(backup, None)


class _Record(NamedTuple):
    user_key: bytes
    timestamp: bytes
    value: bytes


def _records(batch: Batch, suffix: int) -> Iterator[_Record]:
    for key, value in zip(batch.keys.tolist(), batch.values.tolist(), strict=True):
        end = len(key) - suffix
        yield _Record(key[:end], key[end:], value)
