"""Write the data and Raft logs of a fake cluster's running stores, and back them up."""

import json

from bkctl.codec.proto import raft_serverpb_pb2
from tests.raft.raft_log.writer import Batch, FileWriter
from tests.support.subprocess_runs import beside

WITHOUT_PAUSES = """
from bkctl.__main__ import main
from bkctl.clients import region_targets
region_targets._PAUSES = (0, 0)
"""
PAIRS = {b"a": b"1", b"h": b"1", b"q": b"1", b"x": b"1"}


def put(cluster, key, value):
    cluster.commit(key, cluster.now(), commit_ts := cluster.now(), value)
    return commit_ts


def write_raft_logs(cluster):
    """Give each store a Raft log that ends at its applied indexes."""
    for store in cluster.state.stores.values():
        batch = Batch()
        for key, value in store.data.scan("raft", b"\1\2", b"\1\3"):
            index = raft_serverpb_pb2.RaftApplyState.FromString(value).applied_index
            state = raft_serverpb_pb2.RaftLocalState(last_index=index)
            state.hard_state.term, state.hard_state.commit = 5, index
            batch.put(int.from_bytes(key[2:10], "big"), b"R", state.SerializeToString())
        (folder := store.data.path / "raft-engine").mkdir(exist_ok=True)
        FileWriter(folder, 1).add(batch).write()


def run(cluster, *words, stores=(1, 2, 3), patch=""):
    write_raft_logs(cluster)
    dbs = [word for each in stores for word in ("--db", cluster.store_path(each))]
    how = "--pd", cluster.pd_address, "--priority", "normal", "--json"
    jobs = () if words[0] == "changes" else ("--jobs", 1)
    return beside(*words, *dbs, *how, *jobs, script=f"{WITHOUT_PAUSES}{patch}\nmain()")


def back_up(cluster, *options, **how):
    return run(cluster, "backup", "--storage", cluster.store_path(1).parent / "r", *options, **how)


def notes_of(done):
    assert done.returncode == 0, done.stderr
    return "\n".join(json.loads(done.stdout)["notes"])
