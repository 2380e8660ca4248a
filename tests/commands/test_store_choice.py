"""Test which of --topology and --db applies if they are set in different places."""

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
