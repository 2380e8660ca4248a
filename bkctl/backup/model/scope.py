"""What of a store's data a backup is of: as it was asked for, or as that was fixed."""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct, structs

from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V2, has_plain_keys, raw_window


class Scope(Struct, frozen=True):
    """What of a store's data a backup is of: timestamps are TSOs, keys raw user keys.

    `api_version` is the store's, once it is open. `keys` are those of tables that were chosen, once
    their schemas are read; None for all of the window.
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
                f"--start-ts {self.start_ts} ({format_ts(self.start_ts)}) lies after --end-ts "
                f"{self.end_ts} ({format_ts(self.end_ts)})"
            )

    def of_version(self, api_version: int) -> Scope:
        """What is asked for of a store with this API version, which tells what keys there are."""
        start, end = self.start_key, self.end_key
        if self.is_raw and api_version == API_V2:
            start, end = raw_window(start, end)
        return structs.replace(self, api_version=api_version, start_key=start, end_key=end)

    def checked_of(self, api_version: int, store: Path) -> Scope:
        """As `of_version`; UsageError, naming the store, where its records cannot be read so."""
        if self.is_raw and api_version != API_V2 and self.start_ts:
            raise UsageError(
                f"{store}: raw pairs of API {API_NAMES[api_version]} have no timestamps, so "
                "--start-ts cannot go with them; --incremental compares them with the newest backup"
            )
        return self.of_version(api_version)

    @property
    def kind(self) -> str:
        """`raw`, `full` or `incr`, as in backup names."""
        if self.start_ts > 0:
            return "incr"
        return "raw" if self.is_raw else "full"

    @property
    def mode(self) -> str:
        """`raw` or `txn`, as in reports."""
        return "raw" if self.is_raw else "txn"

    @property
    def window(self) -> KeyRange:
        """The outermost of its keys."""
        return KeyRange(self.start_key, self.end_key)

    @property
    def asked(self) -> KeySet:
        """All of its keys."""
        window = KeySet.of([self.window])
        return window if self.keys is None else window & self.keys

    @property
    def compares(self) -> bool:
        """Whether it tells what has changed by comparing, as raw pairs have no timestamps."""
        return self.kind == "incr" and self.has_plain_keys

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored as they are, and not memcomparable."""
        return has_plain_keys(self.is_raw, self.api_version)

    @property
    def families(self) -> tuple[str, ...]:
        """The column families that tell which keys there are."""
        return (self.family,) if self.is_raw else ("write", "lock")
