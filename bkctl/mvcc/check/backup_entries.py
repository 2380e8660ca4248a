"""Checks that a backup file's records form a valid snapshot of its key range, and recounts them.

    write     z | memcomparable(raw key) | ~commit_ts    Put or Delete, one version per key
    default   z | memcomparable(raw key) | ~start_ts     the value of a Put in `write`
    raw       z | raw key

Every key must be in its file's range and every commit_ts in (start_ts, end_ts], and only an
incremental backup may have a Delete. The `write` file determines which keys the `default` file must
have, in the same order, so a running digest of each shows whether they agree.

Records are checked in vectorized batches. A batch that fails is bisected to find the invalid
records.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.entries.entry_batch import account_long
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_data_key
from bkctl.mvcc.format.version_batch import (
    VersionKeys,
    WriteRecords,
    add_timestamps,
    with_timestamps,
)
from bkctl.mvcc.format.write import DELETE, PUT, parse_write
from bkctl.mvcc.scan.raw_scan import RawLayout, Tails, account_raw
from bkctl.store.datadir.store_ident import API_V1, API_V2
from bkctl.user_data import private_key

MAX_PROBLEMS = 1000
_NO_KEYS = ByteStrings.of(())


class EntryProblem(Struct, frozen=True):
    """An invalid record in a backup file.

    `row` is the record's index in the checked batch, and `what` is the message that describes the
    problem.
    """

    row: int
    what: str


class References:
    """A running count and digest of default CF keys, for matching a pair of backup files.

    The keys that a write CF file refers to must equal those that its default CF file contains.
    """

    def __init__(self) -> None:
        self.count = 0
        self._digest = hashlib.blake2b(digest_size=32)

    def add(self, default_keys: ByteStrings) -> None:
        """Add the next default CF keys, in key order, to the count and the digest."""
        self.count += len(default_keys)
        # Encoded keys are self-delimiting, so they need no separator.
        self._digest.update(default_keys.side_by_side().data)

    def agree(self, other: References) -> bool:
        """Return whether both objects were given the same default CF keys, in the same order.

        If so, a write CF backup file refers to exactly the values in its default CF backup file.
        """
        return (self.count, self._digest.digest()) == (other.count, other._digest.digest())


class EntryChecker(ABC):
    """The base class for validating the records of one backup file, in batches in key order.

    Subclasses check an entire batch at once. If the check fails, this class bisects the batch to
    find the invalid records.

    `accounting` holds the count, size and checksum of the valid records. `references` summarizes
    the default CF keys that these records refer to or contain. `commit_sum` is the sum of their
    commit timestamps, if they may be backdated.
    """

    def __init__(self, bounds: EntryBounds) -> None:
        self._bounds = bounds
        self._lower, self._upper = bounds.lower(), bounds.upper()
        self._user_key = b""
        self._problems = 0
        self.accounting = Accounting()
        self.references = References()
        self.commit_sum = 0

    def check(self, keys: ByteStrings, values: ByteStrings) -> list[EntryProblem]:
        """Validate a batch of backup file records, and return a problem for each invalid record.

        At most `MAX_PROBLEMS` problems are reported per file.
        """
        problems: list[EntryProblem] = []
        self._check(keys, values, 0, problems)
        return problems

    def _check(
        self,
        keys: ByteStrings,
        values: ByteStrings,
        first_row: int,
        problems: list[EntryProblem],
    ) -> None:
        if self._problems >= MAX_PROBLEMS:
            return
        counted, count = Accounting(), len(keys)
        try:
            # Keys in a valid file ascend, so checking the first and the last is enough.
            if keys[0] < self._lower or keys[count - 1] >= self._upper:
                raise CorruptionError("the key is outside its file's range")
            default_keys = self._check_batch(keys, values, counted)
        except CorruptionError as e:
            if count > 1:
                for half in ((0, count // 2), (count // 2, count)):
                    self._check(
                        keys.slice(*half), values.slice(*half), first_row + half[0], problems
                    )
                return
            self._problems += 1
            key_text = _describe_key(keys[0], self._bounds.is_raw)
            problems.append(EntryProblem(first_row, f"the record of {key_text} is invalid: {e}"))
        else:
            self.accounting.merge(counted)
            self.references.add(default_keys)
        self._user_key = keys[count - 1][:-TS_SIZE]

    def _add_commits(self, read: VersionKeys, start_ts: int, end_ts: int) -> bool:
        """Update `commit_sum`, and return whether the versions lie in a time range."""
        if self._bounds.has_backdated:
            self.commit_sum = add_timestamps(self.commit_sum, read.strings)
        return start_ts < int(read.commit_ts.min()) and int(read.commit_ts.max()) <= end_ts

    @abstractmethod
    def _check_batch(
        self, keys: ByteStrings, values: ByteStrings, counted: Accounting
    ) -> ByteStrings:
        """Validate a batch of backup records, and return the default CF keys that they refer to.

        For a default CF file, these are the records' own keys. The records' count, size and
        checksum are added to `counted`. Raise CorruptionError if any record is invalid.
        """


class WriteChecker(EntryChecker):
    """A checker for backup files of the write CF."""

    def _check_batch(
        self, keys: ByteStrings, values: ByteStrings, counted: Accounting
    ) -> ByteStrings:
        read = _read_keys(keys, self._user_key)
        bounds = self._bounds
        commit_ts = read.commit_ts
        if not self._add_commits(read, bounds.start_ts, bounds.end_ts):
            raise CorruptionError(
                f"the write record has commit_ts {int(commit_ts[0])}, outside ({bounds.start_ts}, "
                f"{bounds.end_ts}], the backup's time range"
            )
        if not values.lengths.all():
            raise CorruptionError("the backup file contains an empty write record")
        types = values.data.take(values.starts)
        is_delete = types == DELETE
        if not (is_delete | (types == PUT)).all():
            raise CorruptionError(
                f"the write record is of type {int(types[0]):#04x}, neither Put nor Delete"
            )
        if bounds.start_ts == 0 and is_delete.any():
            raise CorruptionError(
                "the write record is a Delete, which only an incremental backup may contain"
            )
        records = WriteRecords.read(values, types)
        collected = (records.fences != 0) & (records.fences <= np.uint64(bounds.end_ts))
        if collected.any():
            raise CorruptionError(
                f"the write record has a GC fence at {records.fences[0]}, so it is not visible at "
                "the backup timestamp"
            )
        start_ts = records.start_ts(np.arange(len(keys)))
        # Imported data has start_ts equal to commit_ts.
        if (start_ts > commit_ts).any():
            raise CorruptionError(
                f"the write record has start_ts {int(start_ts[0])} after commit_ts "
                f"{int(commit_ts[0])}"
            )
        lengths = records.short_lengths
        lengths[is_delete] = 0
        is_long = lengths < 0
        short_values = ByteStrings(records.data, records.short_starts, lengths)
        if not is_long.any():
            counted.add_entries(keys.trimmed(1, TS_SIZE), short_values)
            return _NO_KEYS
        counted.add_entries(keys.take(~is_long).trimmed(1, TS_SIZE), short_values.take(~is_long))
        return with_timestamps(keys.take(is_long), start_ts[is_long])


class DefaultChecker(EntryChecker):
    """A checker for default CF files of a transactional backup."""

    def _check_batch(
        self, keys: ByteStrings, values: ByteStrings, counted: Accounting
    ) -> ByteStrings:
        read = _read_keys(keys, self._user_key)
        if (read.commit_ts > np.uint64(self._bounds.end_ts)).any():
            raise CorruptionError(
                f"the default CF record has start_ts {int(read.commit_ts[0])}, after the backup "
                f"timestamp {self._bounds.end_ts}"
            )
        account_long(counted, keys, values)
        return keys


class RawChecker(EntryChecker):
    """A checker for files of a RawKV backup in the format of `api_version`.

    With API V2, a file must have one version per key, within its time range, and a full backup must
    have no deletes.
    """

    def __init__(self, bounds: EntryBounds, api_version: int = API_V1) -> None:
        super().__init__(bounds)
        self._api_version = api_version

    def _check_batch(
        self, keys: ByteStrings, values: ByteStrings, counted: Accounting
    ) -> ByteStrings:
        if self._api_version == API_V2:
            self._check_versions(_read_keys(keys, self._user_key), values)
        account_raw(counted, keys, values, self._api_version)
        return _NO_KEYS

    def _check_versions(self, read: VersionKeys, values: ByteStrings) -> None:
        bounds, ts = self._bounds, read.commit_ts
        # Pairs that br has converted from API V1 have the timestamp 1.
        start_ts = 0 if bounds.has_backdated else bounds.start_ts
        # br records no timestamp for RawKV backups.
        if not self._add_commits(read, start_ts, bounds.end_ts or MAX_TS):
            raise CorruptionError(
                f"the RawKV record has timestamp {int(ts[0])}, outside ({bounds.start_ts}, "
                f"{bounds.end_ts}], the backup's time range"
            )
        tails = Tails.read(read.strings, values)
        layout = RawLayout(self._api_version, bounds.start_ts, bounds.end_ts)
        if not bounds.start_ts and (tails.is_deleted | tails.expired(layout)).any():
            raise CorruptionError(
                "the RawKV key is deleted or expired, which is only allowed in an incremental "
                "backup"
            )


def long_value_keys(keys: Sequence[bytes], values: Sequence[bytes]) -> list[bytes]:
    """Return the default CF keys that write records refer to, skipping unparsable records.

    This is used to find missing values; `WriteChecker` reports invalid records.
    """
    found = []
    for key, value in zip(keys, values, strict=True):
        try:
            record = parse_write(value)
        except CorruptionError:
            continue
        if record.write_type == PUT and record.short_value is None and len(key) > TS_SIZE:
            suffix = (record.start_ts & MAX_TS ^ MAX_TS).to_bytes(TS_SIZE, "big")
            found.append(key[:-TS_SIZE] + suffix)
    return found


def _read_keys(keys: ByteStrings, previous: bytes) -> VersionKeys:
    # Compare the keys' bytes, and not the common prefix lengths on which a backup's scan relies.
    plain = ByteStrings(keys.data, keys.starts, keys.lengths, keys.width, stride=keys.stride)
    read = VersionKeys.read(plain, previous)
    if not read.is_new.all():
        raise CorruptionError(
            "the record is a second version of its key, but a backup file may contain only one"
        )
    return read


def _describe_key(data_key: bytes, is_raw: bool) -> str:
    """Format a record's raw user key for a message, or its stored key if it cannot be decoded."""
    if is_raw:
        return f"key {private_key(data_key[1:])}"
    try:
        return f"key {private_key(decode_data_key(data_key[:-TS_SIZE]))}"
    except CorruptionError:
        return f"stored key {private_key(data_key)}"
