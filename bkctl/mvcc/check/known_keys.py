"""Count a store's readable and deleted keys, to compare stores that lost recent writes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from msgspec import Struct, field

from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange
from bkctl.mvcc.check.value_sieve import ValueSieve
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database

# The number of runs of keys without values that all ranges together, or else each range, may list.
_MOST_LISTED, _LEAST_LISTED = 1000, 1


class KnownKeyCount(Struct):
    """The number of readable and deleted keys that a store has in one key range.

    - `known`: the number of keys with a readable value or a deletion.
    - `newest_ts`: the newest commit timestamp.
    - `lacking`: the first ranges of raw user keys whose values cannot be read.
    """

    known: int = 0
    newest_ts: int = 0
    lacking: list[KeyRange] = field(default_factory=list)


class CountKeys(Struct, frozen=True):
    """A request to count the keys in each of the data key ranges `spans` of the snapshot `db_dir`.

    `raw_family` is the column family of RawKV data, or "" for transactional data.
    """

    db_dir: Path
    source: Path
    spans: tuple[tuple[bytes, bytes], ...]
    end_ts: int
    raw_family: str


def count_keys(request: CountKeys) -> Iterator[KnownKeyCount]:
    """Yield the key count of each requested range, stopping at its first corrupt record."""
    with closing(open_database(request.db_dir, request.source)) as database:
        for lower, upper in request.spans:
            count = KnownKeyCount()
            with suppress(CorruptionError):
                _add_keys(count, database, lower, upper, request)
            yield count


def _add_keys(
    count: KnownKeyCount, database: Database, lower: bytes, upper: bytes, request: CountKeys
) -> None:
    if request.raw_family:
        scan = database.scan_columns(request.raw_family, lower, upper)
        while (read := scan.take_stored()) is not None:
            count.known += len(read[0])
        return
    scanner = EntryScanner(database, lower, upper, 0, request.end_ts, deletes_after=0)
    most = max(_LEAST_LISTED, _MOST_LISTED // len(request.spans))
    scanner.sieve = sieve = ValueSieve(database, upper, most)
    count.lacking = sieve.lost
    while (batch := scanner.scan_entries()) is not None:
        count.known, count.newest_ts = count.known + batch.size, scanner.newest_ts
