"""Define the Raft positions from which on a replica has every acknowledged write."""

from __future__ import annotations

from msgspec import Struct

from bkctl.keys import KeySet


class RegionTarget(Struct, frozen=True, gc=False, array_like=True):
    """A Region that had this epoch version, and no committed entry after `index`, when asked."""

    start_key: bytes
    end_key: bytes
    region_id: int
    version: int
    index: int


class Proof(Struct, frozen=True):
    """The targets that a running cluster confirmed just before the store snapshots.

    `asked` are the keys that the command reads; some of them may have no target. All keys are
    encoded like Region boundaries.
    """

    cluster_id: int
    asked: KeySet
    targets: tuple[RegionTarget, ...]
