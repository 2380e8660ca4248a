"""Build stores as they are after a power loss, from the Raft log entries of their Regions."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import encode_ts
from tests.cluster.commands import Command, Entry, Peer, Region, Write
from tests.cluster.machine import Replica, Store, apply_next
from tests.cluster.stores import lose_power, write_rocksdb
from tests.support.backup_schedule import at
from tests.support.handmade_backups import write_record

FIRST = 6
"""The index of a Raft log's first entry."""


def write(key: bytes, minute: float, value: bytes | None) -> Write:
    """Return the Raft command that commits a put, or a delete if `value` is None."""
    ts = at(minute)
    record = write_record(b"D", ts - 1) if value is None else write_record(b"P", ts - 1, value)
    return Write("write", encode(key) + encode_ts(ts), record)


def collected(key: bytes, minute: float) -> Write:
    """Return the Raft command with which GC removes a version."""
    return Write("write", encode(key) + encode_ts(at(minute)), None)


def region(
    number: int = 1, start: bytes = b"", end: bytes = b"", stores: Sequence[int] = (1, 2, 3)
) -> Region:
    """Return a Region between two unencoded keys, with a voter on each of `stores`."""
    peers = tuple(Peer(10 * number + store, store) for store in stores)
    return Region(number, start and encode(start), end and encode(end), 1, 1, peers)


class Log:
    """A Region's Raft log, whose first `committed` commands are known to be committed."""

    def __init__(
        self, commands: Sequence[Command], committed: int, of: Region | None = None
    ) -> None:
        self.commands, self.committed, self.region = commands, committed, of or region()


def made(folder: Path, *logs: Log, lag: int = 0, number: int = 1) -> Path:
    """Create store `number`, and return its data directory.

    The last `lag` committed entries of each Raft log are not applied.
    """
    store = Store(number)
    for log in logs:
        peer = log.region.peer_on(number)
        assert peer is not None
        replica = Replica(log.region, peer.id, term=6)
        store.replicas[log.region.id] = replica
        store.put_record(replica)
        for index, command in enumerate(log.commands, FIRST):
            replica.add(Entry(6, index, command, log.region))
        replica.commit = FIRST - 1 + log.committed
        while replica.applied < replica.commit - lag:
            apply_next(store, replica)
    store.synced = len(store.batches)
    return write_rocksdb(lose_power(store, folder, random.Random(1))).parent
