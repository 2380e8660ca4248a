"""Turn the unordered records of a br log backup into committed versions with their values.

Each record becomes one string, so that a single sort orders both column families by key and time:

    write CF      memcomparable(raw key) | commit ts (8, BE) | write record | key length (4, BE)
    default CF    memcomparable(raw key) | start ts (8, BE)  | 00 | value   | key length (4, BE)

A transaction starts before it commits, so a long value comes before its write record.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Set
from functools import lru_cache

from msgspec import Struct

from bkctl.codec.memcomparable import decode
from bkctl.codec.tso import format_ts
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError, UsageError
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, encode_ts
from bkctl.mvcc.format.write import LOCK, PUT, ROLLBACK, parse_write
from bkctl.pitr.log.part_reader import Records
from bkctl.user_data import private_key

_INVERT = bytes(range(255, -1, -1))
_LENGTH = struct.Struct(">I")
_LONGEST_VARINT = 10
_TS = struct.Struct(">Q")
# No long value is empty.
_AMBIGUOUS = b""
_SHORT_RECORD, _parse_short = 16, lru_cache(maxsize=1 << 14)(parse_write)

OnMissing = Callable[[bytes, int], bytes | None]
"""Returns a missing value by its raw key and start timestamp, or None to skip the version."""


class LogVersion(Struct, frozen=True, gc=False):
    """What one committed transaction did to a raw user key.

    `kind` is PUT, DELETE or LOCK of `bkctl.mvcc.format.write`. Only a PUT has a `value`.
    """

    key: bytes
    commit_ts: int
    start_ts: int
    kind: int
    value: bytes | None

    @property
    def is_lock(self) -> bool:
        """Whether the transaction only locked the key, and left its value as it was."""
        return self.kind == LOCK


def sortable(
    records: Records, min_ts: int, max_ts: int, start: bytes, end: bytes, *, is_write: bool
) -> list[bytes]:
    """Encode log records as byte strings that sort by key and then by ascending timestamp.

    Keep only the records with encoded keys in `[start, end)` and times in `[min_ts, max_ts]`.
    Records with empty values are dropped; TiKV can log such a value when it repeats a record.
    """
    newest, oldest, length, join = encode_ts(max_ts), encode_ts(min_ts), _LENGTH.pack, b"".join
    mark = b"" if is_write else b"\0"
    return [
        join((key[:-TS_SIZE], ts.translate(_INVERT), mark, value, length(len(key) - TS_SIZE)))
        for key, value in records
        if newest <= (ts := key[-TS_SIZE:]) <= oldest and start <= key < end and value
    ]


def oldest_start(records: Records) -> int:
    """Return the smallest start timestamp of write records, or MAX_TS if there are none."""
    heads = {value[1 : 1 + _LONGEST_VARINT] for _, value in records if value}
    return min((decode_uvarint(head, 0)[0] for head in heads), default=MAX_TS)


def commits_of(records: Records, txns: Set[int]) -> Iterator[tuple[bytes, int]]:
    """Yield the key and the start timestamp of each write record that commits one of `txns`."""
    for key, value in records:
        if value and value[0] != ROLLBACK and (txn := decode_uvarint(value, 1)[0]) in txns:
            yield key, txn


def join_values(
    batches: Iterable[list[bytes]], on_missing: OnMissing | None = None
) -> Iterator[LogVersion]:
    """Join write CF records with their default CF values, and yield the committed versions.

    `batches` are the sorted results of `sortable`. Duplicates and rollbacks are dropped. Raise
    CorruptionError if a record is invalid or, without `on_missing`, a value is missing. Raise
    UsageError if a transaction has logged different values for one key.
    """
    length_of, ts_at = _LENGTH.unpack, _TS.unpack_from
    encoded_key, raw_key, last_ts = b"", b"", -1
    long_values: dict[int, bytes] = {}
    # The bytes before the short value's length in the last such record, and its start timestamp.
    head, head_size, head_ts = b"?", 1, 0
    for batch in batches:
        for entry in batch:
            key_size = length_of(entry[-4:])[0]
            if (key := entry[:key_size]) != encoded_key:
                encoded_key, raw_key, last_ts = key, decode(key), -1
                long_values.clear()
            ts, at = ts_at(entry, key_size)[0], key_size + TS_SIZE
            if not entry[at]:
                long_value = entry[at + 1 : -4]
                if long_values.setdefault(ts, long_value) != long_value:
                    long_values[ts] = _AMBIGUOUS
                continue
            if entry[at] == ROLLBACK:
                long_values.pop(ts, None)
                continue
            if ts == last_ts:
                continue
            last_ts = ts
            # The rows of a large transaction share the head, which is slow to parse.
            if entry.startswith(head, at):
                value_at = at + head_size + 1
                if (end := value_at + entry[value_at - 1]) <= len(entry) - 4:
                    yield LogVersion(raw_key, ts, head_ts, PUT, entry[value_at:end])
                    continue
            # Most other records have only a type and a start timestamp, as in the transaction's
            # other rows.
            stored = entry[at:-4]
            record = _parse_short(stored) if len(stored) <= _SHORT_RECORD else parse_write(stored)
            value = None
            if record.write_type == PUT:
                value = record.short_value
                if value is not None:
                    head_size, head_ts = record.short_value_at - 1, record.start_ts
                    head = entry[at : at + head_size]
                elif not (value := long_values.pop(record.start_ts, None)):
                    value = _spare(raw_key, ts, record.start_ts, value, on_missing)
                    if value is None:
                        continue
            yield LogVersion(raw_key, ts, record.start_ts, record.write_type, value)


def _spare(
    raw_key: bytes,
    commit_ts: int,
    start_ts: int,
    logged: bytes | None,
    on_missing: OnMissing | None,
) -> bytes | None:
    if logged is None and on_missing is not None:
        return on_missing(raw_key, start_ts)
    key, time = private_key(raw_key), f"{commit_ts} ({format_ts(commit_ts)})"
    if logged is None:
        raise CorruptionError(f"the value of key {key}, committed at {time}, is missing")
    raise UsageError(
        f"cannot read key {key} from the log backup: the bulk DML that committed at {time} wrote "
        "it twice, and the log does not say which value is the last. Use a later backup as the base"
    )
