"""The entry of a backup report that describes one Region replica.

    {"region_id", "replica": "complete|unknown|behind", "role", "applied", "commit", "last_index",
     "above", "store_id", "why"}

`replica` says whether the replica is known to have every write that the cluster acknowledged.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.json_struct import Count


class ReplicaNote(Struct, frozen=True):
    """The report entry that says how up to date the backed-up replica of a Region was.

    `replica` is `complete`, `unknown` or `behind`. `role` is the peer's role, such as voter or
    learner. Raft log entries up to index `applied` are in the backup, and entries up to index
    `commit` are known to be committed. `above` counts the entries after `applied`. If the replica
    was selected among several, `store_id` is its store and `why` is the reason for the choice.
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
