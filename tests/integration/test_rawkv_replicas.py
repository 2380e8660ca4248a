"""The proof holds for RawKV, in joint consensus and in a container, and rejects a clone."""

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.integration.cluster import Cluster, Settings
from tests.integration.faults import move_leaders, needs_firewall, regions_of, watch
from tests.integration.tools import bkctl, run_bkctl
from tests.support.integration.raw_pairs import contents, write

pytestmark = [pytest.mark.cluster, needs_firewall]

FIRST_REGION = "--end-key", b"l".hex()
EAGER_CLEANUP = 'raftstore.cleanup-import-sst-interval = "1s"'


def put(cluster, pairs):
    with PdClient(cluster.pd) as pd:
        write(StoreClient(pd, is_raw=True), pairs)


def backup(cluster, storage):
    return "backup", "--raw", "--pd", cluster.pd, "--storage", storage, "--priority", "normal"


def assert_proved(report, storage, pairs):
    assert any(each.startswith("no Raft log was read") for each in report["notes"]), report
    saved = bkctl("scan", "--storage", storage, *FIRST_REGION)["pairs"]
    assert {bytes.fromhex(each["key"]): bytes.fromhex(each["value"]) for each in saved} == pairs


def test_joint_consensus_with_a_lagging_voter(release, tmp_path):
    with Cluster(tmp_path, release, Settings(stores=4, replicas=3, own_groups=True)) as cluster:
        cluster.start(tidb=False)
        assert cluster.tell_pd("config", {"replica-schedule-limit": 0, "region-schedule-limit": 0})
        cluster.wait_for("the end of PD's balancing", lambda: not cluster.ask_pd("operators"))
        put(cluster, {b"k": b"old"})
        region = regions_of(cluster)[0]
        names = {cluster.store_id(name): name for name in cluster.store_names}
        old = {peer["store_id"] for peer in region["peers"]}
        (new,) = names.keys() - old

        def has_role(role):
            return any(peer["role_name"] == role for peer in regions_of(cluster)[0]["peers"])

        def operate(**operator):
            operator["region_id"] = region["id"]
            cluster.wait_for("an operator", lambda: cluster.tell_pd("operators", operator))

        operate(name="add-learner", store_id=new)
        cluster.wait_for(
            "the learner",
            lambda: has_role("Learner") and not cluster.ask_pd("operators?kind=admin"),
        )
        # The Region stays in joint consensus, because its next leader cannot be reached.
        with cluster.partition(names[new]):
            stores = [*old - {region["leader"]["store_id"]}, new]
            operate(
                name="transfer-region",
                to_store_ids=stores,
                peer_roles=["follower", "follower", "leader"],
            )
            cluster.wait_for("joint consensus", lambda: has_role("IncomingVoter"))
            put(cluster, {b"k": b"new"})
            words = *backup(cluster, storage := tmp_path / "backups"), *FIRST_REGION
            run_bkctl(*words, "--db", tmp_path / names[new], exit_code=3)
            report = bkctl(
                *words, "--db", tmp_path / names[new], "--db", tmp_path / names[stores[0]]
            )
            assert has_role("IncomingVoter")
        assert_proved(report, storage, {b"k": b"new"})


def test_container_and_diverged_clone(release, tmp_path):
    ttl = Settings(tikv="storage.enable-ttl = true")
    with (
        Cluster(tmp_path / "own", release, ttl) as own,
        Cluster(tmp_path / "clone", release, ttl) as clone,
    ):
        own.start(tidb=False)
        put(own, {b"k": b"common"})
        own.kill()
        for name in ("pd", "tikv1"):
            shutil.copytree(own.home / name, clone.home / name)
        (clone.stores[0] / "last_tikv.toml").unlink()  # TiKV would refuse the changed paths.
        for cluster in (own, clone):
            cluster.start(tidb=False)
            put(cluster, {b"k": cluster.home.name.encode()})
        container = "unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-m", "bkctl"
        words = *container, *backup(own, storage := tmp_path / "backups"), "--flush", "--json"
        refused, done = (
            subprocess.run([*words, *each.db_options], capture_output=True, text=True)
            for each in (clone, own)
        )
    assert (refused.returncode, "is a copy of store" in refused.stderr) == (2, True), refused.stderr
    assert (done.returncode, "--flush has no effect" in done.stderr) == (0, True), done.stderr
    assert_proved(json.loads(done.stdout), storage, {b"k": b"own"})


def test_a_follower_that_has_missed_a_split_survives_a_restore(release, tmp_path):
    settings = Settings(stores=3, own_groups=True, tikv=EAGER_CLEANUP)
    with Cluster(tmp_path, release, settings) as cluster, ThreadPoolExecutor() as pool:
        cluster.start(tidb=False)
        put(cluster, {b"k": b"saved"})
        bkctl(*backup(cluster, storage := tmp_path / "backups"), *cluster.db_options)
        put(cluster, {b"k": None})
        move_leaders(cluster, "tikv2")
        with cluster.partition("tikv1"):
            split = {"name": "split-region", "policy": "usekey", "keys": [b"p".hex()]}
            split["region_id"] = regions_of(cluster)[0]["id"]
            cluster.wait_for("an operator", lambda: cluster.tell_pd("operators", split))
            cluster.wait_for("the split", lambda: regions_of(cluster)[0]["end_key"] == b"p".hex())
            restore = pool.submit(bkctl, "restore", "--storage", storage, "--pd", cluster.pd)
            watch(cluster, 15)
        restore.result()
        move_leaders(cluster, "tikv1")
        with PdClient(cluster.pd) as pd:
            assert contents(StoreClient(pd, is_raw=True)) == {b"k": b"saved"}
