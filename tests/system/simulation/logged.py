"""Simulates one of three stores, whose data depends on the Raft logs left by a power loss.

Each Region's log ends with entries whose commit status this store does not know. Some were
committed and acknowledged. After the restart the store has those, and the others as the cluster
decided. A backup may reflect the state at any of the uncertain entries; the next backup knows the
outcome.
"""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from bkctl.codec.memcomparable import encode
from tests.cluster import machine, stores
from tests.cluster.commands import Entry, Peer, Region, Write
from tests.system.simulation.keys import KEYS
from tests.system.simulation.site import Site
from tests.system.simulation.store import records_of
from tests.system.simulation.truth import Answer, Answers, Version

_BORDER = b"n"
_FIRST, _SECOND = 10, 20


@dataclass(frozen=True, slots=True)
class Op:
    """The effect of one Raft entry: it adds a version of `key`, or removes it if `is_gone`."""

    region: int
    index: int
    key: bytes
    version: Version
    is_gone: bool = False


@dataclass
class LoggedLife(Site):
    """The state of a simulated store that leads two Regions; `ops` are in Raft log order."""

    ops: list[Op] = field(default_factory=list)
    locks: dict[bytes, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.store = machine.Store(1)
        border = encode(_BORDER)
        for number, start, end in ((_FIRST, b"", border), (_SECOND, border, b"")):
            peers = tuple(Peer(number + store, store) for store in (1, 2, 3))
            replica = machine.Replica(Region(number, start, end, 2, 1, peers), number + 1, term=6)
            self.store.replicas[number] = replica
            self.store.put_record(replica)
        self.known = dict.fromkeys(self.store.replicas, 5)
        self.acknowledged = dict(self.known)
        self.unlocked: dict[int, int] = {}

    def versions_of(self, key: bytes) -> list[Version]:
        """Return the existing versions of a key, newest first."""
        return sorted(_left(self._ops_of(key)), key=lambda one: one.commit_ts, reverse=True)

    def write(self, key: bytes, version: Version, *, is_gone: bool = False) -> None:
        """Append the Raft entries that write a version, or that remove it if `is_gone`."""
        replica = self.replica_of(key)
        for family, record_key, value in reversed(records_of(key, version)):
            self.append(replica, family, record_key, None if is_gone else value)
        self.ops.append(Op(replica.region.id, replica.last, key, version, is_gone))

    def replica_of(self, key: bytes) -> machine.Replica:
        return self.store.replicas[_region_of(key)]

    def append(
        self, replica: machine.Replica, family: str, record_key: bytes, value: bytes | None
    ) -> None:
        command = Write(family, record_key[1:], value)
        replica.add(Entry(replica.term, replica.last + 1, command, replica.region))

    def decide(self) -> None:
        """Commit, acknowledge and apply all entries in the Raft logs."""
        for number, replica in self.store.replicas.items():
            replica.commit = replica.last
            while replica.applied < replica.commit:
                machine.apply_next(self.store, replica)
            self.acknowledged[number] = replica.last

    def forget(self, number: int) -> None:
        """Discard the unacknowledged entries of the Region `number`, as a new leader may."""
        replica, last = self.store.replicas[number], self.acknowledged[number]
        if last < replica.last:
            replica.keep_below(last + 1)
            self.ops = [op for op in self.ops if op.region != number or op.index <= last]
        replica.term += 1

    def leave(self, dice: random.Random) -> Path:
        """Write the data directory that a power failure would leave, and return its path."""
        folder = self.folder / "logged"
        shutil.rmtree(folder, ignore_errors=True)
        left = stores.lose_power(self.store, folder, dice)
        stores.write_rocksdb(left)
        self.known = left.known
        self.clock.date_files(folder)
        return folder

    def tell_pd(self) -> Path:
        """Write a PD Region map in which this store leads both Regions, and return its path."""
        path = self.folder / "pd.json"
        regions = [_told(replica.region) for replica in self.store.replicas.values()]
        path.write_text(json.dumps({"count": len(regions), "regions": regions}))
        return path

    def commit_times(self) -> set[int]:
        return {op.version.commit_ts for op in self.ops}

    def answers(self, ts: int, *, ignores_log: bool = False) -> Answers:
        """Return each key's acceptable values at `ts`, for any outcome of the uncertain entries."""
        return {key: frozenset(self._answers(key, ts, ignores_log)) for key in KEYS}

    def _answers(self, key: bytes, ts: int, ignores_log: bool) -> Iterator[Answer]:
        region, ops = _region_of(key), self._ops_of(key)
        known = 0 if ignores_log else self.known[region]
        last = self.store.replicas[region].last
        for index in {known, last, self.acknowledged[region], *(op.index for op in ops)}:
            if index >= known:
                left = [one for one in _left(ops, index) if one.commit_ts <= ts]
                yield max(left, key=lambda one: one.commit_ts).value if left else None

    def _ops_of(self, key: bytes) -> list[Op]:
        return [op for op in self.ops if op.key == key]


def _left(ops: list[Op], index: int | None = None) -> list[Version]:
    """Return the versions that exist after `ops` are applied up to the Raft index `index`."""
    found: dict[int, Version] = {}
    for op in ops:
        if index is not None and op.index > index:
            break
        if op.is_gone:
            found.pop(op.version.commit_ts, None)
        else:
            found[op.version.commit_ts] = op.version
    return list(found.values())


def _region_of(key: bytes) -> int:
    return _FIRST if key < _BORDER else _SECOND


def _told(region: Region) -> dict[str, object]:
    peers = [{"id": peer.id, "store_id": peer.store} for peer in region.peers]
    return {
        "id": region.id,
        "start_key": region.start.hex(),
        "end_key": region.end.hex(),
        "epoch": {"conf_ver": region.conf_ver, "version": region.version},
        "peers": peers,
        "leader": peers[0],
    }
