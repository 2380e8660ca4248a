"""Keys, locks and write records as TiKV lays them out, read and written without bkctl's codecs.

    key in a region's bounds    memcomparable(raw key)
    key in RocksDB              z memcomparable(raw key) [~timestamp, 8 bytes]

Source: TiKV's txn_types (`Key`, `Lock`, `Write`).
"""

from __future__ import annotations

from dataclasses import dataclass

from bkctl.codec.proto import kvrpcpb_pb2

MAX_TS = (1 << 64) - 1


def encode_key(raw_key: bytes) -> bytes:
    """Return the memcomparable encoding: groups of eight bytes, each with a padding marker."""
    whole = len(raw_key) // 8
    groups = [raw_key[at * 8 : at * 8 + 8] + b"\xff" for at in range(whole)]
    rest = raw_key[whole * 8 :]
    return b"".join(groups) + rest.ljust(8, b"\0") + bytes([0xF7 + len(rest)])


def decode_key(encoded: bytes) -> tuple[bytes, bytes]:
    """Return a memcomparable key's decoded form and the bytes after it, or raise ValueError."""
    raw_key = bytearray()
    for at in range(0, len(encoded), 9):
        group = encoded[at : at + 9]
        if len(group) < 9 or group[8] < 0xF7:
            break
        used = group[8] - 0xF7
        if any(group[used:8]):
            break
        raw_key += group[:used]
        if used < 8:
            return bytes(raw_key), encoded[at + 9 :]
    raise ValueError(f"no memcomparable key: {encoded.hex()}")


def split_version(data_key: bytes) -> tuple[bytes, int]:
    """Return the unencoded key and the timestamp of a data key, or raise ValueError."""
    raw_key, rest = decode_key(data_key[1:])
    if data_key[:1] != b"z" or len(rest) != 8:
        raise ValueError(f"no key with a timestamp: {data_key.hex()}")
    return raw_key, MAX_TS - int.from_bytes(rest, "big")


def versioned(raw_key: bytes, ts: int) -> bytes:
    """Return the data key of a version in the write CF or the default CF."""
    return b"z" + encode_key(raw_key) + (MAX_TS - ts).to_bytes(8, "big")


class _Fields:
    """Reads a record's fields in order."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    def is_over(self) -> bool:
        return self.at >= len(self.data)

    def take(self, count: int) -> bytes:
        if count < 0 or self.at + count > len(self.data):
            raise ValueError(f"record is cut short: {self.data.hex()}")
        self.at += count
        return self.data[self.at - count : self.at]

    def varint(self) -> int:
        number = shift = 0
        while True:
            byte = self.take(1)[0]
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                return number
            shift += 7

    def number(self) -> int:
        return int.from_bytes(self.take(8), "big")

    def compact(self) -> bytes:
        """Read a byte string that is prefixed with its length as a zigzag varint."""
        return self.take(self.varint() >> 1)


def _varint(number: int) -> bytes:
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*out, number])


def _compact(data: bytes) -> bytes:
    return _varint(len(data) << 1) + data


@dataclass(frozen=True, slots=True)
class Lock:
    """A lock record; `kind` is its letter: P, D, L, or S for a pessimistic one."""

    kind: str
    primary: bytes
    start_ts: int
    ttl: int = 3000
    short_value: bytes | None = None
    for_update_ts: int = 0
    txn_size: int = 0
    min_commit_ts: int = 0
    is_async: bool = False
    secondaries: tuple[bytes, ...] = ()
    rollbacks: tuple[int, ...] = ()
    rest: bytes = b""

    def to_bytes(self) -> bytes:
        """Return the encoded lock CF record."""
        out = self.kind.encode() + _compact(self.primary) + _varint(self.start_ts)
        out += _varint(self.ttl)
        if self.short_value is not None:
            out += b"v" + bytes([len(self.short_value)]) + self.short_value
        for flag, number in (
            (b"f", self.for_update_ts),
            (b"t", self.txn_size),
            (b"c", self.min_commit_ts),
        ):
            out += flag + number.to_bytes(8, "big") if number else b""
        if self.is_async:
            out += b"a" + _varint(len(self.secondaries))
            out += b"".join(_compact(key) for key in self.secondaries)
        if self.rollbacks:
            out += b"r" + _varint(len(self.rollbacks))
            out += b"".join(ts.to_bytes(8, "big") for ts in self.rollbacks)
        return out + self.rest

    def info(self, raw_key: bytes) -> kvrpcpb_pb2.LockInfo:
        """Return the LockInfo message that reports this lock to a client."""
        kinds = {
            "P": kvrpcpb_pb2.Op.Put,
            "D": kvrpcpb_pb2.Op.Del,
            "L": kvrpcpb_pb2.Op.Lock,
            "S": kvrpcpb_pb2.Op.PessimisticLock,
        }
        return kvrpcpb_pb2.LockInfo(
            primary_lock=self.primary,
            lock_version=self.start_ts,
            key=raw_key,
            lock_ttl=self.ttl,
            txn_size=self.txn_size,
            lock_type=kinds[self.kind],
            lock_for_update_ts=self.for_update_ts,
            use_async_commit=self.is_async,
            min_commit_ts=self.min_commit_ts,
            secondaries=self.secondaries,
        )


def shared_record(holders: list[Lock]) -> bytes:
    """Return the lock CF record of a key that several transactions have locked together."""
    return b"Hh" + _varint(len(holders)) + b"".join(_compact(each.to_bytes()) for each in holders)


def parse_holders(record: bytes) -> list[Lock]:
    """Return the locks in a shared lock's record."""
    fields = _Fields(record[3:] if record[1:2] == b"i" else record[1:])
    if fields.is_over() or fields.take(1) != b"h":
        return []
    return [parse_lock(fields.compact()) for _ in range(fields.varint())]


