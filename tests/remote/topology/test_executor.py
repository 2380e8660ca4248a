"""Test the commands with --topology against real stores on simulated SSH hosts."""

from __future__ import annotations

import os
import random
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import asyncssh
import psutil
import pytest
import yaml

from bkctl.commands.options.source import topology
from bkctl.remote.dask import open_stores
from bkctl.remote.dask.remote import RemoteAgent
from bkctl.remote.topology import executor
from examples.tikv_store import TikvStore
from tests.cluster import writes
from tests.cluster.stores import write_rocksdb
from tests.remote.dask.machines import await_that
from tests.remote.dask.stores import figures, window_options
from tests.support.console import bkctl
from tests.support.raft.replicas import VOTERS, left_of, region_of
from tests.support.real_stores import truth, unpack
from tests.support.remote.commands import run
from tests.support.source.replicated_stores import END_TS, KEYS, make_stores
from tests.support.ssh_hosts import SshHosts
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS, opened

pytestmark = pytest.mark.thorough


@pytest.fixture
def hosts(tmp_path):
    with SshHosts(tmp_path / "home") as found:
        yield found


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    return unpack("txn-three", tmp_path_factory.mktemp("it's $(true) `here`"))


def test_a_backup_needs_only_a_quorum_and_no_shared_directory(hosts, stores, tmp_path, monkeypatch):
    monkeypatch.setattr(executor, "_is_shared", lambda agent, folder: False)
    hosts.add([*stores[:2], tmp_path / "missing"])
    down_port = hosts.add(stores[2:])
    hosts.stop(1)
    window, storage = truth("txn-three")["windows"][0], ["--storage", tmp_path / "backups"]
    meta = yaml.safe_load((hosts.cluster_dir / "meta.yaml").read_text())
    meta["topology"]["pd_servers"] = [{"host": "127.0.0.1", "client_port": down_port}]
    (hosts.cluster_dir / "meta.yaml").write_text(yaml.safe_dump(meta))
    done = run(hosts, "backup", *storage, *window_options(window), "--json", "--warnings-only")
    assert done.code == 0, done.stderr
    assert figures(done.document) == figures(window)
    assert f"host 127.0.0.1:{down_port} is down" in done.stderr
    assert "warning: store" not in done.stderr
    assert "PD" not in done.stderr  # No TiKV is running.
    assert "tiup cluster stop" not in done.stderr
    assert all(line.startswith("bkctl: warning: ") for line in done.stderr.splitlines())
    assert "TiKV 127.0.0.1:20162: " in done.stderr
    assert not any(str(stores[0].parent) in command for command in hosts.commands)
    assert [process.returncode for process in hosts.processes.values()] == [0]

    compared = run(hosts, "verify", *storage, "--level", "deep", "--json", "--against")
    assert compared.code == 0, compared.stderr
    assert compared.document["differences"]["total"] == 0


def test_a_running_store_without_pd_causes_one_warning(hosts, tmp_path):
    with TikvStore(tmp_path / "store") as store, socket.socket() as closed:
        store.set_regions([(2, b"", b"", 5)])
        store.must_prewrite_put(b"key", b"value", b"key", 10)
        store.must_commit(b"key", 10, 11)
        closed.bind(("127.0.0.1", 0))
        hosts.add([store.path])
        meta = yaml.safe_load((hosts.cluster_dir / "meta.yaml").read_text())
        pd = {"host": "127.0.0.1", "client_port": closed.getsockname()[1]}
        meta["topology"]["pd_servers"] = [pd]
        (hosts.cluster_dir / "meta.yaml").write_text(yaml.safe_dump(meta))
        done = run(hosts, "backup", "--storage", tmp_path / "backups", "--warnings-only")
    assert (done.code, done.stderr.count("continuing without PD")) == (0, 1), done.stderr


def assert_exports_one_table(hosts, store_dir, output):
    """Add a host with a store of two tables, and export one of them."""
    store, _ = opened(store_dir)
    with store, store.batched():
        store.set_regions([(2, b"", b"", 3)])
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        for name in ("orders", "other"):
            table_id = tidb.create_table("shop", name)["id"]
            for handle in range(5):
                tidb.insert(table_id, handle, name.encode())
    hosts.add([store_dir])
    done = run(hosts, "export", "--to", output, "--filter", "shop.orders")
    assert done.code == 0, done.stderr
    (rows,) = output.glob("*.csv")
    assert rows.read_text().count("orders") == 5


