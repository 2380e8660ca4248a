"""Define what workers return for a key range when they check rows against indexes."""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.verify.rows.report import FaultExample

ROWS = 0
"""The index ID that stands for a table's rows."""
MOST_EXAMPLES = 5

PartId = tuple[int, int]
"""The ID of a table or partition, and that of an index or `ROWS`."""


class FingerprintBalance(Struct, array_like=True, gc=False):
    """The counts of a table's rows and an index's entries, and a checksum that compares them.

    `total` is the sum of the hashes expected from the rows minus the sum of the entries' hashes,
    modulo 2^64. It is 0 if the index matches the rows.
    """

    rows: int = 0
    entries: int = 0
    total: int = 0

    def add(self, rows: int, entries: int, total: int) -> None:
        """Add row and index entry counts, and `total`, the difference of their hash sums."""
        self.rows += rows
        self.entries += entries
        self.total = (self.total + total) % (1 << 64)


class FirstPassTotals(Struct, array_like=True):
    """The counts and hash sums from the first scan of rows and indexes, in one key range or all.

    - `highest`: the greatest allocated value by table ID and number of the counter.
    - `errors`: by table ID, why the table could not be checked.
    - `kvs`, `size`: the number and the bytes of the key-value pairs that were read.
    """

    tallies: dict[PartId, FingerprintBalance] = field(default_factory=dict)
    highest: dict[tuple[int, int], int] = field(default_factory=dict)
    undecodable: dict[PartId, list[FaultExample]] = field(default_factory=dict)
    errors: dict[int, str] = field(default_factory=dict)
    kvs: int = 0
    size: int = 0

    def tally(self, part: PartId) -> FingerprintBalance:
        """Return the running totals of a table's rows or of one index, creating them if needed.

        `part` is (table or partition ID, index ID or `ROWS`).
        """
        return self.tallies.setdefault(part, FingerprintBalance())

    def note_highest(self, counter: tuple[int, int], value: int) -> None:
        """Keep the greatest ID seen in the rows for `counter`, a (table ID, counter index) pair."""
        self.highest[counter] = max(value, self.highest.get(counter, 0))

    def merge(self, other: FirstPassTotals) -> None:
        """Add the result of another range."""
        self.errors |= other.errors
        self.kvs += other.kvs
        self.size += other.size
        for part, tally in other.tallies.items():
            self.tally(part).add(tally.rows, tally.entries, tally.total)
        for counter, value in other.highest.items():
            self.note_highest(counter, value)
        for part, examples in other.undecodable.items():
            self.undecodable[part] = [*self.undecodable.get(part, ()), *examples][:MOST_EXAMPLES]


class ListedRow(Struct, frozen=True, array_like=True):
    """A row that may not match an index or, if `entry_key` is set, an entry that points to it.

    `part` identifies the index. `fingerprint` is the hash of the entry or, for a row, the hash that
    its entry must have.
    """

    part: PartId
    row_key: bytes
    entry_key: bytes
    fingerprint: int
