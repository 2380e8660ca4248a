"""Read a fake store's MVCC data as of a timestamp, and its RawKV data.

The code follows TiKV's MVCC scanner and raw store, and is independent of bkctl's.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import groupby

import fastcrc

from bkctl.codec.proto.kvrpcpb_pb2 import LockInfo, ScanLockRequest
from tests.support.fake_cluster.data import StoreData
from tests.support.fake_cluster.records import (
    Lock,
    Write,
    decode_key,
    parse_holders,
    parse_lock,
    parse_write,
    shared_info,
    split_version,
    versioned,
)


class BrokenRecords(AssertionError):
    """Records that would make TiKV panic, such as a put whose default CF value is missing."""


@dataclass(frozen=True, slots=True)
class Read:
    """A read at `ts`. Locks are skipped if their start_ts is `ignored`, and read if `committed`."""

    ts: int
    ignored: frozenset[int] = field(default_factory=frozenset)
    committed: frozenset[int] = field(default_factory=frozenset)


@dataclass(frozen=True, slots=True)
class Row:
    """A key with its value, or with the transaction lock that blocks reading it."""

    raw_key: bytes
    value: bytes
    lock: Lock | None = None


def locks_in(data: StoreData, start: bytes, end: bytes) -> Iterator[tuple[bytes, Lock]]:
    """Yield (unencoded key, lock) for the encoded range [start, end), except for shared locks."""
    for key, record in data.scan("lock", b"z" + start, _end(end)):
        if record[:1] != b"H":
            yield decode_key(key[1:])[0], parse_lock(record)


def lock_page(
    data: StoreData, start: bytes, end: bytes, request: ScanLockRequest
) -> Iterator[LockInfo]:
    """Yield the answer to a ScanLock. Each holder of a shared lock counts towards the limit."""
    count = 0
    for key, record in data.scan("lock", b"z" + start, _end(end)):
        raw_key, is_shared = decode_key(key[1:])[0], record[:1] == b"H"
        holders = parse_holders(record) if is_shared else [parse_lock(record)]
        if holders := [lock for lock in holders if lock.start_ts <= request.max_version]:
            yield shared_info(raw_key) if is_shared else holders[0].info(raw_key)
        count += len(holders)
        if 0 < request.limit <= count:
            return


def rows(data: StoreData, start: bytes, end: bytes, read: Read) -> Iterator[Row]:
    """Yield the visible or locked rows in the encoded range [start, end), in key order."""
    locks: dict[bytes, Lock] = {
        raw_key: lock for raw_key, lock in locks_in(data, start, end) if _counts(lock, read)
    }
    versions = groupby(
        data.scan("write", b"z" + start, _end(end)), key=lambda item: split_version(item[0])[0]
    )
    written = ((raw_key, _newest(data, raw_key, items, read.ts)) for raw_key, items in versions)
    locked: Iterator[tuple[bytes, bytes | None]] = ((raw_key, None) for raw_key in sorted(locks))
    merged = heapq.merge(written, locked, key=lambda item: item[0])
    for raw_key, found in groupby(merged, key=lambda item: item[0]):
        values = [value for _key, value in found if value is not None]
        lock = locks.get(raw_key)
        if lock is not None and lock.start_ts not in read.committed:
            yield Row(raw_key, b"", lock)
            continue
        if lock is not None and lock.kind != "L":
            values = [] if lock.kind == "D" else [_value_of(data, raw_key, lock)]
        if values:
            yield Row(raw_key, values[0])


def visible(data: StoreData, start: bytes, end: bytes, read: Read) -> dict[bytes, bytes]:
    """Return the visible values in the encoded range [start, end); assert that no lock blocks."""
    found = {}
    for row in rows(data, start, end, read):
        assert row.lock is None, f"key {row.raw_key.hex()} is locked by {row.lock}"
        found[row.raw_key] = row.value
    return found


def _counts(lock: Lock, read: Read) -> bool:
    """Return whether a lock's transaction could commit a write that the read must see."""
    if lock.kind in "LS" or lock.start_ts > read.ts or lock.min_commit_ts > read.ts:
        return False
    return lock.start_ts not in read.ignored


def _newest(
    data: StoreData, raw_key: bytes, items: Iterator[tuple[bytes, bytes]], ts: int
) -> bytes | None:
    """Return the value of the newest version up to `ts`, or None if it is missing or a delete."""
    for key, record in items:
        write = parse_write(record)
        if split_version(key)[1] > ts or write.kind in "LR":
            continue
        fenced = write.gc_fence is not None and 0 < write.gc_fence <= ts
        if write.kind == "D" or fenced:
            return None
        return _value_of(data, raw_key, write)
    return None


def _value_of(data: StoreData, raw_key: bytes, record: Lock | Write) -> bytes:
    if record.short_value is not None:
        return record.short_value
    value = data.get("default", versioned(raw_key, record.start_ts))
    if value is None:
        raise BrokenRecords(f"{raw_key.hex()} has no value of {record.start_ts} in `default`")
    return value


def raw_rows(
    data: StoreData, family: str, start: bytes, end: bytes, api_version: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the RawKV pairs between two Region boundaries; with API V2, only newest versions.

    The expiry time and the flags at the end of a stored value are removed.
    """
    items = data.scan(family, b"z" + start, _end(end))
    if api_version < 2:
        size = 8 if api_version == 1 else 0
        yield from ((key[1:], value[: len(value) - size]) for key, value in items)
        return
    for raw_key, versions in groupby(items, key=lambda item: split_version(item[0])[0]):
        _key, value = next(versions)
        flags = value[-1]
        if not flags & 2:
            yield raw_key, value[: -9 if flags & 1 else -1]


def checksum(pairs: Iterator[tuple[bytes, bytes]]) -> tuple[int, int, int]:
    """Return the XOR of the pairs' CRC-64s, their count and their size, like RawChecksum."""
    total = count = size = 0
    for key, value in pairs:
        total ^= fastcrc.crc64.xz(key + value)
        count += 1
        size += len(key) + len(value)
    return total, count, size


def _end(end: bytes) -> bytes:
    return b"z" + end if end else b"{"