def test_tables_are_selected_and_exported_on_the_hosts(hosts, tmp_path, monkeypatch):
    monkeypatch.setattr(executor, "_is_shared", lambda agent, folder: False)
    assert_exports_one_table(hosts, tmp_path / "store", tmp_path / "out")


def test_hosts_need_no_file_of_the_control_machine(hosts, tmp_path, monkeypatch):
    control = tmp_path / "control"
    control.mkdir()
    hosts.hide(control)
    monkeypatch.setattr(tempfile, "tempdir", str(control))
    assert_exports_one_table(hosts, tmp_path / "store", control / "out")


def test_host_keys_are_checked_before_anything_runs(hosts, tmp_path):
    port = hosts.add([tmp_path])
    refused = run(hosts, "ranges", accepts_new=False)
    assert refused.code == 2
    assert "--ssh-accept-new" in refused.stderr

    other = hosts.add([tmp_path / "other"])
    assert run(hosts, "ranges", "--remote-bkctl", "/nonexistent").code == 2
    known = hosts.home / ".ssh" / "known_hosts"
    text = known.read_text().replace(f":{port} ", ":x ").replace(f":{other} ", f":{port} ")
    known.write_text(text.replace(":x ", f":{other} "))
    hosts.commands.clear()
    changed = run(hosts, "ranges")
    assert changed.code == 2
    assert "differs from the one in" in changed.stderr
    assert not hosts.commands


def test_a_new_host_is_skipped_and_its_key_is_not_accepted(hosts, tmp_path):
    hosts.add(make_stores(tmp_path))
    assert run(hosts, "ranges").code == 0
    port = hosts.add([tmp_path / "new"])
    done = run(hosts, "ranges", accepts_new=False)
    assert (done.code, done.stderr.count("--ssh-accept-new")) == (0, 1), done.stderr
    assert f":{port} " not in (hosts.home / ".ssh" / "known_hosts").read_text()


def test_a_reinstalled_host_is_left_out_but_a_quorum_is_required(hosts, tmp_path, monkeypatch):
    ports = [hosts.add([store]) for store in make_stores(tmp_path)]
    (hosts.home / ".ssh").mkdir()
    old_key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
    (hosts.home / ".ssh" / "known_hosts").write_text(f"[127.0.0.1]:{ports[2]} {old_key}")
    backup = "backup", "--storage", tmp_path / "to", "--end-ts", END_TS, "--json"
    file = hosts.cluster_dir / "meta.yaml"
    file.write_text(file.read_text().replace("port: 20162", "port: 20162\n    offline: true"))
    done = run(hosts, *backup, "--name", "without-pd")
    assert (done.code, "it is being scaled in" in done.stderr) == (0, True), done.stderr
    monkeypatch.setattr(topology, "_draining_stores", lambda *_: ())
    done = run(hosts, *backup)
    assert (done.code, done.document["total_kvs"]) == (0, len(KEYS)), done.stderr
    assert "skipping TiKV 127.0.0.1:20162" in done.stderr
    assert set(hosts.processes) == set(ports[:2])

    monkeypatch.setattr(topology, "_draining_stores", lambda *_: {"127.0.0.1:20162"})
    refused = run(hosts, *backup, "--name", "alone", "--exclude-host", "127.0.0.1:20161")
    assert refused.code != 0
    assert "it is being scaled in, and its SSH host key differs" in refused.stderr
    assert "--allow-minority" in refused.stderr


def test_hosts_without_this_version_are_all_named(hosts, tmp_path):
    ports = [hosts.add([tmp_path / name]) for name in "ab"]
    hosts.program.write_text("#!/bin/sh\necho bkctl 0.1.0\n")
    done = run(hosts, "backup", "--storage", tmp_path / "to", "--remote-bkctl", "bkctl")
    assert done.code == 2
    assert all(f"127.0.0.1:{port}" in done.stderr for port in ports)
    assert "it has bkctl 0.1.0" in done.stderr
    assert "pip install" in done.stderr
    assert not (tmp_path / "to").exists()


def test_a_refused_login_names_the_user(hosts, tmp_path):
    hosts.add([tmp_path])
    (hosts.cluster_dir / "ssh" / "id_rsa").unlink()
    done = run(hosts, "ranges")
    assert done.code == 2
    assert "refused the login of user tidb" in done.stderr


def test_a_host_that_forbids_tunnels_is_named(hosts, tmp_path):
    hosts.add([tmp_path], allows_forwarding=False)
    done = run(hosts, "ranges")
    assert done.code == 2
    assert "AllowTcpForwarding" in done.stderr


