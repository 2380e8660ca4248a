"""Define the time range and key range of a backup."""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct, structs

from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.store.datadir.store_ident import (
    API_NAMES,
    API_V1,
    API_V2,
    clip_to_raw_keys,
    has_plain_keys,
)


class Scope(Struct, frozen=True):
    """The time range (as TSOs), key range (as raw user keys) and mode of a backup.

    `api_version` is set once the store is open. `keys` are the keys of the selected tables, set
    once their schemas are read; None means the entire key range.
    """

    end_ts: int
    start_ts: int = 0
    start_key: bytes = b""
    end_key: bytes = b""
    is_raw: bool = False
    family: str = "default"
    api_version: int = API_V1
    keys: KeySet | None = None

    def __post_init__(self) -> None:
        if self.start_ts > self.end_ts:
            raise UsageError(
                f"--start-ts {self.start_ts} ({format_ts(self.start_ts)}) is later than --end-ts "
                f"{self.end_ts} ({format_ts(self.end_ts)}); specify an earlier --start-ts or a "
                "later --end-ts"
            )

    def of_version(self, api_version: int) -> Scope:
        """Return a copy of this backup scope that is adjusted to a store's API version.

        With API V2, a RawKV backup is limited to the key range reserved for RawKV data.
        """
        start, end = self.start_key, self.end_key
        if self.is_raw and api_version == API_V2:
            start, end = clip_to_raw_keys(start, end)
        return structs.replace(self, api_version=api_version, start_key=start, end_key=end)

    def checked_of(self, api_version: int, store: Path) -> Scope:
        """Check that a store supports this scope, and return it adjusted to the API version.

        Raise UsageError if `start_ts` is set for RawKV data that has no timestamps.
        """
        if self.is_raw and api_version != API_V2 and self.start_ts:
            raise UsageError(
                f"{store}: cannot use --start-ts, because RawKV data of API "
                f"{API_NAMES[api_version]} has no timestamps; use --incremental, which compares "
                "the data with the newest backup"
            )
        return self.of_version(api_version)

    @property
    def kind(self) -> str:
        """The kind of backup, as it appears in backup names: `raw`, `full` or `incr`."""
        if self.start_ts > 0:
            return "incr"
        return "raw" if self.is_raw else "full"

    @property
    def mode(self) -> str:
        """The kind of data, as it appears in reports: `raw` for RawKV, `txn` for transactional."""
        return "raw" if self.is_raw else "txn"

    @property
    def window(self) -> KeyRange:
        """The key range that encloses all requested keys."""
        return KeyRange(self.start_key, self.end_key)

    @property
    def asked(self) -> KeySet:
        """The keys to back up: the requested key range, limited to the selected tables if any."""
        window = KeySet.of([self.window])
        return window if self.keys is None else window & self.keys

    @property
    def compares(self) -> bool:
        """Whether an incremental backup must compare the data with its base backup to find changes.

        This is the case for RawKV data that has no timestamps.
        """
        return self.kind == "incr" and self.has_plain_keys

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored unencoded rather than in memcomparable format."""
        return has_plain_keys(self.is_raw, self.api_version)

    @property
    def families(self) -> tuple[str, ...]:
        """The column families that must be scanned to find all keys of the backup."""
        return (self.family,) if self.is_raw else ("write", "lock")
