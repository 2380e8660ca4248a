"""Regions and membership changes for the selection of replicas."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tests.cluster.commands import Change, Command, Entry, Peer, Region, Write
from tests.cluster.machine import Replica, Store
from tests.cluster.stores import Left, lose_power
from tests.cluster.writes import KEYS

VOTERS = tuple(Peer(number, number) for number in (1, 2, 3))
BEHIND = Write("write", KEYS[3] + bytes(8), b"P\x01v\x01x")


def region_of(*peers: Peer) -> Region:
    return Region(2, b"", b"", 1, 1, peers)


def left_of(
    folder: Path,
    number: int,
    region: Region,
    entries: Sequence[tuple[int, Command | None]],
    *,
    commit: int = 5,
    state: str = "normal",
    begins: tuple[int, int] = (5, 5),
) -> Left:
    """Return a crashed store whose Raft log has the unapplied (term, command) `entries`."""
    store = Store(number)
    peer = region.peer_on(number)
    assert peer is not None
    replica = store.replicas[2] = Replica(region, peer.id, state, truncated=begins, last=begins[0])
    replica.applied, replica.commit, replica.floor = begins[0], max(commit, begins[0]), begins[0]
    told = region
    for term, command in entries:
        replica.term = term
        if isinstance(command, Change):
            replica.add(Entry(term, replica.last + 1, command, told))
            told = replace(told, conf_ver=told.conf_ver + 1)
        else:
            replica.add(Entry(term, replica.last + 1, command, told))
    store.put_record(replica)
    replica.floor = replica.commit  # so that the commit index is written down
    return lose_power(store, folder / str(number), random.Random(1))


def promote(peer: Peer) -> Change:
    return Change((("add", peer),))
