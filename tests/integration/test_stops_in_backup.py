"""If all stores stop at any moment of a backup, it is published or says how to get one."""

import json
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.source.locks import WITHOUT_PD
from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import exported_rows, run_bkctl

pytestmark = pytest.mark.cluster

_STEPS = (
    "bkctl.clients.settled_tso.take_settled_tso",
    "bkctl.source.prover.ClusterProver._ask",
    "bkctl.source.plan.open_stores.record_safe_point",
    "bkctl.backup.pipeline.run_plan",
    "bkctl.source.scan.retry.by_cause.retry_locked",
    "bkctl.backup.pipeline.confirm",
    "bkctl.backup.pipeline.publish",
)
# A stop is timed from the start of a step, because most of a small backup is its start-up.
_MARKING = """
import pathlib, pkgutil, time
owner, _, name = {step!r}.rpartition(".")
owner = pkgutil.resolve_name(owner)
def marking(*args, step=getattr(owner, name), **kwargs):
    setattr(owner, name, step)
    pathlib.Path({mark!r}).touch()
    time.sleep({lead})
    return step(*args, **kwargs)
setattr(owner, name, marking)
"""
_LEAD_SECONDS, _STOP_SECONDS = 0.3, 15


def _stops(count=10):
    """Yield the step, the delay, the signal, whether PD stops too, and whether SSH is used."""
    rng = random.Random(0)

    def shuffled(values):
        return rng.sample([values[each % len(values)] for each in range(count)], count)

    steps, signals = shuffled(_STEPS), shuffled((signal.SIGKILL, signal.SIGTERM))
    pds, options = shuffled(("pd-up", "pd-down")), shuffled(("db", "topology"))
    for step, how, pd, option in zip(steps, signals, pds, options, strict=True):
        name = "-".join((step.rpartition(".")[2], how.name, pd, option))
        delay = rng.uniform(0, 2 * _LEAD_SECONDS)
        yield pytest.param(step, delay, how, pd == "pd-down", option == "topology", id=name)


def _stop(cluster, how, *, with_pd):
    """Cut the power, or stop TiKV and then PD as TiUP does; systemd kills a store that lingers."""
    stores = [cluster._processes[name] for name in cluster.store_names]
    killer = threading.Timer(_STOP_SECONDS, lambda: [each.kill() for each in stores])
    killer.start()
    try:
        cluster.kill(
            [*cluster.store_names, *cluster.pd_names * (with_pd and how == signal.SIGKILL)], how
        )
    finally:
        killer.cancel()
    if with_pd and how != signal.SIGKILL:
        cluster.kill(cluster.pd_names)


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("stops"), release, Settings(stores=3)) as cluster:
        workload.prepare(cluster)
        yield cluster


@pytest.mark.parametrize(("step", "delay", "how", "with_pd", "uses_ssh"), list(_stops()))
def test_no_acknowledged_transaction_is_lost(
    cluster, tmp_path, step, delay, how, with_pd, uses_ssh
):
    storage, mark = tmp_path / "repo", tmp_path / "mark"
    cluster.start()
    with ExitStack() as stack:
        if uses_ssh:
            stores, pd_options = stack.enter_context(hosts_of(cluster, names_pd=True))[1], []
        else:
            stores, pd_options = cluster.db_options, cluster.pd_options
        command = "backup", *stores, "--storage", storage, "--priority", "normal", "--json"
        transfers = stack.enter_context(workload.Transfers(cluster))
        stack.callback(cluster.kill, ["tidb"])
        with PdClient(cluster.pd) as pd:  # The transfers hold their locks only briefly.
            key = f"u-{tmp_path.name}".encode()
            Transaction(StoreClient(pd), pd.tso(), [(key, b"v")], 1).prewrite()
        patch = _MARKING.format(step=step, mark=str(mark), lead=_LEAD_SECONDS)
        threads = stack.enter_context(ThreadPoolExecutor(1))
        backup = threads.submit(run_bkctl, *command, *pd_options, exit_code=None, patch=patch)
        counts = []
        while not (backup.done() or (mark.exists() and time.time() > mark.stat().st_mtime + delay)):
            counts.append((len(transfers.acknowledged), time.time()))
            time.sleep(0.02)
        assert mark.exists(), backup.result().stderr
        transfers.kill_cluster([])
        _stop(cluster, how, with_pd=with_pd)
        done = backup.result()
        assert "stop TiKV" not in done.stderr
        if done.returncode:
            assert with_pd
            assert WITHOUT_PD in done.stderr
            done, counts = run_bkctl(*command), [(len(transfers.acknowledged), 0)]
    end = (json.loads(done.stdout)["end_ts"] >> 18) / 1000
    acknowledged = max(count for count, moment in counts if moment < end)
    workload.assert_has_transfers(
        exported_rows("--storage", storage), transfers.acknowledged[:acknowledged]
    )
