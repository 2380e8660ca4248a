"""Simulate transactions, and encode what TiKV writes for them to the Raft log and to the WAL.

    prewrite      a Raft entry with a lock for each row, and the long values for the default CF
    commit        a Raft entry with a write record for each row, which also deletes the locks
    CompactLog    a Raft entry after every 50 of a Region, and then a compact command

A Raft Engine batch has the entries and Raft states of a few Regions. The same entries form one WAL
batch, with the Regions' apply states. A workload can run many times: it then updates the same rows
again, with later timestamps, Raft indexes and sequence numbers.

Sources: TiKV's raftstore (apply.rs) and txn_types, and raft-engine's log_batch.rs.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate

import numpy as np
from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import I64
from bkctl.codec.tso import compose
from bkctl.codec.varint import encode_uvarint, encode_zigzag
from bkctl.store.build.create import TIKV_FAMILIES
from tests.bench.production import raft_files
from tests.bench.production.stencil import (
    FieldEncoding,
    Parts,
    Stencil,
    StencilField,
    size_of,
    sized,
)
from tests.bench.production.tables import TERM, GeneratedRegion, make_note, row_head

CLOCK, SEQUENCE = 0, 1
"""The counters for the last timestamp and the last sequence number; see also `index_counter`."""
UPDATED_ROWS = 256
"""Transactions update the rows of a Region below this number."""

_TICK = compose(1)
_COMPACT_AFTER = 50
_LOCK_TTL = encode_uvarint(3000)
# These shares give the batch sizes of real stores: mostly a few hundred bytes, and a long tail.
_REGIONS_PER_BATCH = (1,) * 15 + (2, 2, 2, 3, 5)
_ROWS_PER_TRANSACTION = ((1, 1),) * 36 + ((2, 10),) * 13 + ((20, 200),)
_LONG_ROWS, _SEPARATE_COMMITS = 0.2, 0.7

_Write = tuple[str, Parts, Parts | None]
"""A column family, an encoded key without its prefix, and the value or None for a deletion."""


class GeneratedVersion(Struct, frozen=True, gc=False):
    """A committed version of a row. Its timestamps are relative to the start of the workload."""

    start_ts: int
    commit_ts: int
    note: bytes
    is_long: bool


class _Transaction(Struct, frozen=True):
    start_ts: int
    rows: list[tuple[bytes, bytes, bool]]  # the unencoded key, the note, and whether it is long


def index_counter(busy: int) -> int:
    """Return the position of a Region's last Raft index in a workload's array of counters.

    `busy` is the Region's number among the Regions that receive writes. The next position holds its
    truncated index.
    """
    return 2 + 2 * busy


def apply_state_key(region: GeneratedRegion) -> bytes:
    """Return the key of a Region's RaftApplyState in the raft CF."""
    return b"\x01\x02" + region.meta.id.to_bytes(8, "big") + b"\x03"


