"""Tests restores whose data is loaded by workers on simulated SSH hosts."""

from __future__ import annotations

import os
import random
import shutil
from functools import partial
from itertools import chain

import pytest
import yaml
from msgspec.structs import replace

from bkctl.clients.pd import PdClient
from bkctl.codec.encryption.cipher import make_cipher
from bkctl.commands.restore import command
from bkctl.errors import ClusterError, WorkerDiedError
from bkctl.remote.dask import host_pool
from bkctl.remote.topology.executor import RemoteCluster, topology_executor
from bkctl.remote.topology.login import Login
from bkctl.remote.topology.topology_file import read_topology
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.restore.cluster.jobs import workers as host_work
from bkctl.restore.cluster.jobs.host_worker import HostJob, Target, check_target, run_host_job
from bkctl.restore.cluster.jobs.workers import in_jobs
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.security import SentTls, Tls
from bkctl.storage.local import LocalStorage
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL, API_V2
from bkctl.ui.terminal import log
from examples.make_store import END_TS, MID_TS, row_key
from tests.maintain.merge.chains import take_chain
from tests.remote.topology.host_jobs import exit_agent
from tests.restore.into_cluster import Archive, restore
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.cluster import Cluster
from tests.support.restore.raw_archives import archives
from tests.support.restore.site import Site
from tests.support.restore.tables import HANDLES, expected_orders, in_use, made, rows_of
from tests.support.restore.tables import restore as restore_tables
from tests.support.restore.task_log import Log
from tests.support.soak import some
from tests.support.ssh_hosts import USER, SshHosts

__all__ = ["archives", "made"]
KEY = "0123456789abcdef" * 2


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    """Yield two hosts with their Dask workers running, and their topology file."""
    folder = tmp_path_factory.mktemp("hosts")
    with SshHosts(folder / "home") as hosts:
        hosts.add([folder / "one"])
        hosts.add([folder / "two"])
        path = hosts.cluster_dir / "meta.yaml"
        login = Login(USER, hosts.cluster_dir / "ssh/id_rsa", folder / "known", True)
        cluster = RemoteCluster(read_topology(str(path)), login, 1)
        with topology_executor(cluster, partial(log.warning, "store_down")) as executor:
            yield executor, path


@pytest.fixture
def on_hosts(deployed, monkeypatch):
    """Return the options that use the running hosts, with a job for each file."""
    executor, path = deployed
    monkeypatch.setattr(
        command, "host_workers", lambda remote, storage: executor.without_stores(remote.work_dir)
    )
    monkeypatch.setattr(host_work, "_JOB_BYTES", 1)
    return "--topology", path


@pytest.fixture
def no_waiting(monkeypatch):
    """Return a function that has a cluster's clock skip long waits, and lists them in `waits`."""

    def skip_for(cluster, waits):
        real_wait = PdClient.wait

        def wait(self, seconds):
            if seconds < 1:
                return real_wait(self, seconds)
            waits.append("wait")
            return cluster.advance(seconds)

        monkeypatch.setattr(PdClient, "wait", wait)
        return waits

    return skip_for


@pytest.fixture
def opened_here(monkeypatch):
    """Return the list of the SST files that this process opens, except to compare the hosts'."""
    opened, real_open, real_check = [], LocalStorage.open, host_pool._fingerprints

    def open_file(self, name):
        opened.extend([name] if name.endswith(".sst") else [])
        return real_open(self, name)

    def fingerprints(spec, names):
        count, found = len(opened), real_check(spec, names)
        del opened[count:]
        return found

    monkeypatch.setattr(LocalStorage, "open", open_file)
    monkeypatch.setattr(host_pool, "_fingerprints", fingerprints)
    return opened


def test_every_item_is_in_one_job_of_adjacent_items():
    rng = random.Random(1)
    for count in (0, 1, 2, 64, 65, 700):
        sizes = [rng.choice([0, 100, 300_000, 5_000_000]) for _ in range(count)]
        jobs = list(in_jobs(range(count), sizes.__getitem__))
        assert sorted(chain.from_iterable(jobs)) == list(range(count))
        assert all(
            0 < len(job) <= 64 and sum(sizes[at] for at in job[:-1]) < 1 << 19 for job in jobs
        )
    firsts = [job[0] for job in jobs]
    assert max(firsts[:20]) - min(firsts[:20]) > count / 2


def test_only_a_topology_on_the_command_line_is_a_target(archive, tmp_path):
    arguments = "restore", "--storage", archive.repository
    configured = bkctl(*arguments, env={"BKCTL_TOPOLOGY": "prod"})
    assert (configured.code, "--to" in configured.stderr) == (2, True)
    for other in (["--to", tmp_path / "db"], ["--as-new"]):
        refused = bkctl(*arguments, "--topology", "prod", *other)
        assert (refused.code, "cannot be used" in refused.stderr) == (2, True)


