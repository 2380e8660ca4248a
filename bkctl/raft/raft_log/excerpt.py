"""Transfers the Raft entries that a lagging store lacks from another store that has them.

    borrower, lender   `log_ends`     where each Region's log ends
    coordinator        `missing_in`   the entries that the borrower lacks and the lender may have
    lender             `excerpts_of`  those entries, in batches
    borrower           `ExcerptLog`   a Raft log that holds only them, in a temporary file

`bkctl.raft.raft_log.borrowed` then decides whether they may be used.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO, TYPE_CHECKING

from msgspec import Struct, msgpack

from bkctl.codec.proto import eraftpb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError
from bkctl.process.files.reads import retried_pread
from bkctl.raft.raft_log.log import RaftLog, StoreKey, parse_entry, parse_state

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_INITIAL_INDEX = 5
_CHUNK_BYTES = 1 << 20
_BATCH_BYTES = 8 << 20


class LogEnd(Struct, frozen=True):
    """The end of a Region's Raft log on one store.

    `term` is that of the entry `index`, or 0 if it is unknown. `stores` are the IDs of the stores
    with a peer of the Region; it is empty if the KV store has no record of the Region.
    """

    term: int = 0
    index: int = 0
    commit: int = 0
    applied: int = _INITIAL_INDEX
    stores: tuple[int, ...] = ()


class Excerpt(Struct, frozen=True):
    """Consecutive serialized Raft entries of a Region, which one store sends to another.

    `first` is the first entry's index. `state` is the sending store's RaftLocalState, and is set
    only in the Region's last excerpt.
    """

    region_id: int
    first: int
    entries: list[bytes]
    state: bytes | None = None


def log_ends(log: RaftLog, replicas: Mapping[int, LogEnd]) -> dict[int, LogEnd]:
    """Return where each Region's Raft log ends, by Region ID.

    `replicas` supplies each Region's applied index and peer stores, as the KV store records them. A
    Region without a readable Raft state keeps its value from `replicas`.
    """
    found = dict(replicas)
    for region_id in log.region_ids():
        known = replicas.get(region_id, LogEnd())
        try:
            if (state := log.raft_local_state(region_id)) is not None:
                term = log.term_of(region_id, state.last_index) or 0
                found[region_id] = LogEnd(
                    term, state.last_index, state.hard_state.commit, known.applied, known.stores
                )
        except CorruptionError:
            continue  # The replica's status reports this.
    return found


def missing_in(
    store_id: int, own: Mapping[int, LogEnd], other: Mapping[int, LogEnd]
) -> dict[int, LogEnd]:
    """Find the Regions for which another store may have Raft entries that `store_id` lacks.

    `own` and `other` say, by Region ID, where the two stores' logs end. Return the end of the own
    log for each such Region.
    """
    found = {}
    for region_id, theirs in other.items():
        # A Region that the store does not know may come from a split that it has yet to apply.
        if region_id in own or store_id in theirs.stores or not theirs.stores:
            end = own.get(region_id, LogEnd())
            if theirs.index > end.index or theirs.term > end.term:
                found[region_id] = end
    return found


def excerpts_of(
    log: RaftLog, wanted: Mapping[int, LogEnd], own: Mapping[int, LogEnd]
) -> Iterator[list[Excerpt]]:
    """Yield batches of the entries in the Raft log `log` that another store lacks.

    By Region ID, `wanted` says where the other store's log ends, and `own` where this store's log
    ended at its snapshot. Entries that a running store has added since are left out, so that both
    stores reach the same index.
    """
    batch: list[Excerpt] = []
    size = 0
    for region_id, end in wanted.items():
        try:
            for excerpt in _region_excerpts(log, region_id, end, own[region_id]):
                batch.append(excerpt)
                if (size := size + sum(map(len, excerpt.entries))) >= _BATCH_BYTES:
                    yield batch
                    batch, size = [], 0
        except CorruptionError:
            continue  # Without its last excerpt, the Region is not borrowed.
    if batch:
        yield batch


def _region_excerpts(log: RaftLog, region_id: int, end: LogEnd, own: LogEnd) -> Iterator[Excerpt]:
    first, state = log.first_index(region_id), log.raft_local_state(region_id)
    if first is None or state is None or first > max(end.index, end.commit, end.applied) + 1:
        return
    if state.last_index > own.index:
        if log.term_of(region_id, own.index) != own.term:
            return
        state = copy.deepcopy(state)
        state.last_index, state.hard_state.commit = own.index, own.commit
    first = max(first, min(end.applied, state.last_index))
    entries: list[bytes] = []
    size = 0
    for entry in log.entries(region_id, first, state.last_index + 1):
        if size >= _CHUNK_BYTES:
            yield Excerpt(region_id, first, entries)
            first, entries, size = first + len(entries), [], 0
        entries.append(entry.SerializeToString())
        size += len(entries[-1])
    yield Excerpt(region_id, first, entries, state.SerializeToString())


class _Chunk(Struct, frozen=True):
    indexes: range
    offset: int
    size: int


class ExcerptLog(RaftLog):
    """A Raft log made of the entries received from another store, kept in a temporary file."""

    def __init__(self, path: Path, file: IO[bytes], cipher: Cipher | None) -> None:
        """Keep the entries in the empty `file`, encrypted with `cipher`; `path` is for messages."""
        from bkctl.codec.encryption.cipher import (
            new_iv,  # It loads OpenSSL, which most runs do not need.
        )

        self.path, self._file, self._cipher, self._iv = path, file, cipher, new_iv()
        self._chunks: dict[int, list[_Chunk]] = {}
        self._states: dict[int, bytes] = {}

    def add(self, excerpts: Iterable[Excerpt]) -> None:
        """Append a batch from `excerpts_of`; raise OSError if the file cannot be written."""
        for each in excerpts:
            offset = self._file.tell()
            size = self._file.write(self._crypted(msgpack.encode(each.entries), offset))
            indexes = range(each.first, each.first + len(each.entries))
            self._chunks.setdefault(each.region_id, []).append(_Chunk(indexes, offset, size))
            if each.state is not None:
                self._states[each.region_id] = each.state
        self._file.flush()

    def region_ids(self) -> list[int]:
        return sorted(self._states)

    def store_value(self, key: StoreKey) -> bytes | None:
        return None

    def raft_local_state(self, region_id: int) -> raft_serverpb_pb2.RaftLocalState | None:
        state = self._states.get(region_id)
        return None if state is None else parse_state(state, region_id, self.path)

    def _stored(self, region_id: int) -> tuple[int, int] | None:
        if region_id not in self._states:
            return None
        chunks = self._chunks[region_id]
        return chunks[0].indexes.start, chunks[-1].indexes.stop - 1

    def _entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        for chunk in self._chunks[region_id]:
            first = chunk.indexes.start
            if indexes := range(max(low, first), min(high, chunk.indexes.stop)):
                data = retried_pread(self._file.fileno(), chunk.size, chunk.offset)
                entries = msgpack.decode(self._crypted(data, chunk.offset), type=list[bytes])
                for index in indexes:
                    yield parse_entry(entries[index - first], region_id, index, str(self.path))

    def _crypted(self, data: bytes, offset: int) -> bytes:
        return data if self._cipher is None else self._cipher.at(self._iv, offset).update(data)
