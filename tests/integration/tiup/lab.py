"""Deploy clusters with the real TiUP, on hosts that are made of namespaces (see hosts.sh)."""

import os
import shutil
import subprocess
from pathlib import Path

import pymysql
import pytest

from tests.integration.cluster import PANIC, wait_for
from tests.integration.sql import Session

_PROGRAMS = "tiup", "tiup-cluster", "pd-server", "tikv-server", "tidb-server"
_TOOLS = "sshd", "ssh-keygen", "sudo", "ip", "ss", "unshare", "nsenter"


class Lab:
    """A context manager for a control machine, and the hosts 10.0.0.1 to 10.0.0.4."""

    def __init__(self, directory, release):
        programs = [release.program(name) for name in _PROGRAMS]
        if os.geteuid() or not all(map(shutil.which, _TOOLS)):
            pytest.skip(f"TiUP's hosts need root, and {', '.join(_TOOLS)}")
        self.directory, self.home = directory, directory / "100/root/home/dba"
        (directory / "programs").mkdir()
        for program in programs:
            shutil.copy(program, directory / "programs")
        self._environment = {
            "PATH": os.environ["PATH"],
            "LAB": str(directory),
            "PROGRAMS": str(directory / "programs"),
            "VERSION": "v{}.{}.0".format(*release.version),
        }

    def __enter__(self):
        try:
            self.script("hosts.sh", "up", 4)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error):
        self.script("hosts.sh", "down")

    def script(self, name, *words, code=0):
        """Run one of the scripts beside this file, agree to its question, and return its output."""
        done = subprocess.run(
            [Path(__file__).with_name(name), *map(str, words)],
            env=self._environment,
            input="y\n",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=900,
        )
        print("$", *words, f"\n{done.stdout[-6000:]}")
        assert code in (None, done.returncode)
        return done.stdout

    def run(self, line, code=0):
        """Run a line in the login shell of the control machine's user, and return its output."""
        return self.script("hosts.sh", "dba", line, code=code)

    def assert_no_panic(self):
        for log in self.directory.glob("*/root/tidb-deploy/*/*/log/*.log"):
            assert not (panic := PANIC.search(log.read_bytes())), f"{log}: {panic[0][:1500]}"


class Deployment:
    """A deployed cluster with TiKV on each host, and with PD and TiDB on the first."""

    def __init__(self, lab, name, *hosts):
        self.lab, self.name, self.hosts = lab, name, hosts
        lab.script("deploy.sh", name, hosts[0], " ".join(map(str, hosts)))

    def start(self):
        self.lab.run(f"tiup cluster start {self.name}")

    def kill(self, hosts=None):
        """Kill every process of the hosts (all by default)."""
        for host in hosts or self.hosts:
            self.lab.script("hosts.sh", "off", host)

    def destroy(self):
        self.lab.assert_no_panic()
        self.lab.run(f"tiup cluster destroy {self.name} --yes")

    def sql(self):
        """Connect through TiDB's socket file, because the hosts' network is closed."""

        def connect():
            try:
                return Session(self.lab.directory / f"{self.hosts[0]}/root/tmp/tidb-4000.sock")
            except pymysql.OperationalError:
                return None

        return self.wait_for("TiDB", connect)

    def wait_for(self, what, is_ready):
        return wait_for(what, is_ready, self.lab.assert_no_panic, self.lab.directory)
