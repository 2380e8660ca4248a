"""One-phase transactions write every key once, overwrite only if asked, and leave no lock."""

import random

import numpy as np
import pytest

from bkctl.clients.kv import one_phase
from bkctl.clients.kv.one_phase import OnePhaseWriter, rest_after
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto.kvrpcpb_pb2 import Mutation, Op, PrewriteRequest, PrewriteResponse
from bkctl.codec.strings import ByteStrings
from bkctl.errors import ClusterError
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.tidb.loading.insert import insert
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock, encode_key
from tests.support.soak import rounds

_TROUBLE = (
    *(Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.MOVE_PEER, Fault.NO_LEADER),
    *(Fault.BUSY, Fault.CUT, Fault.LOST_ANSWER),
)
_HOUR = 3600_000 << 18
KEYS = [b"k%03d" % number for number in range(100)]


def writer(pd, take=None, guard=lambda: None, seconds=60):
    return OnePhaseWriter(StoreClient(pd), seconds, take, guard)


def batch_of(pairs):
    return PairBatch.of_columns(ByteStrings.of([*pairs]), ByteStrings.of([*pairs.values()]))


@pytest.mark.thorough
@pytest.mark.parametrize("inserts", [True, False])
@pytest.mark.parametrize("seed", range(rounds(2, soak=80)))
def test_all_keys_are_written_despite_faults(tmp_path, monkeypatch, seed, inserts):
    draw = random.Random(seed)
    monkeypatch.setattr(one_phase, "_MOST_BYTES", 2000)
    pairs = {key: draw.randbytes(draw.choice((0, 10, 255, 256, 3000))) for key in KEYS}
    deleted = np.array([not inserts and draw.random() < 0.3 for _ in KEYS])
    with Cluster(tmp_path, stores=3, bounds=[b"k020", b"k050"], seed=seed) as cluster:
        for key in KEYS[::7]:
            cluster.commit(key, cluster.now(), cluster.now(), pairs[key] if inserts else b"before")
        cluster.lock(KEYS[5], Lock("D", KEYS[5], cluster.now() - _HOUR))  # Its client has died.
        cluster.state.split_keys += [encode_key(key) for key in KEYS]
        cluster.faults.often(0.04, *_TROUBLE)
        with PdClient(cluster.pd_address) as pd:
            batch, commit_ts = batch_of(pairs), 0
            if inserts:
                insert(writer(pd), "t", [batch])
            else:
                commit_ts = writer(pd).overwrite(batch.keys, batch.values, deleted)
        cluster.faults.stop()
        assert cluster.locks() == {}
        expected = {key: pairs[key] for key, gone in zip(KEYS, deleted, strict=True) if not gone}
        assert cluster.contents(commit_ts or cluster.now()) == expected


def test_an_insert_keeps_another_clients_value(tmp_path):
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        cluster.commit(KEYS[3], cluster.now(), cluster.now(), b"theirs")
        with pytest.raises(ClusterError, match="another client has written key"):
            insert(writer(pd), "t", [batch_of(dict.fromkeys(KEYS, b"ours"))])
        assert cluster.contents() == {KEYS[3]: b"theirs"}


def test_a_retry_is_throttled_once_and_guarded_again(tmp_path):
    taken, guarded = [], []
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        cluster.faults.next("KvPrewrite", Fault.BUSY, times=2)
        insert(writer(pd, taken.append, lambda: guarded.append(1)), "t", [batch_of({b"k": b"v"})])
        assert (len(taken), len(guarded), cluster.contents()) == (1, 3, {b"k": b"v"})


def test_nothing_is_written_once_the_guard_refuses(tmp_path):
    def refuse():
        raise ClusterError("the lease has expired")

    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        with pytest.raises(ClusterError, match="the lease has expired"):
            insert(writer(pd, guard=refuse), "t", [batch_of({b"k": b"v"})])
        assert cluster.contents() == {}


@pytest.mark.parametrize(("waited", "rest"), [(0, 0), (10**6, 0.016), (10**10, 5)])
def test_the_rest_follows_the_wait_in_the_store(waited, rest):
    answer = PrewriteResponse(one_pc_commit_ts=1)
    times = answer.exec_details_v2.write_detail
    times.apply_batch_wait_nanos = times.throttle_nanos = waited
    times.MergeFromString(b"\x48\xff\xff\xff\x7f")  # The time of the work itself is no wait.
    assert rest_after(answer) == pytest.approx(rest)


def test_protobuf_reads_the_mutations():
    sizes = 0, 1, 127, 128, 16383, 16384, 1 << 21, 6 << 20
    keys, values = [b"k" * (1 + n) for n in range(len(sizes))], [bytes(n) for n in sizes]
    ops = np.array([Op.Insert, Op.Del] + [Op.Put] * 6)
    encoded = one_phase._mutations(ops, ByteStrings.of(keys), ByteStrings.of(values))
    assert list(PrewriteRequest.FromString(b"".join(encoded.tolist())).mutations) == [
        Mutation(op=int(op), key=key, value=b"" if op == Op.Del else value)
        for op, key, value in zip(ops, keys, values, strict=True)
    ]
