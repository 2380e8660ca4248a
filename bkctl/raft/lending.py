"""Passes each store the Raft entries that it lacks and another store has, before any is applied."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from bkctl.raft.raft_log.excerpt import Excerpt, LogEnd
    from bkctl.raft.replica_selection import Each


class LogOwner(Protocol):
    """A local or remote store whose Raft log has not been applied yet."""

    def log_ends(self) -> tuple[int, dict[int, LogEnd]]:
        """Read the Raft log, and return the store's ID and the end of each Region's log."""

    def lend(
        self, keep_from: Mapping[int, int], wanted: Mapping[int, LogEnd]
    ) -> Iterator[list[Excerpt]]:
        """Yield batches of this store's Raft entries that another store lacks.

        By Region ID, `wanted` says where the other store's log ends, and `keep_from` has the first
        Raft index that this or a later call needs.
        """

    def borrow(self, lender: str, excerpts: list[Excerpt]) -> None:
        """Save a batch of Raft entries from the store named `lender`, to apply them later."""


def share_entries(owners: Sequence[LogOwner], names: Sequence[str], each: Each) -> None:
    """Copy Raft entries between stores, so that each has the newest log of each of its Regions.

    `owners` are the stores, and `names` are their names for messages. Entries that are corrupt or
    gone are not copied, and the lagging replica then remains behind.

    `each(function, indexes)` calls a function for the stores at these indexes. All calls go through
    it, so that an error is attributed to its store.
    """
    from bkctl.raft.raft_log.excerpt import missing_in

    def lend(lender: int, loan: Iterator[list[Excerpt]], borrower: int) -> None:
        while excerpts := each(lambda _: next(loan, None), [lender])[0]:
            each(lambda number: owners[number].borrow(names[lender], excerpts), [borrower])

    ends = each(lambda number: owners[number].log_ends(), range(len(owners)))
    for lender, (_, theirs) in enumerate(ends):
        loans = [missing_in(store_id, own, theirs) for store_id, own in ends]
        keep_from = {region_id: end.applied for region_id, end in theirs.items()}
        for region_id, end in (item for wanted in loans for item in wanted.items()):
            keep_from[region_id] = min(keep_from[region_id], end.applied)
        for borrower, wanted in enumerate(loans):
            if wanted:
                lend(lender, owners[lender].lend(keep_from, wanted), borrower)
