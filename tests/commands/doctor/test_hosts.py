"""Test `bkctl doctor --topology`, and the command that it prints."""

from __future__ import annotations

import pytest

from tests.support.console import bkctl
from tests.support.remote.commands import run
from tests.support.source.replicated_stores import ROWS, make_stores
from tests.support.ssh_hosts import SshHosts
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.thorough


def test_the_printed_command_rescues_a_cluster_with_a_host_down(tmp_path):
    *stores, down = make_stores(tmp_path)
    for path in (stores[0] / "db").glob("MANIFEST-*"):
        path.unlink()
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add(stores)
        hosts.add([down])
        hosts.stop(1)
        key = hosts.cluster_dir / "ssh" / "id_rsa"
        done = run(hosts, "doctor", "--storage", tmp_path / "to", "--ssh-key", key, "--json")
        assert done.code == 5, done.stderr
        advice = done.document
        assert [each["state"] for each in advice["stores"]] == ["damaged", "ok", "unreadable"]
        assert advice["stores"][0]["path"] == f"127.0.0.1:{stores[0]}"
        for option in ("--topology prod", f"--ssh-key {key}", "--recovery rebuild"):
            assert option in advice["command"]
        arguments = advice["arguments"][advice["arguments"].index("backup") :]
        environment = {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
        saved = bkctl(*arguments, "--json", env=environment)
    assert saved.code == advice["expected_exit_code"] == 0, saved.stderr
    assert dict(pairs_of(tmp_path / "to", saved.document["name"])) == ROWS
