"""Parses transaction lock records, and determines which of them block a backup.

    type (1): P put, D delete, L lock, S pessimistic; H shared (nothing else is read of it)
    zigzag length, primary key | start_ts varint | [ttl varint | optional fields, in any order]:
    v len(1) bytes  short value        f u64 BE  for_update_ts     t u64 BE  txn_size
    c u64 BE        min_commit_ts      a varint n, n (zigzag length, key)   async secondaries
    r varint n, n u64 BE  rollback_ts  l u64 BE, varint  last change      s varint  txn source
    F               rolled-back check  g u64 BE  generation

Source: TiKV's txn_types `Lock`, `check_ts_conflict`.
"""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.codec.text.json_struct import Count, Hex
from bkctl.codec.varint import decode_uvarint, decode_zigzag
from bkctl.errors import CorruptionError, KeyIsLockedError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.user_data import private

EARLIER_END_TS = (
    "an --end-ts below start_ts also avoids the lock, but drops every commit after that time, "
    "including acknowledged ones"
)
"""The last resort against a blocking transaction lock, with its cost."""
LOCK_REMEDY = (
    "if the cluster serves requests, pass --pd to have it resolve the lock; otherwise stop TiKV "
    "on all stores, read all of them with --resolve-locks, and add --skip-damaged to give up only "
    f"the locked keys; {EARLIER_END_TS}"
)
"""The remedy at the end of the message about a blocking transaction lock."""

PUT, DELETE, LOCK, PESSIMISTIC, SHARED = b"PDLSH"
_TYPES = frozenset(b"PDLSH")


class Lock(Struct, frozen=True):
    """A parsed transaction lock; `primary` is a raw user key, and `ttl` is in milliseconds.

    In the primary lock of an async commit, `secondaries` lists all other keys of the transaction.
    """

    lock_type: int
    primary: bytes
    start_ts: int
    ttl: int
    short_value: bytes | None = None
    min_commit_ts: int = 0
    use_async_commit: bool = False
    secondaries: tuple[bytes, ...] = ()

    def blocks(self, raw_key: bytes, end_ts: int) -> bool:
        """Return whether this lock on `raw_key` blocks a read at the timestamp `end_ts`.

        It does if its transaction may change the value and may commit at or before that timestamp.
        """
        if self.start_ts > end_ts or self.lock_type in (LOCK, PESSIMISTIC, SHARED):
            return False
        if self.min_commit_ts > end_ts:
            return False
        # A reader of the latest version waits for secondaries only.
        return not (end_ts == MAX_TS and raw_key == self.primary and not self.use_async_commit)


class BlockingLock(Struct, frozen=True):
    """The identity of a lock that blocks a read; `key` and `primary` are raw user keys."""

    key: bytes
    primary: bytes
    start_ts: int


class BlockedError(KeyIsLockedError):
    """Raised when a scan of a store snapshot is blocked by the transaction lock `lock`."""

    lock: BlockingLock


class UnreadableStatus(Struct, frozen=True):
    """Corruption that hides the status of a transaction, given by its primary key and start_ts.

    If `transaction` is None, it may concern any transaction whose status is unknown.
    """

    message: str
    transaction: tuple[bytes, int] | None = None


class DecidedLock(Struct, frozen=True, omit_defaults=True):
    """A transaction lock whose transaction is known to be committed or rolled back.

    - `key`, `primary`: the locked key and the transaction's primary key, as raw user keys.
    - `start_ts`, `commit_ts`: TSOs. `commit_ts` is None if the transaction was rolled back.
    - `is_presumed`: whether no commit or rollback record exists, and the status was inferred
      because the cluster is offline (`bkctl.mvcc.scan.lock_inference`).
    - `count`, `last_key`: an entry can stand for many locks of one transaction, whose keys are then
      from `key` to `last_key` inclusive (`bkctl.mvcc.format.lock_summary`).
    """

    key: Hex
    primary: Hex
    start_ts: Count
    commit_ts: Count | None
    is_presumed: bool = field(default=False, name="presumed")
    count: Count = 1
    last_key: Hex = b""


def parse_lock(value: bytes) -> Lock:
    """Parse a lock record; raise CorruptionError for an unknown type or a truncated field."""
    if not value or value[0] not in _TYPES:
        raise CorruptionError(
            f"found a transaction lock of unknown type {private(repr(value[:1]))} (bkctl supports "
            "P, D, L, S and H), so it is from a newer TiKV or is corrupt"
        )
    if value[0] == SHARED:
        return Lock(SHARED, b"", 0, 0)
    length, pos = decode_zigzag(value, 1)
    primary, pos = _bytes(value, pos, length), pos + length
    start_ts, pos = decode_uvarint(value, pos)
    # Locks in TiKV's oldest format end here.
    ttl, pos = decode_uvarint(value, pos) if pos < len(value) else (0, pos)
    fields = _LockFields()
    while pos < len(value):
        next_pos = fields.read(value, value[pos], pos + 1)
        if next_pos is None:
            break
        pos = next_pos
    return Lock(
        value[0],
        primary,
        start_ts,
        ttl,
        fields.short_value,
        fields.min_commit_ts,
        fields.use_async_commit,
        tuple(fields.secondaries),
    )


class _LockFields:
    """Parses the optional fields of a transaction lock, and keeps the fields that bkctl uses."""

    def __init__(self) -> None:
        self.short_value: bytes | None = None
        self.min_commit_ts = 0
        self.use_async_commit = False
        self.secondaries: list[bytes] = []

    def read(self, value: bytes, flag: int, pos: int) -> int | None:
        """Parse one optional field of a lock record, and return the position after it.

        Return None if the field is unknown, as it may be if a newer TiKV wrote the lock.
        """
        if flag == 0x76:  # v
            length = value[pos] if pos < len(value) else 0
            self.short_value = _bytes(value, pos + 1, length)
            return pos + 1 + length
        if flag in b"ftcg":
            number = int.from_bytes(_bytes(value, pos, 8), "big")
            if flag == 0x63:  # c
                self.min_commit_ts = number
            return pos + 8
        if flag in b"ar":
            count, pos = decode_uvarint(value, pos)
            self.use_async_commit |= flag == 0x61
            for _ in range(count):
                length = 8
                if flag == 0x61:
                    length, pos = decode_zigzag(value, pos)
                found = _bytes(value, pos, length)
                if flag == 0x61:
                    self.secondaries.append(found)
                pos += length
            return pos
        if flag == 0x6C:  # l
            _bytes(value, pos, 8)
            return decode_uvarint(value, pos + 8)[1]
        if flag == 0x73:  # s
            return decode_uvarint(value, pos)[1]
        return pos if flag == 0x46 else None


def _bytes(value: bytes, pos: int, length: int) -> bytes:
    if length < 0 or pos + length > len(value):
        raise CorruptionError("a transaction lock record is truncated")
    return value[pos : pos + length]
