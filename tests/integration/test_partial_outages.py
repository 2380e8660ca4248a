"""The doctor's advice works as typed, whatever state each server is in."""

import json
import random
import shlex
import signal
import threading
from contextlib import ExitStack, contextmanager

import pytest

from bkctl.clients.ingest.splitting import split_regions
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import exported_rows, run_bkctl

pytestmark = pytest.mark.cluster

# A store is running, looping, stopped, or unreachable and dead; a hidden one runs without SSH.
# A frozen one hangs: its process is alive, and holds its files.
_WITH_PD = "rss", "rrs", "rls", "rll", "lss", "rsu", "rrl", "rru", "lll", "ruu", "sss", "hss"
_WITHOUT_PD = "rss", "rrr", "rrs", "rls", "lss", "lls", "rsu", "rlu", "lsu", "rru", "ssu", "luu"
OUTAGES = [
    (states, pd)
    for pair in zip(_WITH_PD, _WITHOUT_PD, strict=True)
    for states, pd in zip(pair, ("up", "down"), strict=True)
]


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("outages"), release, Settings(stores=3)) as cluster:
        workload.prepare(cluster)
        yield cluster


@contextmanager
def restarting(cluster, name):
    """Start a store again and again, as systemd does if it crashes during or after its start."""
    rng, is_over = random.Random(name), threading.Event()

    def loop():
        while not is_over.wait(rng.uniform(2, 8)):
            cluster._spawn(name, "tikv-server", cluster._tikv_config(name))
            is_over.wait(rng.uniform(1, 8))
            cluster.kill([name])

    (thread := threading.Thread(target=loop)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def leave_locks(cluster, prefix):
    """Leave a transaction in flight, because the transfers hold their locks only briefly."""
    with PdClient(cluster.pd) as pd:
        changes = [(prefix + b"1", b"v"), (prefix + b"2", b"v")]
        Transaction(StoreClient(pd), pd.tso(), changes, 2).prewrite()


def stop_as_tiup(cluster, command, running, unreachable):
    *start, option, value = shlex.split(command)
    assert start == ["tiup", "cluster", "stop", "prod"]
    names = {e for e in cluster.store_names if option == "-R" or cluster.address(e) in value}
    assert not names & unreachable, "TiUP fails on a host that it cannot reach"
    cluster.kill(names & running)


@pytest.mark.parametrize(
    ("source", "states"),
    [("db", "rfs"), ("db", "rrf"), ("db", "rff"), ("topology", "rfs"), ("topology", "rrf")],
)
def test_the_advice_works_with_a_store_that_hangs(cluster, tmp_path, source, states):
    def stores(wanted):
        return {name for name, state in zip(order, states, strict=True) if state == wanted}

    def is_missed(name):
        return cluster.ask_pd(f"store/{cluster.store_id(name)}")["store"]["state_name"] != "Up"

    order = random.Random(source + states).sample(cluster.store_names, 3)
    serves, frozen = len(stores("r")) >= 2, stores("f")
    cluster.start()
    with ExitStack() as stack:
        options = cluster.db_options
        if source == "topology":
            _, options = stack.enter_context(hosts_of(cluster, names_pd=True))
        transfers = stack.enter_context(workload.Transfers(cluster))
        leave_locks(cluster, f"u-{source}-{states}".encode())
        transfers.kill_cluster(stores("s"))
        try:
            for name in frozen:
                cluster.send_signal(name, signal.SIGSTOP)
            options += "--storage", tmp_path, "--priority", "normal"
            done = run_bkctl("doctor", *options, "--json")
            advice = json.loads(done.stdout)
            assert advice["expected_exit_code"] == (None if source == "db" else 0), done.stdout
            assert bool(advice["stop_first"]) == (source == "topology" and not serves), done.stdout
            if not serves:
                cluster.kill(stores("r") | frozen)
                frozen = set()
            command = advice["online_command" if serves and source == "db" else "command"]
            acknowledged = list(transfers.acknowledged)
            if serves:
                cluster.wait_for("PD to miss the store", lambda: is_missed(*frozen))
            said = run_bkctl(*shlex.split(command)[1:], "--warnings-only").stderr
            assert ("answers neither PD nor this machine" in said) == serves, said
        finally:
            cluster.kill(["tidb", *frozen])
    workload.assert_has_transfers(exported_rows("--storage", tmp_path), acknowledged)


@pytest.mark.parametrize(("states", "pd"), OUTAGES)
def test_the_advice_saves_every_acknowledged_transaction(cluster, tmp_path, states, pd):
    def stores(*wanted):
        return {name for name, state in zip(order, states, strict=True) if state in wanted}

    order = random.Random(states + pd).sample(cluster.store_names, 3)
    serves = pd == "up" and len(stores("r", "h")) >= 2
    cluster.start()
    with (
        hosts_of(cluster, names_pd=True) as (hosts, options),
        workload.Transfers(cluster) as transfers,
        ExitStack() as loops,
    ):
        leave_locks(cluster, f"u-{states}-{pd}".encode())
        transfers.kill_cluster([*stores("l", "s", "u"), *cluster.pd_names * (pd == "down")])
        try:
            for name in stores("l"):
                loops.enter_context(restarting(cluster, name))
            for name in stores("u", "h"):
                hosts.stop(cluster.store_names.index(name))
            options += "--storage", tmp_path, "--priority", "normal"
            done = run_bkctl("doctor", *options, "--json", exit_code=None)
            advice = json.loads(done.stdout)
            assert advice["command"], done.stdout
            assert (advice["stop_command"] is None) == serves, done.stdout
            if not serves:
                loops.close()
                stop_as_tiup(cluster, advice["stop_command"], stores("r"), stores("u", "h"))
            acknowledged = list(transfers.acknowledged)
            run_bkctl(*shlex.split(advice["command"])[1:], exit_code=advice["expected_exit_code"])
        finally:
            cluster.kill(["tidb"])
    has_quorum = len(stores("u", "h")) < 2
    assert advice["expected_exit_code"] == (0 if has_quorum else 7), done.stdout
    if has_quorum:
        workload.assert_has_transfers(exported_rows("--storage", tmp_path), acknowledged)


def test_the_backup_that_stops_nothing_omits_only_the_locked_keys(release, tmp_path):
    with Cluster(tmp_path / "cluster", release, Settings(stores=2, replicas=1)) as cluster:
        cluster.start(tidb=False, replicated=False)
        for name in ("balance-region-scheduler", "balance-hot-region-scheduler"):
            cluster.remove_scheduler(name)
        with PdClient(cluster.pd) as pd:
            client, keys = StoreClient(pd), [bytes([each]) for each in b"abcdu"]
            Transaction(client, pd.tso(), [(each, b"v") for each in keys], len(keys)).run()
            split_regions(client, keys)
            region = client.region_of(b"u")
        ids = {cluster.store_id(each): each for each in cluster.store_names}
        (other,) = ids.keys() - {region.peers[0].store_id}
        move = {
            "name": "transfer-peer",
            "region_id": region.id,
            "from_store_id": region.peers[0].store_id,
            "to_store_id": other,
        }

        def is_moved():
            cluster.tell_pd("operators", move)
            peers = (cluster.ask_pd(f"region/id/{region.id}") or {}).get("peers", ())
            return [each["store_id"] for each in peers] == [other]

        cluster.wait_for("the Region's move", is_moved)
        leave_locks(cluster, b"u")
        cluster.kill([ids[other]])
        with hosts_of(cluster, names_pd=True) as (_, options):
            options += "--storage", tmp_path / "repo", "--priority", "normal"
            advice = json.loads(run_bkctl("doctor", *options, "--json").stdout)
            done = run_bkctl(*shlex.split(advice["online_command"])[1:], "--json", exit_code=8)
            assert json.loads(done.stdout)["total_kvs"] == len(keys)
            said = run_bkctl("backup", *options, exit_code=4).stderr
            assert said.index("add --skip-damaged") < said.index("key is locked")
