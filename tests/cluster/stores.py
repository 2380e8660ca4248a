"""The simulated stores after a power failure, as directories and as input to replica selection.

Each Raft log is complete, each KV store reverts to some point after its last sync, and commit
indexes are persisted late. `Led` replaces `bkctl.raft.raft_apply.replayer.RaftReplayer`, using
an in-memory KV store instead of a subprocess.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import rocksdict

from bkctl.codec.proto import raft_serverpb_pb2
from bkctl.raft.raft_apply import rocks_kv
from bkctl.raft.raft_apply.apply_process import ApplyHandler, ApplyLog, Finish, PinLog, ReadLog
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.raft_log.locate import EnginePlace
from bkctl.raft.regions import ClusterRegions, cluster_regions
from bkctl.raft.replica_choice import Choice
from bkctl.raft.replica_selection import Election
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import StoreIdent
from tests.cluster.machine import Replica, Store
from tests.raft.raft_log.writer import Batch, FileWriter

FAMILIES = ("default", "lock", "write", "raft")
CLUSTER_ID = 7


@dataclass(frozen=True, slots=True)
class Left:
    """A store after a power failure: its surviving KV records, and its Raft log in `folder`.

    `known` has the commit index that the store knows for each Region.
    """

    store: Store
    folder: Path
    records: dict[tuple[str, bytes], bytes]
    known: dict[int, int]


def lose_power(store: Store, folder: Path, rng: random.Random) -> Left:
    """Simulate a power failure: drop random unsynced writes, and save the Raft log in `folder`."""
    cut = rng.choice(
        (store.synced, len(store.batches), rng.randint(store.synced, len(store.batches)))
    )
    records = store.at(cut)
    ident = raft_serverpb_pb2.StoreIdent(cluster_id=CLUSTER_ID, store_id=store.id)
    records["default", b"\x01\x01"] = ident.SerializeToString()
    engine = folder / "raft-engine"
    engine.mkdir(parents=True)
    file = FileWriter(engine, 1)
    known = {}
    for region_id, replica in store.replicas.items():
        if replica.is_there:
            _write_log(file, replica, commit := _written_commit(replica, rng))
            known[region_id] = max(commit, _applied(records, region_id))
    file.write()
    FileWriter(engine, 1, "rewrite").write()
    return Left(store, folder, records, known)


def _written_commit(replica: Replica, rng: random.Random) -> int:
    low = max(replica.floor, replica.truncated[0])
    return rng.choice((low, replica.commit, rng.randint(low, replica.commit)))


def _applied(records: dict[tuple[str, bytes], bytes], region_id: int) -> int:
    key = b"\x01\x02" + region_id.to_bytes(8, "big") + b"\x03"
    state = raft_serverpb_pb2.RaftApplyState()
    state.ParseFromString(records.get(("raft", key), b""))
    return max(state.applied_index, state.commit_index)


def _write_log(file: FileWriter, replica: Replica, commit: int) -> None:
    state = raft_serverpb_pb2.RaftLocalState(last_index=replica.last)
    state.hard_state.term, state.hard_state.commit = replica.term, commit
    batch = Batch()
    entries = [replica.entries[at].proto for at in sorted(replica.entries)]
    if entries:
        packed = [entry.SerializeToString() for entry in entries]
        batch.entries(replica.region.id, entries[0].index, packed)
    file.add(batch.put(replica.region.id, b"R", state.SerializeToString()))


def write_rocksdb(left: Left) -> Path:
    """Write a store's surviving KV records to a RocksDB, and return the data directory."""
    families = {name: rocksdict.Options(raw_mode=True) for name in FAMILIES[1:]}
    path = left.folder / "db"
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    db = rocksdict.Rdict(str(path), options, column_families=families)
    batch = rocksdict.WriteBatch(raw_mode=True)
    handles = {name: db.get_column_family_handle(name) for name in FAMILIES}
    for (family, key), value in left.records.items():
        batch.put(key, value, handles[family])
    db.write(batch)
    handles.clear()
    db.close()
    (path / "rocksdict-config.json").unlink(missing_ok=True)
    return path


class MemoryKv:
    """An in-memory implementation of `bkctl.raft.raft_apply.kv.KvStore`."""

    def __init__(self, records: dict[tuple[str, bytes], bytes]) -> None:
        self.data = dict(records)

    def put(self, family: str, key: bytes, value: bytes) -> None:
        self.data[family, key] = value

    def delete(self, family: str, key: bytes) -> None:
        self.data.pop((family, key), None)

    def delete_range(self, family: str, start_key: bytes, end_key: bytes) -> None:
        for key, _ in list(self.records(family, start_key, end_key)):
            self.delete(family, key)

    def ingest(self, family: str, path: Path, name: str) -> None:
        raise AssertionError("nothing is ingested")

    def records(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        keys = [key for name, key in self.data if name == family and start <= key < end]
        yield from [(key, self.data[family, key]) for key in sorted(keys)]

    def finish(self) -> None:
        pass


class Led:
    """Adapts a simulated store to the interfaces that replica selection and Region lookup use."""

    def __init__(self, left: Left) -> None:
        self.kv = MemoryKv(left.records)
        self.ident = StoreIdent(CLUSTER_ID, left.store.id)
        self._folder = left.folder
        self._applying = ApplyHandler()

    def read(self) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        place = EnginePlace((self._folder / "raft-engine",))
        self._ask(PinLog(place, self._folder, False, False))
        with mock.patch.object(rocks_kv, "RocksKv", return_value=self.kv):
            ident, *batches = self._ask(ReadLog(self._folder, self._folder, self._folder, True))
        return ident, tuple(replica_status for batch in batches for replica_status in batch)

    def apply(self, decided: Mapping[int, int]) -> tuple[ReplicaStatus, ...]:
        batches = self._ask(ApplyLog(RaftLogMode.COMMITTED, decided))
        return tuple(replica_status for batch in batches for replica_status in batch)

    def finish(self) -> None:
        self._ask(Finish())

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        return self.kv.records("raft", b"\x01\x03", b"\x01\x04")

    def _ask(self, request: Any) -> list[Any]:
        return list(self._applying(request))


def elect(
    lefts: Sequence[Left], *, allow_minority: bool = False
) -> tuple[dict[int, Choice], ClusterRegions, list[dict[tuple[str, bytes], bytes]]]:
    """Run bkctl's replica selection; return the choices, the Regions and each store's records."""
    led: Any = [Led(left) for left in lefts]
    choices = Election(led, allow_minority=allow_minority).hold()
    regions = cluster_regions(choices, led, allow_minority=allow_minority)
    return choices, regions, [each.kv.data for each in led]
