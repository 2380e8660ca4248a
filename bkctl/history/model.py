"""Defines the stream of key versions that every source of changes provides."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from typing import Protocol, runtime_checkable

from msgspec import Struct

from bkctl.keys import KeyRange
from bkctl.tidb.schema.meta_reader import ALL_TABLES, DatabaseInfo, Needed, TableInfo
from bkctl.verdict.notice import Message

Schemas = tuple[Sequence[DatabaseInfo], Iterator[TableInfo]]

MOST_VERSIONS, MOST_BYTES = 4096, 4 << 20
"""The versions of one key beyond this number or size are processed as a stream."""
UNDO_MARK = "bkctl_undo"
"""The name of the absent row of mysql.tidb that each transaction of an undo locks."""


class Version(Struct, frozen=True, gc=False, array_like=True):
    """One committed transaction's put, delete or lock of a key.

    `value` is None for a delete. If `is_lock` is set, the transaction only locked the key, and
    `value` has no meaning. `start_ts` identifies the transaction, and is 0 if the version comes
    from comparing two backups.
    """

    commit_ts: int
    start_ts: int
    value: bytes | None
    is_lock: bool = False


class KeyHistory(Struct, frozen=True, gc=False, array_like=True):
    """The versions of a raw user key in a time range, oldest first, and its value `before` them.

    A row can have more versions than fit in memory, so `versions` can be read only once, and only
    until the next key is requested. `doubt`, unless empty, says why `before` may be wrong.
    """

    key: bytes
    before: bytes | None
    versions: Iterable[Version]
    doubt: str = ""


class History(Protocol):
    """Everything that was committed in the time range (`start_ts`, `end_ts`]."""

    @property
    def start_ts(self) -> int: ...

    @property
    def end_ts(self) -> int: ...

    @property
    def is_net(self) -> bool:
        """Whether this is only the difference between two backups, with one version per key."""

    @property
    def notes(self) -> Sequence[Message]:
        """What to tell the user about this source; all but routine notes are warnings."""

    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        """Return TiDB's databases, and at least the `needed` tables, as of `start_ts`."""

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        """Yield the history of each key in `[start, end)` that changed, in key order.

        Rollbacks are not versions. For TiDB's meta keys, `before` may be None if it is unknown.
        Raise a BkctlError if the source does not have all versions of these keys.
        """


@runtime_checkable
class OfStores(Protocol):
    """A history that is read from the versions in a cluster's stores, which a restore can load."""

    @property
    def cluster_id(self) -> int: ...


@runtime_checkable
class HasGaps(Protocol):
    """A history that does not see all writes to some tables or partitions."""

    def unobserved(self, physical_id: int) -> str:
        """Return why the history may lack a table's transactions, or "" if it has them."""

    def ingested(self, physical_id: int, *, with_copied: bool = False) -> str:
        """Return the evidence that rows were ingested into a table, or "" if there is none.

        Ingested rows bypass transactions, so the results of `changed` are then inexact.
        `with_copied` includes the rows of a restore that left its files in the log. They are known
        as old values, but are not among the changes.
        """


@runtime_checkable
class HasSnapshots(Protocol):
    """A history that can also read the unchanged rows of a small table."""

    def pairs_at(self, ts: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs of `[start, end)` at `ts`, which is the history's start or end.

        Keys that a backup's filter has excluded are absent.
        """


@runtime_checkable
class Audits(Protocol):
    """A history that reads all commits since its base backup to find signs of ingested rows."""

    def limit_audits(self) -> None:
        """Allow it to skip older parts of a busy table's log, and to note what it assumes."""


@runtime_checkable
class FindsTransactions(Protocol):
    """A history that can find a transaction's tables without reading the changes of all tables."""

    def tables_of(self, txns: Set[int]) -> Set[int] | None:
        """Return the IDs of the tables and partitions that `txns` wrote to, or None if unknown."""


@runtime_checkable
class SearchesAhead(Protocol):
    """A history that can search several key ranges together, which is faster than one by one."""

    def expect(self, ranges: Sequence[KeyRange]) -> None:
        """Announce the disjoint ranges of later `changed` calls, so they are searched together."""


@runtime_checkable
class OmitsLocks(Protocol):
    """A history whose `changed` can leave out the keys that were only locked.

    Such keys are always included in a read of a single key or of the table mysql.tidb.
    """

    def lock_reader(self, end: bytes) -> Callable[[bytes], Iterator[Version]]:
        """Return a function that yields the versions of a key that was locked but not changed.

        Call the function with ascending keys below `end`.
        """