class Workload:
    """Simulated transactions, all committed, encoded as TiKV's Raft log and WAL records.

    - `entries`, `items`: the two blocks of each Raft Engine batch.
    - `wal`: the WAL batches.
    - `versions`: the versions of each unencoded key, oldest first.
    - `wal_bytes`: the size of the WAL's writes, by column family.
    """

    def __init__(self, busy: Sequence[GeneratedRegion], rng: random.Random) -> None:
        self._busy, self._rng = busy, rng
        self.entries, self.items, self.wal = Stencil(), Stencil(), Stencil()
        self.versions: dict[bytes, list[GeneratedVersion]] = {}
        self.wal_bytes: Counter[str] = Counter()
        self._growth: Counter[int] = Counter()
        self._truncated: dict[int, int] = {}
        self._open: dict[int, _Transaction] = {}

    def update(self, wal_size: int) -> None:
        """Add transactions that update rows, until the WAL has `wal_size` bytes.

        The first Regions get the most updates.
        """
        rng, numbers = self._rng, range(len(self._busy))
        weights = list(accumulate(1 / (number + 3) for number in numbers))
        uncompacted = [rng.randrange(_COMPACT_AFTER) for _ in numbers]
        while self.wal.size < wal_size:
            chosen = rng.choices(numbers, cum_weights=weights, k=rng.choice(_REGIONS_PER_BATCH))
            if self._open and rng.random() < len(self._open) / 8:
                chosen[0] = next(iter(self._open))
            batch = {}
            for number in dict.fromkeys(chosen):
                batch[number] = (
                    self._commit(number) if number in self._open else self._begin(number)
                )
            self._add_batch(batch, has_separate_commit=rng.random() < _SEPARATE_COMMITS)
            for number in batch:
                uncompacted[number] += 1
                if uncompacted[number] >= _COMPACT_AFTER:
                    uncompacted[number] = 0
                    self._compact(number)
        for number in list(self._open):
            self._add_batch({number: self._commit(number)})

    def insert(self, number: int, row: int) -> None:
        """Add a transaction that writes one short row in a busy Region."""
        self._add_batch({number: self._prewrite(number, [row], long_share=0)})
        self._add_batch({number: self._commit(number)})

    def after(self, counters: I64) -> I64:
        """Return the timestamp, sequence number and Raft indexes after one run of this workload.

        `counters` has their values before the run.
        """
        result: I64 = counters.copy()
        result[np.array(list(self._growth))] += list(self._growth.values())
        for number, offset in self._truncated.items():
            result[index_counter(number) + 1] = counters[index_counter(number)] + offset
        return result

    def _advance(self, counter: int, step: int = 1) -> int:
        self._growth[counter] += step
        return self._growth[counter]

    def _begin(self, number: int) -> list[_Write]:
        count = self._rng.randint(*self._rng.choice(_ROWS_PER_TRANSACTION))
        rows = sorted(self._rng.sample(range(UPDATED_ROWS), count))
        return self._prewrite(number, rows, _LONG_ROWS)

    def _prewrite(self, number: int, rows: Sequence[int], long_share: float) -> list[_Write]:
        start_ts, region = self._advance(CLOCK, _TICK), self._busy[number]
        transaction = self._open[number] = _Transaction(start_ts, [])
        primary = region.key(rows[0])
        head = b"P" + encode_zigzag(len(primary)) + primary
        tail = (
            b"t" + len(rows).to_bytes(8, "big") + b"c",
            StencilField(FieldEncoding.BIG, CLOCK, start_ts + 1),
        )
        writes: list[_Write] = []
        for row in rows:
            key, is_long = region.key(row), self._rng.random() < long_share
            note = make_note(self._rng, is_long=is_long)
            transaction.rows.append((key, note, is_long))
            lock: Parts = [head, StencilField(FieldEncoding.TSO, CLOCK, start_ts), _LOCK_TTL]
            if is_long:
                versioned: Parts = [
                    encode(key),
                    StencilField(FieldEncoding.DESCENDING, CLOCK, start_ts),
                ]
                writes.append(("default", versioned, _row(note, start_ts)))
            else:
                lock += _short_value(note, start_ts)
            writes.append(("lock", [encode(key)], [*lock, *tail]))
        return writes

    def _commit(self, number: int) -> list[_Write]:
        transaction = self._open.pop(number)
        start_ts, commit_ts = transaction.start_ts, self._advance(CLOCK, _TICK)
        writes: list[_Write] = []
        for key, note, is_long in transaction.rows:
            self.versions.setdefault(key, []).append(
                GeneratedVersion(start_ts, commit_ts, note, is_long)
            )
            record: Parts = [b"P", StencilField(FieldEncoding.TSO, CLOCK, start_ts)]
            if not is_long:
                record += _short_value(note, start_ts)
            encoded = encode(key)
            writes.append(
                (
                    "write",
                    [encoded, StencilField(FieldEncoding.DESCENDING, CLOCK, commit_ts)],
                    record,
                )
            )
            writes.append(("lock", [encoded], None))
        return writes

    def _compact(self, number: int) -> None:
        counter = index_counter(number)
        offset = self._truncated[number] = self._growth[counter]
        request: Parts = [
            b"\x08",
            StencilField(FieldEncoding.INDEX, counter, offset),
            bytes([0x10, TERM]),
        ]
        admin = sized([b"\x08\x03", *sized(request, b"\x22")], b"\x1a")
        self._add_entries({number: admin}, has_separate_commit=True)
        self._add_wal_batch([self._apply_state(number)])
        first_kept = StencilField(FieldEncoding.INDEX, counter, offset + 1)
        self._add_raft_batch([], [raft_files.compact_item(self._busy[number], first_kept)])

    def _add_batch(
        self, batch: dict[int, list[_Write]], *, has_separate_commit: bool = True
    ) -> None:
        """Add one Raft entry for each busy Region in `batch`, and apply the entries."""
        commands = {
            number: [part for write in writes for part in raft_files.request(*write)]
            for number, writes in batch.items()
        }
        self._add_entries(commands, has_separate_commit=has_separate_commit)
        applied: list[_Write] = []
        for number, writes in batch.items():
            applied += [(family, [b"z", *key], value) for family, key, value in writes]
            applied.append(self._apply_state(number))
        self._add_wal_batch(applied)

    def _add_entries(self, commands: dict[int, Parts], *, has_separate_commit: bool) -> None:
        """Append one Raft Engine batch, with a Raft entry for each Region's command in `commands`.

        An entry is marked as committed only by its Region's next Raft state. With
        `has_separate_commit`, a second batch writes those states at once.
        """
        block: Parts = []
        items, states, commits, end = [], [], [], 0
        for number, command in commands.items():
            region, counter = self._busy[number], index_counter(number)
            offset = self._advance(counter)
            index, previous = (
                StencilField(FieldEncoding.INDEX, counter, at) for at in (offset, offset - 1)
            )
            entry = raft_files.entry(region, index, command)
            block += entry
            end += size_of(entry)
            items.append(raft_files.entries_item(region, index, [end]))
            states.append(raft_files.state_item(region, previous, index))
            commits.append(raft_files.state_item(region, index, index))
        self._add_raft_batch(block, items + states)
        if has_separate_commit:
            self._add_raft_batch([], commits)

    def _add_raft_batch(self, entries: Parts, items: Sequence[Parts]) -> None:
        self.entries.add(entries)
        self.items.add([encode_uvarint(len(items)), *(part for item in items for part in item)])

    def _apply_state(self, number: int) -> _Write:
        counter = index_counter(number)
        index = StencilField(FieldEncoding.INDEX, counter, self._growth[counter])
        truncated = StencilField(FieldEncoding.INDEX, counter + 1, 0)
        if number in self._truncated:
            truncated = StencilField(FieldEncoding.INDEX, counter, self._truncated[number])
        state: Parts = [b"\x08", index, b"\x20", index, bytes([0x28, TERM])]
        state += sized([b"\x08", truncated, bytes([0x10, TERM])], b"\x12")
        return "raft", [apply_state_key(self._busy[number])], state

    def _add_wal_batch(self, writes: Sequence[_Write]) -> None:
        first = self._advance(SEQUENCE, len(writes)) - len(writes) + 1
        batch: Parts = [
            StencilField(FieldEncoding.LITTLE, SEQUENCE, first),
            len(writes).to_bytes(4, "little"),
        ]
        for family, key, value in writes:
            family_id, is_put = TIKV_FAMILIES.index(family), value is not None
            parts = sized(key, bytes([4 + is_put, family_id] if family_id else [is_put]))
            if value is not None:
                parts += sized(value)
            self.wal_bytes[family] += size_of(parts)
            batch += parts
        self.wal.add(batch)


def _row(note: bytes, start_ts: int) -> Parts:
    return [row_head(note), StencilField(FieldEncoding.LITTLE, CLOCK, start_ts), note]


def _short_value(note: bytes, start_ts: int) -> Parts:
    row = _row(note, start_ts)
    return [b"v" + bytes([size_of(row)]), *row]
