"""Tests which source of changes the options select."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import psutil
import pytest

from bkctl.commands.history import sources
from bkctl.commands.options.source.topology import TopologyOptions
from bkctl.errors import UsageError
from bkctl.history.model import KeyHistory, Version
from bkctl.mvcc.format.keys import versioned_key
from bkctl.remote.topology import executor
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.soak import IS_SOAK
from tests.support.source.replicated_stores import KEYS, ROWS, corrupt, make_stores
from tests.support.ssh_hosts import SshHosts
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "no source of changes"),
        (("--db", "a", "--storage", "b"), "--db and --storage cannot be used together"),
        (("--db", "a", "--log", "b"), "--db and --log cannot be used together"),
        (("--topology", "a", "--storage", "b"), "--topology and --storage cannot be used together"),
        (("--topology", "a", "--db", "b"), "--db cannot be used with --topology"),
        (("--log", "a"), "--log requires --storage"),
        (("--pd", "unused", "--storage", "b"), "cannot be used together without --log"),
    ],
)
def test_conflicting_options_are_refused(args: tuple[str, ...], message: str) -> None:
    outcome = bkctl("changes", "--start-ts", "-1h", *args)
    assert outcome.code == 2
    assert message in outcome.stderr


def test_the_command_line_overrides_a_configured_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with TikvStore(tmp_path / "store") as store:
        start_ts = MadeTidb(store, START_TS).mark()
    (tmp_path / "empty").mkdir()
    monkeypatch.setenv("BKCTL_STORAGE", str(tmp_path / "empty"))
    monkeypatch.setenv("BKCTL_DB", str(tmp_path / "store"))
    changes = "changes", "--start-ts", start_ts
    assert bkctl(*changes, "--db", tmp_path / "store").code == 0
    assert "backup" in bkctl(*changes, "--storage", tmp_path / "empty").stderr
    refused = bkctl(*changes, "--db", tmp_path / "store", "--gc-safe-point", start_ts + 1)
    assert refused.code == 2
    assert f"the GC safe point is {start_ts + 1}" in refused.stderr


@pytest.mark.parametrize(
    ("configured", "typed", "expected"),
    [
        ("", ("--pd", "a"), "_cluster_history"),
        ("", ("--storage", "a"), "_backup_history"),
        ("", ("--storage", "a", "--log", "b", "--pd", "c"), "_log_history"),
        ("", ("--db", "a"), "_store_history ['a'] None"),
        ('pd = "a"', (), "_cluster_history"),
        ('storage = "a"', (), "_backup_history"),
        ('db = "a"', (), "_store_history ['a'] None"),
        ("", (), "_store_history None prod"),
        ('db = "a"\nstorage = "b"', ("--topology", "test"), "_store_history None test"),
        ("", ("--topology", "test", "--pd", "a"), "_store_history None test"),
    ],
)
def test_a_configured_topology_is_only_the_last_choice(
    configured: str,
    typed: tuple[str, ...],
    expected: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(name: str, found: sources.HistorySources, *_: object) -> None:
        raise UsageError(f"{name} {found.db} {found.hosts.topology}")

    for name in ("_cluster_history", "_backup_history", "_log_history", "_store_history"):
        monkeypatch.setattr(sources, name, partial(refuse, name))
    config = tmp_path / "bkctl.toml"
    config.write_text(f'topology = "prod"\n{configured}\n')
    assert expected in bkctl("changes", "--config", config, "--start-ts", "-1h", *typed).stderr


@pytest.mark.thorough
def test_stores_are_read_on_their_hosts_although_one_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(executor, "_is_shared", lambda agent, folder: False)
    monkeypatch.setattr(executor, "_GRACE_SECONDS", 0)
    deletes = {("write", versioned_key(key, 40)): b"D\x1e" for key in KEYS[::2]}
    paths = make_stores(tmp_path, deletes, deletes, deletes)
    if IS_SOAK:
        corrupt(paths[1], "write", KEYS[12])
        corrupt(paths[2], "write", KEYS[16])
    with SshHosts(tmp_path / "home") as hosts:
        port = hosts.add(paths[:1])
        hosts.add(paths[1:])
        for name, value in {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}.items():
            monkeypatch.setenv(name, value)
        options = TopologyOptions(topology="prod", ssh_accept_new=True)
        with sources.open_history(sources.HistorySources(hosts=options), 25, None) as history:
            found = list(history.changed(b"", KEYS[5]))
            hosts.stop(0)
            worker = psutil.Process(hosts.processes[port].pid)
            for process in (*worker.children(recursive=True), worker):
                process.kill()
            found += history.changed(KEYS[5], KEYS[9])
            found += history.changed(KEYS[9], b"")
    assert found == [KeyHistory(key, ROWS[key], [Version(40, 30, None)]) for key in KEYS[::2]]
    assert "warning: TiKV 127.0.0.1:20160: " in capsys.readouterr().err
