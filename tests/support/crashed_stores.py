"""Stores as a loss of power leaves them, with a raft log: made of what their regions' logs hold."""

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
"""The index of a log's first entry."""


def write(key: bytes, minute: float, value: bytes | None) -> Write:
    """The commit of a put, or of a delete."""
    ts = at(minute)
    record = write_record(b"D", ts - 1) if value is None else write_record(b"P", ts - 1, value)
    return Write("write", encode(key) + encode_ts(ts), record)


def collected(key: bytes, minute: float) -> Write:
    """What takes a version away."""
    return Write("write", encode(key) + encode_ts(at(minute)), None)


def region(
    number: int = 1, start: bytes = b"", end: bytes = b"", stores: Sequence[int] = (1, 2, 3)
) -> Region:
    """A region of raw user keys, with a voter on each of some stores."""
    peers = tuple(Peer(10 * number + store, store) for store in stores)
    return Region(number, start and encode(start), end and encode(end), 1, 1, peers)


class Log:
    """A region's log, of which some entries are known to be committed, and as many applied."""

    def __init__(
        self, commands: Sequence[Command], committed: int, of: Region | None = None
    ) -> None:
        self.commands, self.committed, self.region = commands, committed, of or region()


def made(folder: Path, *logs: Log, lag: int = 0, number: int = 1) -> Path:
    """The store of that number; `lag` committed entries of each log are not applied."""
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
