"""Commands work in an unusable working directory, and for a user without a name."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys

import asyncssh
import pytest

from bkctl.process.host.surroundings import name_unknown_user
from tests.support.ssh_hosts import SshHosts
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS, opened


def test_ssh_works_for_a_user_without_a_name(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    name_unknown_user()
    assert asyncssh.SSHClientConnectionOptions(username="tidb", client_keys=None).username == "tidb"


@pytest.mark.thorough
@pytest.mark.parametrize("spoil", ["chmod 0 .", "chmod 0 ..", 'rmdir "$PWD"'])
def test_a_rescue_works_in_an_unusable_directory(tmp_path, spoil):
    # Without its capabilities, root is subject to permissions like any other user.
    limited = [] if os.getuid() else ["setpriv", "--bounding-set=-all", "--inh-caps=-all"]
    if limited and not shutil.which("setpriv"):
        pytest.skip("root needs setpriv")
    db, here = tmp_path / "store", tmp_path / "private" / "here"
    store, _ = opened(db)
    with store, store.batched():
        store.set_regions([(2, b"", b"", 3)])
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        tidb.insert(tidb.create_table("shop", "orders")["id"], 1, b"row")

    def run(*arguments, error=""):
        here.mkdir(parents=True, exist_ok=True)
        command = [*limited, sys.executable, "-m", "bkctl", *arguments, "--jobs", "2"]
        done = subprocess.run(
            ["sh", "-c", f'{spoil} && exec "$@"', "sh", *command],
            cwd=here,
            env={"PATH": os.environ["PATH"], "HOME": str(hosts.home)},
            capture_output=True,
            text=True,
            timeout=120,
        )
        for folder in filter(os.path.exists, (here.parent, here)):
            folder.chmod(0o700)
        assert (done.returncode, "Traceback" in done.stderr) == (bool(error), False), done.stderr
        assert error in done.stderr
        return done.stdout

    with SshHosts(tmp_path / "home") as hosts:
        hosts.add([db])
        run(*json.loads(run("doctor", "--db", db, "--json"))["arguments"])
        run("restore", "--storage", hosts.home / "rescued", "--to", tmp_path / "restored")
        # The remote workers cannot start without the path of the working directory.
        error = "working directory no longer exists" if "rmdir" in spoil else ""
        run(
            "export",
            "--topology",
            "prod",
            "--ssh-accept-new",
            "--to",
            tmp_path / "tables",
            error=error,
        )
