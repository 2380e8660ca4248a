"""Settings that are meant for scheduled jobs do not stop the commands for an emergency."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.console import bkctl
from tests.support.ssh_hosts import SshHosts
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS, opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

SHARED = """
metrics-file = "unmounted/bkctl.prom"
log-file = "unmounted/bkctl.log"
ca = "unmounted/ca.crt"
compression = "lz4"
"""


@pytest.fixture(autouse=True)
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    store, _ = opened(tmp_path / "store")
    with store, store.batched():
        store.set_regions([(2, b"", b"", 3)])
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        tidb.insert(tidb.create_table("shop", "orders")["id"], 1, b"row")
    Path("bkctl.toml").write_text(SHARED)


def test_a_rescue_works_from_the_doctor_to_the_restore():
    found = bkctl("doctor", "--db", "store", "--json")
    assert found.code == 0, found.stderr
    assert "continuing without the setting metrics-file from bkctl.toml" in found.stderr
    for command in (
        found.document["arguments"],
        ["list", "--storage", "rescued"],
        ["regions", "--db", "store"],
        ["restore", "--storage", "rescued", "--to", "restored"],
        ["export", "--db", "store", "--to", "tables"],
    ):
        done = bkctl(*command)
        assert done.code == 0, done.stderr


def test_the_doctor_examines_a_topology_without_the_certificates(tmp_path):
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add([tmp_path / "store"])
        env = {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
        found = bkctl("doctor", "--topology", "prod", "--ssh-accept-new", "--json", env=env)
    assert found.code == 0, found.stderr
    assert "ca" in found.document["arguments"][-1].split(",")


@pytest.mark.parametrize("name", ["metrics-file", "log-file"])
def test_a_setting_that_is_meant_for_the_command_must_work(name):
    setting = f'{name} = "unmounted/file"'
    for text, command in (
        ("", ["doctor", "--db", "store", f"--{name}", "unmounted/file"]),
        (f"[doctor]\n{setting}", ["doctor", "--db", "store"]),
        (setting, ["verify", "--storage", "."]),
    ):
        Path("bkctl.toml").write_text(text)
        done = bkctl(*command)
        assert (done.code, f"bkctl: --{name} unmounted/file" in done.stderr) == (2, True)
