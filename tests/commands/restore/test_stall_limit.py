"""The stall limit of a restore follows its real target."""

from contextlib import nullcontext

from msgspec.structs import replace

from bkctl.commands.restore import command
from bkctl.process.watchdog import WATCHDOG
from tests.support.console import bkctl


def test_a_configured_pd_leaves_the_limit_of_a_restore_into_a_directory(tmp_path):
    (config := tmp_path / "bkctl.toml").write_text('pd = "127.0.0.1:1"')
    bkctl("restore", "--config", config, "--storage", tmp_path, "--to", tmp_path / "to")
    assert WATCHDOG.limits_stalls


def test_the_pd_of_a_topology_lifts_the_limit(tmp_path, monkeypatch):
    def with_hosts(ctx, options):
        return replace(options, cluster=replace(options.cluster, pd="127.0.0.1:1")), object()

    monkeypatch.setattr(command, "with_target_hosts", with_hosts)
    monkeypatch.setattr(command, "host_workers", lambda *arguments: nullcontext())
    monkeypatch.setattr(command.EmptyCluster, "run", lambda *arguments: 0)
    assert bkctl("restore", "--storage", tmp_path, "--topology", "new").code == 0
    assert not WATCHDOG.limits_stalls