@pytest.mark.thorough
def test_the_topology_names_the_cluster_and_its_hosts_load_it(archive, tmp_path):
    with SshHosts(tmp_path / "home") as hosts, Cluster(tmp_path, stores=4) as cluster:
        hosts.add([tmp_path / "one"])
        meta = yaml.safe_load((hosts.cluster_dir / "meta.yaml").read_text())
        port = int(cluster.pd_address.rpartition(":")[2])
        meta["topology"]["pd_servers"] = [{"host": "127.0.0.1", "client_port": port}]
        (hosts.cluster_dir / "meta.yaml").write_text(yaml.safe_dump(meta))
        (tmp_path / "work").mkdir()
        variables = {"HOME": str(hosts.home), "TIUP_HOME": "", "BKCTL_PD": "127.0.0.1:1"}
        options = "--topology", "prod", "--ssh-accept-new", "--work-dir", tmp_path / "work"
        done = bkctl("restore", "--storage", archive.repository, *options, env=variables)
        assert done.code == 0, done.stderr
        assert "through 1 host\n" in done.stdout
        assert cluster.contents() == archive.contents[1]
        assert cluster.is_normal
        assert not list((tmp_path / "work").iterdir())


@pytest.mark.thorough
def test_an_encrypted_chain_is_loaded_over_tls_and_read_back_despite_a_lost_host(
    archive, on_hosts, opened_here, no_waiting, tmp_path, monkeypatch
):
    cipher = make_cipher("aes128-ctr", KEY, None, lambda message: None)
    store, cuts = archive.repository.parent / "store", (0, MID_TS, END_TS)
    take_chain(store, tmp_path / "backups", cuts, sst_max_size=3000, cipher=cipher)
    encrypted, files = Archive(tmp_path / "backups", archive.contents), make_certificates(tmp_path)
    options = ["--crypter.method", "aes128-ctr", "--crypter.key", KEY, "--verify", "--json"]
    options += ["--ca", files.ca, "--cert", files.cert, "--key", files.key]
    real_send, sent = host_pool.HostPool._send, []

    def send(self, job, agent):
        sent.append(agent)
        real_send(self, job, agent)
        if len(sent) == 7:  # the first four jobs are checks
            with pytest.raises(WorkerDiedError, match="not running"):
                agent.ask(exit_agent)

    monkeypatch.setattr(host_pool.HostPool, "_send", send)
    with Cluster(tmp_path, stores=4, tls=files) as cluster:
        opened_here.clear()
        no_waiting(cluster, [])
        done = restore(encrypted, cluster, tmp_path, *on_hosts, *options)
        assert done.code == 0, done.stderr
        assert cluster.contents() == archive.contents[1]
    assert (done.document["through"], done.document["hosts"]) == ("hosts", ["127.0.0.1"])
    assert done.document["pairs_read_back"] == len(archive.contents[1])
    assert "continuing without this host" in done.stderr
    assert len(set(opened_here)) <= 4 < done.document["files"] / 2  # the key and the schemas


@pytest.mark.thorough
def test_a_corrupt_file_is_reported_and_the_restore_resumes_once_it_is_intact(
    archive, on_hosts, no_waiting, tmp_path
):
    copy = Archive(shutil.copytree(archive.repository, tmp_path / "backups"), archive.contents)
    with LocalStorage(copy.repository) as storage:
        files = BackupDir(storage, "b1").read_meta().files
    damaged = copy.repository / "b1" / min(files, key=lambda file: (file.cf, file.start_key)).name
    intact = damaged.read_bytes()
    damaged.write_bytes(intact[:40] + bytes([intact[40] ^ 1]) + intact[41:])
    with Cluster(tmp_path, stores=1) as cluster:
        failed = restore(copy, cluster, tmp_path, *on_hosts, "--json")
        assert (failed.code, bool(failed.stdout)) == (5, True), failed.stderr
        assert failed.document["through"] == "hosts"
        assert [damaged.name in each["file"] for each in failed.document["damages"]] == [True]
        assert cluster.is_normal
        damaged.write_bytes(intact)
        waits = no_waiting(cluster, [])
        done = restore(copy, cluster, tmp_path, *on_hosts, "--json", "--resume")
        assert done.code == 0, done.stderr
        assert (bool(waits), "until the earlier run's workers" in done.stderr) == (True, True)
        assert 0 < done.document["files_taken_up"] < done.document["files"]
        assert cluster.contents() == archive.contents[1]


@pytest.mark.thorough
def test_a_backup_that_the_hosts_lack_passes_through_this_machine(
    archive, on_hosts, tmp_path, monkeypatch
):
    monkeypatch.setattr(host_pool, "_fingerprints", lambda spec, names: dict.fromkeys(names, b"?"))
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(archive, cluster, tmp_path, *on_hosts, "--verify")
        assert done.code == 0, done.stderr
        assert "through this machine, because no host can read the backup" in done.stdout
        assert "is a different file on this host" in done.stderr
        assert cluster.contents() == archive.contents[1]


