"""What of a store's data a backup is of: as it was asked for, or as that was fixed."""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError
from bkctl.repository.archive.coverage import KeyRange, KeySet
from bkctl.store.ident import API_V1, has_plain_keys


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
