"""Test that verify and export give the results of a local run when the hosts read the backup."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
from types import SimpleNamespace

import psutil
import pytest
from msgspec.structs import replace

from bkctl.commands.options.source import topology
from bkctl.process.host.priority import NICE
from bkctl.remote.dask import host_pool
from bkctl.remote.topology import executor
from bkctl.storage.local import LocalReader
from tests.remote.dask.stores import figures
from tests.storage.clouds import url_of
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import copy_real
from tests.support.console import bkctl
from tests.support.real_stores import require_real
from tests.support.remote.deployments import deployed
from tests.support.soak import IS_SOAK
from tests.tidb.made import index, number, row_key, row_v2
from tests.tidb.stores import START_TS, opened

pytestmark = pytest.mark.thorough
soak = pytest.mark.skipif(not IS_SOAK, reason="starts further workers through SSH")

KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "11" * 16
HOSTS = ["127.0.0.1"]
ON_HOSTS = {"through": "hosts", "hosts": HOSTS, "through_reason": ""}
TABLES, ROWS = 4, 300


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Create an encrypted chain of two backups, and a log backup of the changes between them.

    The second backup has a row without its index entry.
    """
    folder, chance = tmp_path_factory.mktemp("chain"), random.Random(1)
    store, tidb = opened(folder / "store")
    with store, store.batched():
        store.set_regions([(2, b"", b"", 3)])
        tidb.create_database("shop")
        ids = [tidb.create_table("shop", f"t{n}")["id"] for n in range(TABLES)]
        indexed = tidb.create_table("shop", "indexed", index_info=[index(1, "k")])["id"]
        for table_id in ids:
            for handle in range(ROWS):
                tidb.insert(table_id, handle, chance.randbytes(3000).hex().encode())
        times, log = [tidb.mark()], LogWriter(folder / "log", START_TS).without_filter()
        for table_id in (ids[0], indexed):
            tidb.insert(table_id, 1, b"changed")
            log.put(row_key(table_id, number(1)), row_v2({2: b"changed"}), tidb.ts, tidb.ts + 1)
        times.append(tidb.mark())
        log.finish(times[1])
    small = "--sst-max-size", "1MiB", "--jobs", 1
    for name, ts in zip(("full", "incr"), times, strict=True):
        to = "--storage", folder / "backups", "--name", name, "--end-ts", ts, *KEY
        done = bkctl("backup", "--db", folder / "store", *to, "--incremental", *small)
        assert done.code == 0, done.stderr
    return SimpleNamespace(backups=folder / "backups", log=folder / "log", store=folder / "store")


@pytest.fixture(scope="module")
def on_hosts(tmp_path_factory):
    """Two hosts whose stores are gone."""
    folder = tmp_path_factory.mktemp("hosts")
    with deployed(folder / "home", [folder / "gone-1", folder / "gone-2"]) as run:
        yield run


@pytest.fixture
def read_here(monkeypatch):
    """The lengths of the reads that this process makes in local storage, also for the relay."""
    lengths, read_at = [], LocalReader.read_at

    def counted(self, offset, length):
        data = read_at(self, offset, length)
        lengths.append(len(data))
        return data

    monkeypatch.setattr(LocalReader, "read_at", counted)
    return lengths


def size_of(folder):
    return sum(file.stat().st_size for file in folder.rglob("*.sst"))


def outcome(done):
    """Return the exit code and the JSON without the fields that may differ between runs."""
    documents = done.document if isinstance(done.document, list) else [done.document]
    varying = "seconds", "to", *ON_HOSTS

    def stable(document):
        bases = list(map(stable, document.get("bases", ())))
        return {k: v for k, v in document.items() if k not in varying} | {"bases": bases}

    return done.code, list(map(stable, documents))


def place_of(document):
    return {name: document[name] for name in ON_HOSTS}


def rows_in(folder):
    texts = (file.read_bytes() for file in folder.glob("*.csv"))
    return sorted(row for text in texts for row in text.splitlines()[1:])


def damaged_copy(made, tmp_path):
    copy = shutil.copytree(made.backups, tmp_path / "damaged")
    file = max((copy / "full").glob("*.sst"), key=lambda each: each.stat().st_size)
    with file.open("r+b") as stream:
        stream.seek(100_000)
        stream.write(b"damage")
    return copy


def test_verify_reads_on_the_hosts(made, on_hosts, read_here, tmp_path, monkeypatch):
    priorities, close = set(), host_pool.HostPool.close

    def note_priorities(pool):
        for process in on_hosts.processes.values():
            priorities.update(e.nice() for e in psutil.Process(process.pid).children(True))
        close(pool)

    monkeypatch.setattr(host_pool.HostPool, "close", note_priorities)
    verify = "verify", "--storage", made.backups, "--all", "--level", "rows", *KEY
    remote = on_hosts(*verify, "--no-against", "--work-dir", tmp_path)
    assert sum(read_here) < size_of(made.backups) / 10
    assert [each["status"] for each in remote.document] == ["ok", "inconsistent"], remote.stdout
    assert place_of(remote.document[1]) == ON_HOSTS
    assert max(priorities) >= NICE
    assert not list(tmp_path.glob("bkctl-staging-*"))
    assert outcome(remote) == outcome(bkctl(*verify, "--json"))


