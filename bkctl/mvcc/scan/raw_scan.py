"""Scans the RawKV data of one column family in batches, in the layout of each API version.

    API V1     z | user key                    user value
    API V1TTL  z | user key                    user value | expiry (8, BE)
    API V2     z | memcomparable(key) | ~ts    user value | [expiry (8, BE)] | flags
               key: r | keyspace (3, BE) | user key
               flags: 1 an expiry precedes the flags, 2 the key is deleted

An expiry is in Unix seconds; in V1TTL, 0 means never. In V2, a key's newest version at or before
the end timestamp is visible. Keys that were expired or deleted by then are skipped; an incremental
backup (V2 only) keeps all changes since its start, including deletes. The expiry and flags stay
attached to the value, so that a restore keeps them, but are not counted in the totals. Source:
TiKV's components/api_version, src/storage/raw/raw_mvcc.rs, components/backup.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, U8, U64, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, attach_raw_key
from bkctl.mvcc.format.version_batch import VersionKeys
from bkctl.store.datadir.store_ident import API_NAMES, API_V1TTL, API_V2, expired_by
from bkctl.store.db.database import Database
from bkctl.user_data import private_key

_EXPIRY_SIZE = 8
_HAS_EXPIRY, _IS_DELETED = 1, 2


class RawLayout(Struct, frozen=True):
    """The API version and time range (TSOs) of a RawKV scan; `start_ts` is 0 for a full backup.

    `end_ts` is 0 for a backup that br took, which records none. All of its versions are visible.
    """

    api_version: int
    start_ts: int
    end_ts: int

    @property
    def expired_by(self) -> int | None:
        """The Unix time at which expiry is evaluated; None if keys cannot expire."""
        return expired_by(self.end_ts, self.api_version)


class RawScanner:
    """A scanner of the RawKV data in the data key range `[lower, upper)` of a column family."""

    def __init__(
        self,
        database: Database,
        family: str,
        lower: bytes,
        upper: bytes,
        layout: RawLayout,
        *,
        shows_all: bool = False,
    ) -> None:
        """Prepare to scan the RawKV data in the key range `[lower, upper)`.

        `layout` specifies the API version and the time range. An incremental scan (API V2) normally
        returns only the keys written after `layout.start_ts`. With `shows_all`, it returns older
        keys too.
        """
        self._scan = database.scan_columns(family, lower, upper)
        self._layout, self._shows_all = layout, shows_all
        # V2: the last key of the previous batch, and whether one of its versions was selected.
        self._previous, self._is_chosen = b"", False
        self.newest_ts = 0
        """V2: the newest timestamp seen so far, even after `end_ts`."""

    def scan_batch(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next (data keys, values), up to a few MiB or one record, or None at the end.

        Raise CorruptionError for a key or value that is invalid for the API version.
        """
        while (batch := self._scan.take()) is not None:
            keys, values = batch
            index = self._choose(keys, values)
            if index is None:
                return keys, values
            if len(index):
                return keys.thinned(index), values.thinned(index)
        return None

    def _choose(self, keys: ByteStrings, values: ByteStrings) -> I64 | None:
        """Return the indexes of the RawKV records in a batch that the scan should return.

        Expired records, for example, are left out. None stands for the whole batch.
        """
        layout = self._layout
        if layout.api_version == API_V2:
            return self._choose_versions(keys, values)
        if layout.expired_by is None:
            return None
        _check_lengths(keys, values, _EXPIRY_SIZE)
        expiries = values.last(_EXPIRY_SIZE).view(">u8").ravel()
        stays = (expiries == 0) | (expiries > layout.expired_by)
        return None if stays.all() else np.flatnonzero(stays)

    def _choose_versions(self, keys: ByteStrings, values: ByteStrings) -> I64:
        layout = self._layout
        read = VersionKeys.read(keys, self._previous)
        self.newest_ts = max(self.newest_ts, int(read.commit_ts.max()))
        groups = np.cumsum(read.is_new)
        visible = np.flatnonzero(read.commit_ts <= np.uint64(layout.end_ts or MAX_TS))
        visible_groups = groups[visible]
        # The newest version comes first. Group 0 continues the previous batch's last key.
        before = np.concatenate(([0 if self._is_chosen else -1], visible_groups[:-1]))
        chosen: I64 = visible[visible_groups != before]
        is_last_chosen = bool(len(visible_groups)) and int(visible_groups[-1]) == int(groups[-1])
        self._is_chosen = is_last_chosen or (self._is_chosen and int(groups[-1]) == 0)
        self._previous = keys[len(keys) - 1][:-TS_SIZE]
        if not len(chosen):
            return chosen
        is_recent = read.commit_ts[chosen] > np.uint64(layout.start_ts)
        if layout.start_ts and not self._shows_all:
            changed: I64 = chosen[is_recent]
            return changed
        tails = Tails.read(keys.take(chosen), values.take(chosen))
        is_returned = ~tails.is_deleted & ~tails.expired(layout)
        if self._shows_all:
            is_returned |= tails.is_deleted & is_recent
        live: I64 = chosen[is_returned]
        return live


