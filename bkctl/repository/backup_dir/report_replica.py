"""What a report says of a region's replica.

    {"region_id", "replica": "complete|unknown|behind", "role", "applied", "commit", "last_index",
     "above", "store_id", "why"}

`replica` tells whether it is known to have all that the cluster acknowledged.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.json_struct import Count


class ReplicaNote(Struct, frozen=True):
    """What is known of a region's replica on this store: `complete`, `unknown` or `behind`.

    `role` is its peer's (voter, learner…). Of the raft log, entries up to `applied` are in the
    backup, those up to `commit` are known to be committed, and `above` lie above `applied`. If it
    was chosen among several, `store_id` is its store, and `why` tells what for.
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