@pytest.mark.thorough
def test_tables_are_rewritten_on_the_hosts(made, on_hosts, tmp_path):
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        before = rows_of(cluster.contents())
        options = "--filter", "shop.orders", "--region-size", "1KiB", "--json"
        done = restore_tables(made, cluster, sql, *on_hosts, *options)
        assert (done.code, done.document["through"]) == (0, "hosts"), done.stderr
        assert [each["rows"] for each in done.document["tables"]] == [len(HANDLES)]
        expected = expected_orders(tidb.tables["shop", "orders"]["id"])
        assert rows_of(cluster.contents()) == before | expected


@pytest.mark.thorough
def test_the_hosts_copy_their_files_into_the_tasks_log(made, on_hosts, tmp_path):
    with in_use(made, tmp_path) as parts:
        site = Site(made, *parts)
        site.cluster.state.version = "8.5.8"
        task_log = Log(site, tmp_path / "log")
        task_log.assert_has_orders(done := site.restore(*on_hosts))
        assert done.document["through"] == "hosts"


@pytest.mark.thorough
def test_a_log_is_applied_to_a_chain_that_the_hosts_read(archive, on_hosts, opened_here, tmp_path):
    expected = dict(archive.contents[1])
    changed, deleted, *_ = sorted(key for key in expected if key.startswith(b"t"))
    new = row_key(500, 1)
    writer = LogWriter(tmp_path / "log", MID_TS + 1)
    writer.put(changed, b"long" * 100, END_TS + 1, END_TS + 10)
    writer.delete(deleted, END_TS + 1, END_TS + 10)
    writer.put(new, b"new", END_TS + 11, END_TS + 20)
    writer.put(new, b"too late", END_TS + 21, END_TS + 30)
    options = "--log", writer.finish(END_TS + 40), "--at", END_TS + 25, "--verify", "--json"
    expected |= {changed: b"long" * 100, new: b"new"}
    del expected[deleted]
    with Cluster(tmp_path, stores=1) as cluster:
        planned = restore(archive, cluster, tmp_path, *on_hosts, *options, "--dry-run")
        assert (planned.document["through"], cluster.contents()) == ("hosts", {})
        done = restore(archive, cluster, tmp_path, *on_hosts, *options)
        assert done.code == 0, done.stderr
        assert cluster.contents() == expected
    assert (done.document["through"], "--log" in done.document["through_reason"]) == ("hosts", True)
    assert done.document["pairs_read_back"] == len(expected)
    assert any(name.startswith("log-") for name in opened_here)  # by the relay


@pytest.mark.thorough
@pytest.mark.parametrize("version", some(API_V2, soak=(API_V1, API_V1TTL)))
def test_rawkv_data_at_the_root_of_a_storage_is_loaded_at_a_limited_rate(
    version, archives, on_hosts, tmp_path
):
    (meta,) = archives[version].repository.glob("*/backupmeta")
    options = "--verify", "--rate-limit", "10MiB", "--json"
    with Cluster(tmp_path, stores=1, is_raw=True, api_version=version) as cluster:
        done = restore(Archive(meta.parent, ({}, {})), cluster, tmp_path, *on_hosts, *options)
        assert (done.code, done.document["through"]) == (0, "hosts"), done.stderr
        assert cluster.raw_contents() == {b"r\0\0\0k": b"value"}


@pytest.mark.thorough
def test_a_host_that_was_cut_off_cannot_write_after_the_next_step_has_begun(
    archive, on_hosts, no_waiting, tmp_path, monkeypatch
):
    real_send, steps, lost = host_pool.HostPool._send, [], []

    def send(self, job, agent):
        if isinstance(job.job, HostJob):
            if not steps:
                agent.worker = replace(agent.worker, address="gone")
                lost.append(job.job)
            planned = job.job.argument.groups[0][-1]
            steps.append((planned.backup, planned.family))
        real_send(self, job, agent)

    monkeypatch.setattr(host_pool.HostPool, "_send", send)
    with Cluster(tmp_path, stores=1) as cluster:
        no_waiting(cluster, steps)
        done = restore(archive, cluster, tmp_path, *on_hosts, "--no-verify")
        assert done.code == 0, done.stderr
        assert cluster.contents() == archive.contents[1]
        answers = []
        run_host_job(replace(lost[0], work_dir=tmp_path), answers.append, lambda: False)
    assert "until the lost host's workers can no longer write" in done.stderr
    assert len(set(steps[: steps.index("wait")])) == 1
    assert "lease in PD has expired" in str(answers[0].as_error(""))


@pytest.mark.thorough
def test_a_host_needs_no_file_for_tls_and_refuses_another_cluster(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in the single file's Python
    files = make_certificates(tmp_path)
    tls = SentTls(pem=Tls(files.ca, files.cert, files.key).read())
    with Cluster(tmp_path, stores=1, tls=files) as cluster:
        target = Target(cluster.pd_address, 0, tls, LAYOUT, None, 1)
        with pytest.raises(ClusterError, match="not of cluster 0"):
            check_target(target)
    assert "PRIVATE KEY" not in repr(target)
