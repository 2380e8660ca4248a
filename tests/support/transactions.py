"""Write to a real or a fake cluster as a client does."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.clients.kv.transaction import Change, Transaction
from bkctl.clients.tikv import StoreClient


def commit_changes(stores: StoreClient, changes: Sequence[Change]) -> int:
    """Write the sorted `changes` in one transaction, and return its commit timestamp."""
    transaction = Transaction(stores, stores.pd.tso(), changes, jobs=1)
    transaction.prewrite()
    return transaction.commit()