class Tails(Struct, frozen=True):
    """The metadata at the end of each RawKV API V2 value in a batch.

    `lengths` is the size of that metadata in bytes, and `is_deleted` marks deletes. `expiries`
    holds the expiry times, with 0 for a value that never expires.
    """

    lengths: I64
    is_deleted: Mask
    expiries: U64

    @classmethod
    def read(cls, keys: ByteStrings, values: ByteStrings) -> Tails:
        """Parse the flags and expiry time at the end of each RawKV API V2 value.

        Raise CorruptionError, naming the key, if a value is invalid.
        """
        _check_lengths(keys, values, 1)
        flags: U8 = values.last(1).ravel()
        unknown = flags > (_HAS_EXPIRY | _IS_DELETED)
        if unknown.any():
            number = int(unknown.argmax())
            error = CorruptionError(
                f"the value of {private_key(keys[number])} ends in the flags "
                f"{int(flags[number]):#04x}, which are not valid in API V2; the RawKV data is "
                "corrupt, or uses a different API version"
            )
            raise attach_raw_key(error, keys[number])
        has_expiry = (flags & _HAS_EXPIRY) != 0
        expiries = np.zeros(len(flags), np.uint64)
        index = np.flatnonzero(has_expiry)
        if len(index):
            with_expiry = values.take(index)
            _check_lengths(keys.take(index), with_expiry, 1 + _EXPIRY_SIZE)
            stored = with_expiry.trimmed(0, 1).last(_EXPIRY_SIZE)
            expiries[index] = stored.view(">u8").ravel()
        lengths = np.where(has_expiry, 1 + _EXPIRY_SIZE, 1)
        return cls(lengths, (flags & _IS_DELETED) != 0, expiries)

    def expired(self, layout: RawLayout) -> Mask:
        """Return a mask of the values that have expired by `layout.end_ts`."""
        has_expiry = self.lengths > 1
        result: Mask = has_expiry & (self.expiries <= np.uint64(layout.expired_by or 0))
        return result


def is_deletion(values: ByteStrings) -> Mask:
    """Return a mask of the API V2 values that mark a delete; no value may be empty."""
    flags: U8 = values.last(1).ravel()
    result: Mask = (flags & _IS_DELETED) != 0
    return result


def account_raw(
    counted: Accounting, keys: ByteStrings, values: ByteStrings, api_version: int
) -> None:
    """Add stored RawKV records to the record count, byte count and checksum in `counted`.

    Only user keys and user values are counted, without timestamps, expiry times or flags. Raise
    CorruptionError for a record that is invalid for the API version.
    """
    if api_version == API_V2:
        tails = Tails.read(keys, values)
        user_values = ByteStrings(values.data, values.starts, values.lengths - tails.lengths)
        counted.add_entries(keys.trimmed(1, TS_SIZE), user_values)
        return
    if api_version == API_V1TTL:
        _check_lengths(keys, values, _EXPIRY_SIZE)
        values = values.trimmed(0, _EXPIRY_SIZE)
    counted.add_raw(keys, values)


def _check_lengths(keys: ByteStrings, values: ByteStrings, least: int) -> None:
    if len(values) and int(values.lengths.min()) < least:
        key = keys[int(values.lengths.argmin())]
        version = API_NAMES[API_V1TTL if least == _EXPIRY_SIZE else API_V2]
        error = CorruptionError(
            f"the value of {private_key(key)} is too short to hold the expiry or flags of API "
            f"{version}; the store is corrupt, or uses a different API version"
        )
        if version == API_NAMES[API_V2]:
            raise attach_raw_key(error, key)
        error.raw_key = key[1:]
        raise error