def shared_info(raw_key: bytes) -> kvrpcpb_pb2.LockInfo:
    """Return the LockInfo of a shared lock, without the holders, which bkctl's message lacks."""
    return kvrpcpb_pb2.LockInfo(key=raw_key, lock_type=kvrpcpb_pb2.Op.SharedLock)


def parse_lock(record: bytes) -> Lock:
    """Parse a lock record; raise ValueError if it is invalid or a shared lock."""
    fields = _Fields(record)
    kind = fields.take(1).decode("latin-1")
    if kind not in "PDLS":
        raise ValueError(f"lock of kind {kind!r}")
    primary, start_ts = fields.compact(), fields.varint()
    ttl = 0 if fields.is_over() else fields.varint()
    short_value = None
    numbers = {"f": 0, "t": 0, "c": 0}
    secondaries: tuple[bytes, ...] = ()
    rollbacks: tuple[int, ...] = ()
    is_async, rest = False, b""
    while not fields.is_over():
        start = fields.at
        flag = fields.take(1).decode("latin-1")
        if flag == "v":
            short_value = fields.take(fields.take(1)[0])
        elif flag in numbers:
            numbers[flag] = fields.number()
        elif flag == "a":
            is_async = True
            secondaries = tuple(fields.compact() for _ in range(fields.varint()))
        elif flag == "r":
            rollbacks = tuple(fields.number() for _ in range(fields.varint()))
        else:  # keep the remaining fields unparsed
            rest = record[start:]
            break
    return Lock(
        kind,
        primary,
        start_ts,
        ttl,
        short_value,
        numbers["f"],
        numbers["t"],
        numbers["c"],
        is_async,
        secondaries,
        rollbacks,
        rest,
    )


@dataclass(frozen=True, slots=True)
class Write:
    """A write record; `kind` is its letter: P, D, L or R."""

    kind: str
    start_ts: int
    short_value: bytes | None = None
    has_rollback: bool = False
    gc_fence: int | None = None
    rest: bytes = b""

    def to_bytes(self) -> bytes:
        """Return the encoded write CF record."""
        out = self.kind.encode() + _varint(self.start_ts)
        if self.short_value is not None:
            out += b"v" + bytes([len(self.short_value)]) + self.short_value
        if self.has_rollback:
            out += b"R"
        if self.gc_fence is not None:
            out += b"F" + self.gc_fence.to_bytes(8, "big")
        return out + self.rest


def parse_write(record: bytes) -> Write:
    """Parse a write record; raise ValueError if it is invalid."""
    fields = _Fields(record)
    kind = fields.take(1).decode("latin-1")
    if kind not in "PDLR":
        raise ValueError(f"write record of kind {kind!r}")
    start_ts = fields.varint()
    short_value, has_rollback, gc_fence, rest = None, False, None, b""
    while not fields.is_over():
        start = fields.at
        flag = fields.take(1)
        if flag == b"v":
            short_value = fields.take(fields.take(1)[0])
        elif flag == b"R":
            has_rollback = True
        elif flag == b"F":
            gc_fence = fields.number()
        else:
            rest = record[start:]
            break
    return Write(kind, start_ts, short_value, has_rollback, gc_fence, rest)