def test_workers_need_credentials_and_end_with_a_killed_coordinator(hosts, stores, tmp_path):
    port = hosts.add(stores[:2])
    command = [sys.executable, "-m", "bkctl", "backup", "--topology", str(hosts.cluster_dir)]
    command += ["--ssh-accept-new", "--ssh-known-hosts", str(tmp_path / "known")]
    command += ["--storage", str(tmp_path / "to"), "--rate-limit", "4KiB"]
    command += map(str, window_options(truth("txn-three")["windows"][0]))
    environment = {**os.environ, "HOME": str(hosts.home)}
    with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as coordinator:
        try:
            await_that(lambda: any((tmp_path / "to").rglob("*.sst*")), coordinator)
            worker = psutil.Process(hosts.processes[port].pid)
            on_host = [worker, *worker.children(recursive=True)]
            (address,) = (
                connection.laddr
                for process in on_host
                for connection in process.net_connections()
                if connection.status == psutil.CONN_LISTEN
            )
            assert address.ip == "127.0.0.1"
            assert not answers_without_credentials(address)
        finally:
            coordinator.kill()
    await_that(lambda: not any(map(is_running, on_host)))
    assert not list((tmp_path / "to").rglob("backupmeta"))


def make_dead_cluster(folder: Path) -> None:
    """Create three stopped stores that replicate one Region; the last has the longest Raft log."""
    rng = random.Random(1)
    log = [(6, writes.a_write(rng, key, 100 + place)) for place, key in enumerate(writes.KEYS)]
    for place in (1, 2, 3):
        entries = [(6, None), *log[: 8 * place]]
        left = left_of(folder.with_name("left"), place, region_of(*VOTERS), entries)
        write_rocksdb(left)
        folder.mkdir(exist_ok=True)
        left.folder.rename(folder / f"tikv{place}")


def test_ranges_of_a_host_that_dies_are_read_from_the_others(hosts, tmp_path, monkeypatch):
    make_dead_cluster(tmp_path / "mnt")
    *older, newest = sorted((tmp_path / "mnt").iterdir())
    hosts.add(older)
    port = hosts.add([newest])
    send = executor.TopologyExecutor._send

    def kill_and_send(self, job, agent):
        if agent.store.id == 3 and hosts.processes[port].returncode is None:
            os.kill(hosts.processes[port].pid, signal.SIGKILL)
        send(self, job, agent)

    monkeypatch.setattr(executor.TopologyExecutor, "_send", kill_and_send)
    done = run(hosts, "backup", "--storage", tmp_path / "to", "--json", "--group-readable")
    assert done.code == 0, done.stderr
    assert {file.stat().st_mode & 0o077 for file in (tmp_path / "to").rglob("*.sst")} == {0o040}
    assert "the connection to its host was lost; continuing" in done.stderr
    local = bkctl("backup", "--db", *older, "--storage", tmp_path / "local", "--json")
    assert figures(done.document) == figures(local.document)


@pytest.mark.parametrize("question", ["find_changes", "blocking_locks"])
def test_a_host_that_dies_during_planning_is_left_out(hosts, tmp_path, monkeypatch, question):
    *others, last = make_stores(tmp_path)
    hosts.add(others)
    port = hosts.add([last])
    ask = RemoteAgent.ask

    def kill_and_ask(agent, method, *arguments):
        is_running = hosts.processes[port].returncode is None
        function = arguments[0] if method.__name__ == "run_on_host" else method
        if (agent.store.id, function.__name__) == (3, question) and is_running:
            os.kill(hosts.processes[port].pid, signal.SIGKILL)
        return ask(agent, method, *arguments)

    monkeypatch.setattr(RemoteAgent, "ask", kill_and_ask)
    from_last = partial(open_stores.spread_over_stores, preferred_store=3)
    monkeypatch.setattr(open_stores, "spread_over_stores", from_last)
    options = "--start-ts", 5, "--end-ts", END_TS, "--resolve-locks", "--warnings-only"
    done = run(hosts, "backup", "--storage", tmp_path / "to", *options, "--json")
    assert (done.code, done.document["total_kvs"]) == (0, len(KEYS)), done.stderr
    assert "its host was lost; continuing without this store" in done.stderr


def answers_without_credentials(address):

    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with context.wrap_socket(socket.create_connection(tuple(address), 30)) as connection:
            return bool(connection.recv(1))
    except (ssl.SSLError, ConnectionError):
        return False


def is_running(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
