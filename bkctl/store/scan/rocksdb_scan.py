"""Scan a column family with RocksDB's iterator, and verify that the scan reached the end.

RocksDB's fast iterators stop at a corrupt block as if the data had ended. At the end of a `Scan`, a
second iterator therefore seeks to the last key, steps once, and must be exhausted with an OK
status.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from operator import itemgetter
from typing import Any, Protocol, cast

from rocksdict import Rdict, ReadOptions

from bkctl.errors import BkctlError, CorruptionError, StoreReadError
from bkctl.process import heartbeat
from bkctl.store.datadir.read_policy import PolicyReader

# A value can be 8 MiB, so take only a few at a time to bound memory.
_STEP = 16
_VALUE = itemgetter(1)

ErrorConverter = Callable[[Exception], BkctlError]


class RecordScan(Protocol):
    """A forward scan of a key range, record by record."""

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return the next `count` records, or all that remain; the list is empty only at the end.

        Raise CorruptionError if the data cannot be read to its end.
        """
        ...

    def take_bounded(self, count: int, plain_bytes: int) -> list[tuple[bytes, bytes]]:
        """Return up to `count` records, stopping soon after their values total `plain_bytes`.

        Raise CorruptionError if the data cannot be read to its end.
        """
        ...

    def seek(self, key: bytes) -> None:
        """Continue at the first key at or after `key`, which must follow all keys already taken."""
        ...


class PairScan(Protocol):
    """A scan in key order, whose `take(count)` returns (key, value) pairs, or [] at the end."""

    def take(self, count: int) -> list[tuple[bytes, bytes]]: ...


class RecordReader(Protocol):
    """The interface for reading keys and values from a store, whether it is local or remote."""

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return the value of `key` in a column family, or None if the key does not exist."""
        ...

    def scan(
        self, family: str, lower: bytes, upper: bytes, *, readahead: int | None = None
    ) -> PairScan:
        """Return a scan of the records of a column family in `[lower, upper)`, in key order."""
        ...


class Scan:
    """A forward scan of one column family by RocksDB; call `take` until it returns no records."""

    def __init__(
        self, family: Rdict, lower: bytes, upper: bytes, readahead: int, error: ErrorConverter
    ) -> None:
        """Start a scan of `[lower, upper)`; `error` converts RocksDB exceptions to bkctl errors."""
        self._family, self._error = family, error
        self._lower, self._upper, self._readahead = lower, upper, readahead
        self._last: bytes | None = None
        self._items: Iterator[tuple[bytes, bytes]] = self._open(lower)
        self._ended = False

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return the next `count` records, or all that remain; the list is empty only at the end.

        Raise CorruptionError if the data cannot be read to its end.
        """
        if self._ended:
            return []
        heartbeat.beat()
        records = list(islice(self._items, count))
        if records:
            self._last = records[-1][0]
        if len(records) < count:
            self._ended = True
            self._check_end()
        return records

    def take_bounded(self, count: int, plain_bytes: int) -> list[tuple[bytes, bytes]]:
        """Return up to `count` records, stopping soon after their values total `plain_bytes`.

        Raise CorruptionError if the data cannot be read to its end.
        """
        records: list[tuple[bytes, bytes]] = []
        size = 0
        while len(records) < count and size < plain_bytes:
            step = self.take(min(_STEP, count - len(records)))
            if not step:
                break
            records += step
            size += sum(map(len, map(_VALUE, step)))
        return records

    def seek(self, key: bytes) -> None:
        """Continue at the first key at or after `key`, which must follow all keys already taken."""
        self._items = self._open(key)
        self._lower, self._last = key, None
        self._ended = False

    def _open(self, key: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            items: Any = self._family.items(from_key=key, read_opt=self._read_options())
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None
        return cast("Iterator[tuple[bytes, bytes]]", items)

    def _read_options(self) -> ReadOptions:
        options = ReadOptions()
        options.set_readahead_size(self._readahead)
        options.set_total_order_seek(True)
        options.set_iterate_upper_bound(self._upper)
        return options

    def _check_end(self) -> None:
        again = self._family.iter(self._read_options())
        try:
            again.seek(self._lower if self._last is None else self._last)
            at_last = again.valid() and again.key() == self._last
            if at_last:
                again.next()
            again.status()
            is_ordered = self._last is None or at_last
            if again.valid() and is_ordered:
                raise StoreReadError(
                    "a read of RocksDB failed once, and ended its scan; run the command again"
                )
            if not is_ordered:
                raise CorruptionError(
                    "RocksDB's scan ended before the end of the data; an SST file may be corrupt"
                )
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None


class LimitedScan(Scan):
    """A scan that counts what RocksDB reads against the store's read limit."""

    def __init__(
        self,
        family: Rdict,
        lower: bytes,
        upper: bytes,
        readahead: int,
        error: ErrorConverter,
        reads: PolicyReader,
    ) -> None:
        self._reads = reads
        super().__init__(family, lower, upper, readahead, error)

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        with self._reads.metered() as records:
            records += super().take(count)
        return records

    def _open(self, key: bytes) -> Iterator[tuple[bytes, bytes]]:
        with self._reads.metered():
            return super()._open(key)
