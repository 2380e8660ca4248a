"""The entry of a backup report that describes one Region replica.

    {"region_id", "replica": "complete|unknown|behind", "role", "applied", "commit", "last_index",
     "above", "store_id", "why"}

`replica` says whether the replica is known to have every write that the cluster acknowledged.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.text.json_struct import Count


class ReplicaNote(Struct, frozen=True, gc=False):
    """The entry of a backup report that says how up to date the backed-up replica of a Region was.

    - `replica`: whether it had every acknowledged write: `complete`, `unknown` or `behind`.
    - `role`: the peer's Raft role, such as voter or learner.
    - `applied`: the index of the last Raft log entry that is in the backup.
    - `commit`: the index of the last Raft log entry that is known to be committed.
    - `above`: the number of Raft log entries after `applied`.
    - `store_id`, `why`: if several replicas were available, which was selected and why.
    """

    region_id: Count
    replica: str
    role: str = ""
    applied: Count = 0
    commit: Count = 0
    last_index: Count = 0
    above: Count = 0
    store_id: Count = 0
    why: str = ""