def test_a_corrupt_file_and_a_wrong_key_are_reported_alike(made, on_hosts, tmp_path):
    verify = "verify", "full", "--storage", damaged_copy(made, tmp_path), "--level", "deep"
    remote = on_hosts(*verify, *KEY, "--no-against")
    assert (remote.code, remote.document["hosts"]) == (5, HOSTS)
    assert outcome(remote) == outcome(bkctl(*verify, *KEY, "--json"))
    wrong = *KEY[:3], "22" * 16
    refused = on_hosts(*verify, *wrong, "--no-against")
    assert (refused.code, refused.stderr) == (2, bkctl(*verify, *wrong, "--json").stderr)


def test_the_hosts_read_with_any_key(made, on_hosts, tmp_path):
    keys = [*KEY[:2]]
    for name, key in ("new", "22" * 16), ("old", KEY[3]):
        (tmp_path / name).write_text(key)
        keys += "--crypter.key-file", tmp_path / name
    done = on_hosts("verify", "--storage", made.backups, "--level", "deep", *keys, "--no-against")
    assert done.code == 0, done.stderr
    assert '"through": "hosts"' in json.dumps(done.document)


def test_a_copy_on_the_hosts_is_not_taken_for_the_backup(made, on_hosts, tmp_path, monkeypatch):
    damaged, send = damaged_copy(made, tmp_path), host_pool.HostPool._opened_by

    def see_intact_copy(*arguments):
        return replace(send(*arguments), path=str(made.backups))

    monkeypatch.setattr(host_pool.HostPool, "_opened_by", see_intact_copy)
    done = on_hosts("verify", "full", "--storage", damaged, "--no-against")
    assert (done.code, done.document["hosts"]) == (5, [])
    assert "is a different file on this host" in done.document["through_reason"]
    assert "bkctl: the backup is read on this machine" in done.stderr


@pytest.mark.parametrize(
    "kind", ["csv", *(pytest.param(each, marks=soak) for each in ("sql", "parquet", "relayed"))]
)
def test_export_runs_on_the_hosts(made, on_hosts, read_here, tmp_path, monkeypatch, kind):
    if kind == "relayed":
        monkeypatch.setattr(executor, "_is_shared", lambda agent, folder: False)
    export = "export", "--storage", made.backups, *KEY, "--format", kind.replace("relayed", "csv")
    remote = on_hosts(*export, "--to", tmp_path / "remote")
    assert sum(read_here) < size_of(made.backups) / 10
    assert place_of(remote.document) == ON_HOSTS
    assert remote.document["rows"] == TABLES * ROWS + 1
    assert outcome(remote) == outcome(bkctl(*export, "--to", tmp_path / "local", "--json"))
    ours, theirs = (
        {file.name: file.read_bytes() for file in (tmp_path / name).glob("shop*")}
        for name in ("remote", "local")
    )
    assert ours == theirs


def test_repaired_files_are_read_on_this_machine(made, on_hosts, tmp_path):
    export = "export", "--storage", damaged_copy(made, tmp_path), *KEY, "--skip-damaged"
    remote = on_hosts(*export, "--to", tmp_path / "remote")
    assert (remote.code, remote.document["hosts"]) == (8, [])
    assert "repaired copies" in remote.document["through_reason"]
    assert outcome(remote) == outcome(bkctl(*export, "--to", tmp_path / "local", "--json"))


@soak
def test_a_corrupt_file_fails_an_export_alike(made, on_hosts, tmp_path):
    export = "export", "--storage", damaged_copy(made, tmp_path), *KEY
    remote = on_hosts(*export, "--to", tmp_path / "remote")
    assert (remote.code, remote.document["hosts"]) == (5, HOSTS)
    assert outcome(remote) == outcome(bkctl(*export, "--to", tmp_path / "local", "--json"))


@soak
def test_an_encrypted_backup_of_br_is_read_at_its_own_url(on_hosts, tmp_path):
    source = "--storage", copy_real(tmp_path / "br", "encrypted") / "encrypted"
    key_file = require_real("shop") / "backup.key"
    source += "--crypter.method", "aes256-ctr", "--crypter.key-file", key_file
    verified = on_hosts("verify", *source, "--level", "rows", "--no-against")
    exported = on_hosts("export", *source, "--to", tmp_path / "remote")
    assert place_of(verified.document) == place_of(exported.document) == ON_HOSTS
    assert outcome(verified) == outcome(bkctl("verify", *source, "--level", "rows", "--json"))
    local = bkctl("export", *source, "--to", tmp_path / "local", "--json")
    assert outcome(exported) == outcome(local)
    assert rows_in(tmp_path / "remote") == rows_in(tmp_path / "local") != []


