"""Look up the values of many keys in a backup chain, in ascending key order.

The cursor reads on while the next key is near, and seeks if it is far. The cost is therefore close
to that of a scan for dense keys, and to that of point lookups for sparse keys.

It uses `ChainRecords`, which keeps files open across seeks, and decodes only the wanted records.
For 50 to 100,000 of 300,000 keys, a cursor on `ChainReader.batches` takes 1.5 to 10 times as long.
"""

from __future__ import annotations

from bisect import bisect_left

from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError
from bkctl.keys import ALL_KEYS
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, encode_ts
from bkctl.mvcc.format.write import PUT, parse_write
from bkctl.process import heartbeat
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_excerpt import ChainExcerpt, Excerpts
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.chain_records import ChainRecords, ChainScan
from bkctl.storage.base import NotFoundError, Storage
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.user_data import private_key

_BATCHES_BEFORE_SEEK = 2


class ChainValues:
    """Creates cursors that share the open files of a backup chain. The caller must call `close`."""

    def __init__(self, storage: Storage, chain: ChainReader) -> None:
        self._chain = chain
        whole = [Excerpts(load_chain(storage, chain.backups), chain.cipher).of(ALL_KEYS.ranges[0])]
        is_plain = has_plain_keys(chain.newest[1].is_raw_kv, chain.newest[1].api_version)
        self._writes = ChainRecords(storage, "write", is_plain=is_plain, seeks=True)
        self._values = ChainRecords(storage, "default", is_plain=is_plain, seeks=True)
        self._writes.select(whole)
        self._values.select(whole)

    def cursor(self, end: bytes) -> ValueCursor:
        """Return a cursor for raw user keys below `end`, which is unbounded if it is empty."""
        upper = DATA_PREFIX + encode(end) if end else DATA_END
        return ValueCursor(self._chain, _Seeker(self._writes, upper), _Seeker(self._values, upper))

    def close(self) -> None:
        """Close the chain's files."""
        self._writes.close()
        self._values.close()


class ValueCursor:
    """Returns the values that keys have at the end of a backup chain."""

    def __init__(self, chain: ChainReader, writes: _Seeker, values: _Seeker) -> None:
        self._chain, self._writes, self._values = chain, writes, values
        # The bytes before the short value's length in the last such write record.
        self._head = b"?"

    def get(self, raw_key: bytes) -> bytes | None:
        """Return a key's value, or None if the chain has none. Keys must be passed in order.

        Raise DamagedBackupError for a corrupt backup, UsageError for a missing or wrong encryption
        key, or StorageError.
        """
        data_key = DATA_PREFIX + encode(raw_key)
        try:
            stored = self._writes.find(data_key, data_key)
            if stored is None:
                return None
            # Rows that were written together share the head, which is slow to parse.
            at = len(self._head) + 1
            if stored.startswith(self._head) and 0 <= len(stored) - at == stored[at - 1]:
                return stored[at:]
            return self._value(data_key, stored)
        except (NotFoundError, CorruptionError) as e:
            self._chain.raise_damaged(e)

    def _value(self, data_key: bytes, stored: bytes) -> bytes | None:
        record = parse_write(stored)
        if record.write_type != PUT:
            return None
        if record.short_value is not None:
            self._head = stored[: record.short_value_at - 1]
            return record.short_value
        value = self._values.find(data_key, data_key + encode_ts(record.start_ts))
        if value is None:
            raise CorruptionError(
                f"{self._chain.newest[0].where}: the value of {private_key(data_key)} is missing "
                "from the default CF, so the backup is corrupt"
            )
        return value


class ExistingKeys:
    """Tells which keys of an excerpt exist, without reading values. It must be closed."""

    def __init__(self, storage: Storage, excerpt: ChainExcerpt) -> None:
        self._records, end = (
            ChainRecords(storage, "write", is_plain=False, seeks=True),
            excerpt.keys.end_key,
        )
        self._records.select([excerpt])
        self._seeker = _Seeker(self._records, DATA_PREFIX + encode(end) if end else DATA_END)

    def has(self, raw_key: bytes) -> bool:
        """Look up a key that is above the earlier ones; raise CorruptionError or StorageError."""
        if self._seeker.is_at_end:
            return False
        data_key = DATA_PREFIX + encode(raw_key)
        stored = self._seeker.find(data_key, data_key)
        return stored is not None and stored[:1] == b"P"

    def close(self) -> None:
        """Close the chain's files."""
        self._records.close()


class _Seeker:
    """Moves forward through the records of one column family."""

    def __init__(self, records: ChainRecords, upper: bytes) -> None:
        self._records, self._upper = records, upper
        self._scan: ChainScan | None = None
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._last, self.is_at_end = b"", False

    def find(self, data_key: bytes, prefix: bytes) -> bytes | None:
        """Return the value of the first record whose key starts with `prefix`, or None.

        `data_key` is the key without a timestamp. `prefix` is that key, with or without a
        timestamp.
        """
        if self._last < prefix:
            self._advance(data_key, prefix)
        keys = self._keys
        at = bisect_left(keys, prefix)
        return self._values[at] if at < len(keys) and keys[at].startswith(prefix) else None

    def _advance(self, data_key: bytes, prefix: bytes) -> None:
        skipped = 0
        while True:
            heartbeat.beat()
            if self._scan is None or skipped == _BATCHES_BEFORE_SEEK:
                self._scan = self._records.scan(data_key, self._upper)
            batch = self._scan.take()
            if batch is None:
                self._keys, self._values, self._last, self.is_at_end = [], [], DATA_END, True
                return
            keys, values = batch
            if len(keys) and (last := keys[len(keys) - 1]) >= prefix:
                self._keys, self._values, self._last = keys.tolist(), values.tolist(), last
                return
            skipped += 1
