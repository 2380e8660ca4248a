"""Full and incremental backups of running, restarted and killed clusters equal SQL.

The tests of one cluster extend one backup chain. Each also runs alone.
"""

import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from bkctl.codec.tso import IN_FLIGHT
from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import collect_garbage, compact
from tests.integration.sql import assert_same_rows
from tests.integration.tools import (
    assert_backup_equals,
    assert_exports,
    back_up_and_check,
    bkctl,
    exported_rows,
    run_bkctl,
)
from tests.integration.workload import Transfers
from tests.support.ssh_hosts import SshHosts

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("plaintext")]

CLUSTERS = {
    "one_store": Settings(),
    "three_stores": Settings(stores=3),
    "titan_raftdb": Settings(titan=True, raft_engine=False),
    "encrypted": Settings(encrypted=True),
}


@pytest.fixture(scope="module", params=CLUSTERS)
def loaded(request, release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp(request.param), release, CLUSTERS[request.param]) as own:
        workload.prepare(own)
        yield own


@pytest.fixture
def cluster(loaded):
    loaded.start()
    return loaded


@pytest.fixture
def chain(cluster):
    """Return a repository that has at least a full backup of the cluster."""
    storage = cluster.home / "backups"
    if not storage.exists():
        bkctl("backup", *cluster.db_options, "--pd", cluster.pd, "--storage", storage)
    return storage


def test_stores_have_the_requested_formats(cluster):
    for store in cluster.stores:
        settings = cluster.settings
        assert any(store.glob("db/*.sst"))
        assert any(store.glob("db/titandb/*.blob")) == settings.titan
        assert any(store.glob("raft-engine/*.raftlog")) == settings.raft_engine
        assert (store / "raft" / "CURRENT").exists() != settings.raft_engine
        assert (store / "key.dict").exists() == settings.encrypted


def test_full_backup_during_writes(cluster, tmp_path):
    with Transfers(cluster):
        report = back_up_and_check(cluster, tmp_path)
    assert report["start_ts"] == 0
    against = [word for store in cluster.stores for word in ("--against", store)]
    bkctl("verify", "--storage", tmp_path, *against)


def test_incremental_backup_after_dml_and_ddl(cluster, chain):
    with cluster.sql() as sql:
        workload.change_rows(sql)
        workload.change_schema(sql)
    with Transfers(cluster):
        assert back_up_and_check(cluster, chain)["base"]


def test_export_from_running_stores(cluster):
    with Transfers(cluster) as transfers, cluster.sql() as sql:
        truth = sql.truth()
        transfers.wait_for_commits()
        assert_exports(truth, *cluster.db_options, "--pd", cluster.pd, "--at", truth.ts)


def test_backups_with_one_process_per_store(cluster, tmp_path):
    if cluster.settings.stores == 1:
        pytest.skip("needs several stores")
    options = ("--storage", tmp_path / "backups", "--pd", cluster.pd, "--incremental")

    def take_part(store):
        return bkctl("backup", "--part", "--db", store, *options)["end_ts"]

    with Transfers(cluster), cluster.sql() as sql:
        with ThreadPoolExecutor(len(cluster.stores)) as pool:
            (end_ts,) = set(pool.map(take_part, cluster.stores))
        assert_backup_equals(sql.truth(end_ts), tmp_path / "backups")

        workload.change_rows(sql)
        with SshHosts(tmp_path / "control") as hosts:
            for store in cluster.stores:
                hosts.add([store])
            login = ("--ssh-accept-new", "--ssh-known-hosts", tmp_path / "known_hosts")
            report = bkctl(
                "backup", "--topology", hosts.cluster_dir / "meta.yaml", *login, *options
            )
        assert report["base"]
        assert_backup_equals(sql.truth(report["end_ts"]), tmp_path / "backups")


def test_incremental_backup_after_restarts(cluster, chain):
    for how in (signal.SIGTERM, signal.SIGKILL):
        with cluster.sql() as sql:
            workload.change_rows(sql)
        cluster.kill(cluster.store_names, how)
        cluster.start()
    assert back_up_and_check(cluster, chain)["base"]


def test_incremental_backup_after_gc_removed_deletes(cluster, chain, tmp_path):
    with cluster.sql() as sql:
        too_old = sql.tso()
        workload.change_rows(sql)
    collect_garbage(cluster)
    compact(cluster)
    assert back_up_and_check(cluster, chain)["base"]

    for pd in ((), ("--pd", cluster.pd)):
        # Without PD, several running stores refuse a recent time for another reason.
        end_ts = too_old - IN_FLIGHT * (not pd and len(cluster.stores) > 1)
        options = ("--storage", tmp_path, "--end-ts", end_ts, *pd)
        refused = run_bkctl("backup", *cluster.db_options, *options, exit_code=2)
        assert "safe point" in refused.stderr
    assert not any(tmp_path.rglob("backupmeta"))


def test_missing_wal_file_is_never_a_silent_loss(cluster, tmp_path):
    if cluster.settings.stores > 1:
        pytest.skip("other replicas would repair the store")
    with cluster.sql() as sql:
        workload.change_rows(sql)
        workload.change_rows(sql)
        truth = sql.truth()
    cluster.kill(cluster.store_names)

    logs = sorted(cluster.stores[0].glob("db/*.log"))
    for log in {logs[0], logs[len(logs) // 2]} - {logs[-1]}:
        options = ("--storage", tmp_path / log.stem, "--end-ts", truth.ts)
        aside = log.rename(cluster.home / log.name)
        try:
            done = run_bkctl("backup", *cluster.db_options, *options, exit_code=None)
        finally:
            aside.rename(log)
        if done.returncode == 0:
            assert_backup_equals(truth, tmp_path / log.stem)
        else:
            assert "missing" in done.stderr
            assert not any((tmp_path / log.stem).rglob("backupmeta"))


def test_backup_from_the_disks_after_kill(cluster, chain, tmp_path):
    with Transfers(cluster) as transfers:
        with cluster.sql() as sql:
            workload.change_rows(sql)
            before = sql.truth()
        transfers.wait_for_commits()
        transfers.kill_cluster()

    bkctl("backup", *cluster.db_options, "--storage", tmp_path, "--end-ts", before.ts)
    assert_backup_equals(before, tmp_path)
    bkctl("doctor", *cluster.db_options)

    # Nobody knows whether the last transfer was committed, but it must be atomic.
    assert bkctl("backup", *cluster.db_options, "--storage", chain, "--incremental")["base"]
    tables = exported_rows("--storage", chain)
    ledger = [tuple(map(int, row)) for row in tables.pop("ledger").elements()]
    assert {row[0] for row in ledger} >= set(transfers.acknowledged)
    balances = dict.fromkeys(range(workload.ACCOUNTS), workload.OPENING_BALANCE)
    for _, payer, payee, amount in ledger:
        balances[payer] -= amount
        balances[payee] += amount
    assert {int(row[0]): int(row[2]) for row in tables.pop("accounts")} == balances
    for name in before.tables.keys() - {"ledger", "accounts"}:
        assert_same_rows(name, tables.get(name, Counter()), before.tables[name].rows)