@soak
def test_a_chain_is_merged_on_the_hosts(made, on_hosts, read_here, tmp_path):
    remote, local = (shutil.copytree(made.backups, tmp_path / name) for name in ("remote", "local"))
    merged = on_hosts("merge", "--storage", remote, "--name", "m", *KEY)
    assert (merged.code, place_of(merged.document)) == (0, ON_HOSTS), merged.stderr
    assert sum(read_here) < size_of(made.backups) / 10
    expected = bkctl("merge", "--storage", local, "--name", "m", *KEY, "--json")
    assert figures(merged.document) == figures(expected.document)
    assert bkctl("verify", "m", "--storage", remote, "--level", "deep", *KEY).code == 0


@soak
def test_a_log_is_compared_and_applied(made, on_hosts, read_here, tmp_path):
    source = "--storage", made.backups, "--log", made.log, *KEY
    verified = on_hosts("verify", *source, "--no-against")
    assert sum(read_here) < size_of(made.backups) / 8
    export = "export", "--filter", "shop.t*"
    exported = on_hosts(*export, "full", *source, "--to", tmp_path / "remote")
    assert verified.document[-1]["log_comparisons"]
    for place in (verified.document[-1], exported.document):
        assert (place["hosts"], "log" in place["through_reason"]) == (HOSTS, True)
    assert outcome(verified) == outcome(bkctl("verify", *source, "--json"))
    assert bkctl(*export, *source[:2], *KEY, "--to", tmp_path / "local").code == 0
    assert rows_in(tmp_path / "remote") == rows_in(tmp_path / "local")


@soak
def test_the_hosts_read_and_write_object_storage(made, endpoints, tmp_path):
    backups, out = url_of("s3", endpoints["s3"], "hosts"), url_of("gcs", endpoints["gcs"], "rows")
    assert bkctl("copy", made.backups, backups).code == 0
    with deployed(tmp_path / "home", [tmp_path / "gone"]) as run:
        exported = run("export", "--storage", backups, "--to", out, *KEY)
        verified = run("verify", "--storage", backups, "--level", "rows", *KEY, "--no-against")
    assert (exported.code, exported.document["rows"]) == (0, TABLES * ROWS + 1), exported.stderr
    assert verified.document["status"] == "inconsistent"
    for done in (exported, verified):
        assert place_of(done.document) == ON_HOSTS


def test_a_comparison_with_the_stores_needs_no_relay(made, read_here, tmp_path):
    with deployed(tmp_path / "home", [made.store]) as run:
        done = run("verify", "--storage", made.backups, *KEY)
    assert (done.code, done.document["differences"]["total"]) == (0, 0), done.stderr
    assert place_of(done.document) == ON_HOSTS
    assert sum(read_here) < size_of(made.backups) / 10


@pytest.mark.parametrize("command", ["export", pytest.param("verify", marks=soak)])
def test_the_work_of_a_lost_host_is_repeated(made, tmp_path, monkeypatch, command):
    own = {"export": ("--to", tmp_path / "remote"), "verify": ("--level", "deep", "--no-against")}
    send, sent = host_pool.HostPool._send, []

    def send_and_kill(pool, job, agent):
        sent.append(agent.store.id)
        if sent[-1] == 1 and sent.count(1) == 2:  # The first job checks the storage.
            for name in names if command == "export" else ():
                (job.task.staging / name).write_text("unfinished")
            os.kill(next(iter(run.processes.values())).pid, signal.SIGKILL)
        send(pool, job, agent)

    arguments = command, "full", "--storage", made.backups, *KEY
    local = bkctl(*arguments, *(each for each in own[command] if each != "--no-against"), "--json")
    if command == "export":
        (tmp_path / "remote").rename(tmp_path / "local")
    names = [file.name for file in (tmp_path / "local").glob("*.csv")]
    monkeypatch.setattr(host_pool.HostPool, "_send", send_and_kill)
    with deployed(tmp_path / "home", [tmp_path / "gone-1", tmp_path / "gone-2"]) as run:
        remote = run(*arguments, *own[command])
    assert "continuing without this host" in remote.stderr
    assert outcome(remote) == outcome(local)
    assert rows_in(tmp_path / "remote") == rows_in(tmp_path / "local")


def test_only_a_topology_on_the_command_line_moves_the_work(made, tmp_path, monkeypatch):
    monkeypatch.setattr(topology.TopologyOptions, "cluster", None)
    source, env = ("--storage", made.backups, *KEY, "--json"), {"BKCTL_TOPOLOGY": "lost"}
    for command in (["verify", "--no-against"], ["export", "full", "--to", "noop://"]):
        done = bkctl(*command, *source, env=env)
        assert (done.code, "through" in done.document) == (0, False), done.stderr
    both = bkctl("verify", *source, "--against", made.store, "--no-against")
    assert (both.code, "cannot be used together" in both.stderr) == (2, True)
