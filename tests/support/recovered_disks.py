"""Stopped stores with chosen Region records, such as those that an unsafe recovery leaves."""

from __future__ import annotations

from pathlib import Path

from bkctl.codec.proto import metapb_pb2, raft_serverpb_pb2
from tests.raft.raft_log.writer import Batch, FileWriter
from tests.support.fake_cluster.data import Change, StoreData
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.records import Write, encode_key, versioned
from tests.support.fake_cluster.state import apply_key, state_key

_TERM, _START_TS = 6, 440_000_000_000_000_000


def region(number, version, conf_ver, voters, *, learners=(), start=b"", end=b""):
    """Return a Region whose peers' IDs follow from their stores' IDs."""
    made = metapb_pb2.Region(id=number)
    made.start_key, made.end_key = (key and encode_key(key) for key in (start, end))
    made.region_epoch.version, made.region_epoch.conf_ver = version, conf_ver
    for store_id in (*voters, *learners):
        role = metapb_pb2.Learner if store_id in learners else metapb_pb2.Voter
        made.peers.add(id=number + store_id, store_id=store_id, role=role)
    return made


def write_disk(folder: Path, store_id: int, regions, pairs, *, index: int = 20) -> Path:
    """Write the store `tikvN`, whose Raft logs are applied and compacted up to `index`."""
    path = folder / f"tikv{store_id}"
    ident = raft_serverpb_pb2.StoreIdent(cluster_id=CLUSTER_ID, store_id=store_id)
    applied = raft_serverpb_pb2.RaftApplyState(applied_index=index)
    applied.truncated_state.index, applied.truncated_state.term = index, _TERM
    logged = raft_serverpb_pb2.RaftLocalState(last_index=index)
    logged.hard_state.term, logged.hard_state.commit = _TERM, index
    changes, batch = [Change("default", b"\1\1", ident.SerializeToString())], Batch()
    for each in regions:
        record = raft_serverpb_pb2.RegionLocalState(region=each)
        changes.append(Change("raft", state_key(each.id), record.SerializeToString()))
        changes.append(Change("raft", apply_key(each.id), applied.SerializeToString()))
        batch.put(each.id, b"R", logged.SerializeToString())
    for key, value in pairs.items():
        write = Write("P", _START_TS, value).to_bytes()
        changes.append(Change("write", versioned(key, _START_TS + 1), write))
    (path / "raft-engine").mkdir(parents=True)
    FileWriter(path / "raft-engine", 1).add(batch).write()
    data = StoreData(path / "db")
    data.write(changes)
    data.close()
    return path
