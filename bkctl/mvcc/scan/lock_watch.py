"""Tell from a store's new WAL records whether the locks that block a read can have gone."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterable
from functools import partial
from typing import Protocol

from msgspec import Struct

from bkctl.errors import BkctlError, CorruptionError
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts, versioned_key
from bkctl.mvcc.format.lock import BlockingLock, parse_lock
from bkctl.mvcc.format.write import parse_write
from bkctl.store.datadir.layout import StoreLayout, locate
from bkctl.store.datadir.store_tail import FileSetMark, mark_store, read_appended
from bkctl.store.format.wal_batch import key_writes
from bkctl.store.open_store import SourceOptions

# Beyond this, reading the WAL costs about as much as a new snapshot.
_MOST_BYTES = 256 << 20
# A search for this many keys is faster than parsing the batch.
_MOST_SEARCHED = 64


class LockQuery(Struct, frozen=True):
    """The locks that block a read at `end_ts`.

    `decides` means that the reader also looks up a transaction's status at its primary key.
    """

    locks: frozenset[BlockingLock]
    end_ts: int
    decides: bool


class LockNews(Struct, frozen=True):
    """The changes in a store since the previous `look` call, or since its snapshot.

    - `has_changed`: whether anything was written, or TiKV has started or stopped.
    - `ended`: the locks that would no longer block a read of a new snapshot.
    - `is_complete`: whether all new WAL records were seen.
    """

    has_changed: bool = True
    ended: frozenset[BlockingLock] = frozenset()
    is_complete: bool = False
    is_running: bool = True


class StoreLockWatch(Protocol):
    """Watches a local or remote store for the release of transaction locks."""

    def look(self, query: LockQuery) -> LockNews:
        """Report which locks of `query` were released since the last call or the snapshot."""

    def close(self) -> None:
        """Stop watching the store for released locks."""


class LockWatch:
    """Watches a local store's WAL for released transaction locks, without an open snapshot."""

    def __init__(self, options: SourceOptions, mark: FileSetMark) -> None:
        """Prepare to watch the WAL writes that follow `mark`, an earlier state of the store.

        `mark` must have been recorded before the snapshot in which the locks were found.
        """
        self._options, self._mark, self._seen = options, mark, mark
        self._looked_at: float | None = None
        self._layout: StoreLayout | None = None

    def look(self, query: LockQuery) -> LockNews:
        """Report which locks of `query` were released since the last call."""
        options = self._options
        if self._layout is None:
            try:
                self._layout = locate(
                    options.path, options.wal_dir, options.master_key, salvages=options.salvages
                )
            except BkctlError:
                return LockNews()  # A new snapshot reports it.
        before, now = self._seen, mark_store(self._layout, options.raft_dir)
        if now == before:
            return LockNews(False, is_complete=True, is_running=now.is_running)
        ended: set[BlockingLock] = set()
        take = partial(_Endings(query).find, ended=ended)
        self._mark, is_complete = read_appended(self._layout, self._mark, now, self._budget(), take)
        self._seen = now
        is_complete &= now.is_running == before.is_running
        return LockNews(True, frozenset(ended), is_complete, now.is_running)

    def close(self) -> None:
        """Close the store's encryption dictionaries, if `look` has opened them."""
        layout, self._layout = self._layout, None
        if layout is not None and layout.at_rest is not None:
            layout.at_rest.close()

    def _budget(self) -> float:
        """Return how many WAL bytes this `look` call may read without exceeding `--read-limit`."""
        limit, earlier = self._options.read_limit, self._looked_at
        self._looked_at = time.monotonic()
        seconds = 1.0 if earlier is None else max(1.0, self._looked_at - earlier)
        return _MOST_BYTES if limit is None else min(_MOST_BYTES, limit * seconds)


class _Endings:
    """Recognizes the WAL writes after which a transaction lock no longer blocks a read.

    Column family IDs are not needed: unlike write and default CF keys, a lock's key has no
    timestamp.
    """

    def __init__(self, query: LockQuery) -> None:
        self._query = query
        self._by_key: dict[bytes, list[BlockingLock]] = {}
        self._by_primary: dict[bytes, list[BlockingLock]] = {}
        for lock in query.locks:
            self._by_key.setdefault(_data_key(lock.key), []).append(lock)
            self._by_primary.setdefault(_data_key(lock.primary), []).append(lock)
        keys = {*self._by_key, *self._by_primary}
        searched = keys if len(keys) <= _MOST_SEARCHED else {b""}
        self._search = re.compile(b"|".join(map(re.escape, searched))).search

    def find(self, batch: bytes, ended: set[BlockingLock]) -> None:
        """Add to `ended` the transaction locks that no longer block a read after this WAL batch."""
        if not self._search(batch):
            return
        for key, value in key_writes(batch):
            if key in self._by_key or key in self._by_primary or key[:-TS_SIZE] in self._by_primary:
                # A value in the default CF is not a write record.
                with contextlib.suppress(CorruptionError):
                    ended.update(self._ended_by(key, value))

    def _ended_by(self, key: bytes, value: bytes | None) -> Iterable[BlockingLock]:
        end_ts = self._query.end_ts
        for lock in self._by_key.get(key, ()):
            new = None if value is None else parse_lock(value)
            if new is None or new.start_ts != lock.start_ts or not new.blocks(lock.key, end_ts):
                yield lock
        if value is None:
            return
        for lock in self._by_primary.get(key, ()):
            primary = parse_lock(value)
            if primary.start_ts == lock.start_ts and primary.min_commit_ts > end_ts:
                yield lock
        for lock in self._by_primary.get(key[:-TS_SIZE], ()) if self._query.decides else ():
            record = parse_write(value)
            is_overlapped = record.has_overlapped_rollback and (
                decode_ts(key[-TS_SIZE:]) == lock.start_ts
            )
            if record.start_ts == lock.start_ts or is_overlapped:
                yield lock


def _data_key(raw_key: bytes) -> bytes:
    return versioned_key(raw_key, 0)[:-TS_SIZE]
