"""Test which of --topology, --db and --storage is read if they are set in different places."""

from __future__ import annotations

import pytest

from tests.support.console import bkctl

COMMANDS = ("backup", "ranges", "export")


def run(tmp_path, command, configured, *typed, env=None):
    config = tmp_path / "bkctl.toml"
    config.write_text("".join(f'{name} = "{tmp_path}/no-{name}"\n' for name in configured))
    target = {"backup": ["--storage", tmp_path / "to"], "export": ["--to", tmp_path / "to"]}
    done = bkctl(command, "--config", config, *target.get(command, ()), *typed, env=env)
    assert done.code == 2
    return done.stderr


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("name", ["db", "topology"])
def test_the_command_line_overrides_the_configuration_file(tmp_path, command, name):
    typed = tmp_path / "typed"
    assert str(typed) in run(tmp_path, command, ["db", "topology"], f"--{name}", typed)


def test_the_environment_overrides_the_configuration_file(tmp_path):
    env = {"BKCTL_TOPOLOGY": str(tmp_path / "variable")}
    assert env["BKCTL_TOPOLOGY"] in run(tmp_path, "backup", ["db", "raft-dir"], env=env)


def test_options_from_the_same_place_conflict(tmp_path):
    assert "cannot be used with --topology" in run(tmp_path, "backup", ["db", "topology"])


def test_a_region_map_file_needs_no_configured_topology(tmp_path):
    typed = tmp_path / "map.json"
    assert str(typed) in run(tmp_path, "ranges", ["topology"], "--region-map", typed)


@pytest.mark.parametrize(
    ("configured", "typed", "read"),
    [
        (["db", "topology"], "storage", "typed-storage"),
        (["storage"], "db", "typed-db"),
        (["storage"], "topology", "typed-topology"),
        (["storage", "db"], None, "no-storage"),
        (["storage", "topology"], None, "no-storage"),
        (["db"], None, "no-db"),
        (["topology"], None, "no-topology"),
    ],
)
def test_the_source_of_an_export(tmp_path, configured, typed, read):
    (tmp_path / "no-storage").mkdir()
    (tmp_path / "typed-storage").mkdir()
    arguments = [f"--{typed}", tmp_path / f"typed-{typed}"] if typed else []
    assert str(tmp_path / read) in run(tmp_path, "export", configured, *arguments)


@pytest.mark.parametrize(
    ("configured", "refused", "source"),
    [(["storage"], ["--fill-from", "old"], "stores"), ([], ["--storage", "a", "--raw"], "backups")],
)
def test_only_a_typed_storage_makes_a_topology_export_a_backup(
    tmp_path, configured, refused, source
):
    told = run(tmp_path, "export", configured, "--topology", tmp_path / "typed", *refused)
    assert f"does not apply to an export from {source}" in told
