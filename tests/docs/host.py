"""Simulates the machine that the manual describes: a store, directories, a bucket, a cluster.

name in the manual          replacement in the tests
/var/lib/tikv               a small store in which a TiDB has written the table shop.orders
/var/lib/tikv with --pd     a copy of that store, which runs in a cluster of its own
regions.json                the store's region map, in the folder that commands run in
demo/store                  the store that `make demo` creates
/mnt/tikv1, 2, 3            the stores of a real TiDB cluster that was killed
--topology prod             a TiUP cluster with these stores, on one SSH host
/backups                    a repository with the backup of last night
/backups, /var, /srv ...    folders below the machine's own
gcs://bucket/               a bucket of fake-gcs-server
10.0.0.1:2379               the PD of an empty running cluster; 127.0.0.1:2379 of another
10.0.0.2:2379, :4000        the PD and the TiDB of a cluster in use, whose root has no password
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Self

from examples.make_shop import make_shop
from examples.tikv_store import TikvStore
from tests.docs.blocks import plain_commands
from tests.storage.servers import gcs_server
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.support.oracles import ROOT
from tests.support.real_stores import unpack
from tests.support.source.running_stores import write_raft_logs
from tests.support.ssh_hosts import SshHosts
from tests.tidb.living import LivingTidb
from tests.tidb.made import MadeTidb, number, row_key, table_info
from tests.tidb.stores import opened

# Before any timestamp that the pages name, and any clock.
_START_TS = 439_000_000_000_000_000
_PLACES = re.compile(r"(?<=local://)(?=/)|(?<![\w./-])(?=/(?:backups|etc|mnt|srv|var)\b)")
_BUCKET = re.compile(r"(gcs://bucket/[\w/-]+)")
_WARNING = re.compile(r"^bkctl: warning: .*", re.M)
_PDS = ("10.0.0.1:2379", "127.0.0.1:2379")
_WITH_PD = re.compile(r"--db /var/lib/tikv (.*)--pd \S+")
_IN_USE, _TIDB = "10.0.0.2:2379", "10.0.0.2:4000"


class Host:
    """The manual's simulated machine, which starts each server when a command first names it.

    The servers stop together with the machine. `warnings` has those that commands have printed.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._home, self._running = root / "root", root / "running"
        self._home.mkdir()
        self._stack = ExitStack()
        self._servers: dict[str, str] = {}
        self.warnings: list[str] = []
        (self._home / "examples").symlink_to(ROOT / "examples")
        (root / "bin").mkdir()
        for name, start in (("python", ""), ("bkctl", "-m bkctl")):
            program = root / "bin" / name
            program.write_text(f'#!/bin/sh\nexec {sys.executable} {start} "$@"\n')
            program.chmod(0o755)
        (root / "srv").mkdir()
        (root / "var" / "lib").mkdir(parents=True)
        _make_store(root / "var" / "lib" / "tikv", self._home / "regions.json")

    def run(self, text: str) -> str:
        """Run shell commands until one fails, and return its output, or "" if all succeed."""
        text = self._here(text)
        lines = [line for line in text.replace("\\\n", " ").splitlines() if line[:1] not in "#"]
        if all(line.startswith("bkctl ") for line in lines):
            # One by one, as most need no shell.
            return next(filter(None, map(self._run, lines)), "")
        return self._run(text)

    def output_of(self, text: str) -> str:
        """Run commands in a shell, and return their stdout and stderr. All of them must succeed."""
        shell = self._run_shell(self._here(text))
        assert shell.returncode == 0, f"{text}\n{shell.stdout}\n{shell.stderr}"
        return shell.stdout + shell.stderr

    def _run(self, text: str) -> str:
        commands = plain_commands(text)
        # --topology needs the home directory, and only another process sees a store's lock.
        if commands and "--topology" not in text and str(self._running) not in text:
            return self._run_here(commands)
        shell = self._run_shell(text)
        return f"{shell.stdout}\n{shell.stderr}" if shell.returncode else ""

    def _run_shell(self, text: str) -> subprocess.CompletedProcess[str]:
        kept = {name: text for name, text in os.environ.items() if not name.startswith("BKCTL_")}
        path = f"{self._root / 'bin'}{os.pathsep}{os.environ['PATH']}"
        shell = subprocess.run(
            ["sh", "-eu", "-c", text],
            cwd=self._home,
            env={**kept, "HOME": str(self._home), "PATH": path, "TMPDIR": str(self._root)},
            capture_output=True,
            text=True,
            timeout=300,
        )
        self.warnings += _WARNING.findall(shell.stderr)
        return shell

    def _run_here(self, commands: Iterable[Sequence[str]]) -> str:
        """Run bkctl commands in this process, which saves a second each; return as `run` does."""
        before = Path.cwd()
        os.chdir(self._home)
        try:
            for command in commands:
                own = {"TMPDIR": str(self._root), "XDG_STATE_HOME": str(self._home / "state")}
                done = bkctl(*command, env=own)
                self.warnings += _WARNING.findall(done.stderr)
                if done.code:
                    return f"{shlex.join(command)}:\n{done.stdout}\n{done.stderr}"
        finally:
            os.chdir(before)
        return ""

    def _here(self, text: str) -> str:
        """Return `text` with the manual's paths and addresses replaced by those of the test.

        Create the stores, backups and servers that it names, if they do not exist yet.
        """
        is_of_cluster = "--topology" in text
        if ("/mnt/tikv" in text or is_of_cluster) and not (self._root / "mnt").exists():
            unpack("shop", self._root / "mnt")
        if is_of_cluster and not (self._home / ".tiup").exists():
            hosts = self._stack.enter_context(SshHosts(self._home))
            hosts.add(sorted((self._root / "mnt").glob("tikv*")))
        if "demo/store" in text and not (self._home / "demo").exists():
            make_shop(self._home / "demo" / "store")
        if "local:///backups" in text and not (self._root / "backups").exists():
            _take_backup(self._root)
        text = _WITH_PD.sub(self._with_running_store, text)
        text = _PLACES.sub(str(self._root), text)
        if _BUCKET.search(text):
            endpoint = self._servers.get("gcs") or self._stack.enter_context(gcs_server())
            self._servers["gcs"] = endpoint
            text = _BUCKET.sub(rf"\1?endpoint={endpoint}", text)
        for place, pd in enumerate(_PDS):
            if pd in text and pd not in self._servers:
                empty = Cluster(self._root / f"cluster-{place}", version="8.5.7")
                cluster = self._stack.enter_context(empty)
                self._servers[pd] = cluster.pd_address
        if _TIDB in text and _TIDB not in self._servers:
            self._start_tidb()
        for told in (*_PDS, _IN_USE, _TIDB):
            text = text.replace(told, self._servers.get(told, told))
        return text

    def _with_running_store(self, options: re.Match[str]) -> str:
        """Return the `options` with a running copy of the store, and its own PD."""
        store = self._running / "store-1"
        if "running" not in self._servers:
            shutil.copytree(self._root / "var" / "lib" / "tikv", store)
            cluster = self._stack.enter_context(Cluster(self._running, stores=1, has_raft=True))
            write_raft_logs(cluster)
            self._servers["running"] = cluster.pd_address
        return f"--db {store} {options[1]}--pd {self._servers['running']}"

    def _start_tidb(self) -> None:
        """Start a fake cluster with a fake TiDB that can create tables like shop.orders."""
        folder = self._root / "in-use"
        opened(folder / "store-1")[0].close()
        cluster = self._stack.enter_context(Cluster(folder, stores=1))
        models = [table_info(0, name) for name in ("orders", "orders_yesterday")]
        tidb = LivingTidb(cluster, models)
        self._servers[_IN_USE] = cluster.pd_address
        self._servers[_TIDB] = self._stack.enter_context(SqlServer(tidb.answer)).address

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stack.__exit__(kind, error, trace)


def _make_store(path: Path, region_map: Path) -> None:
    with TikvStore(path) as store, store.batched():
        rows = [row_key(100, number(handle)) for handle in (0, 300, 600)]
        cuts = [b"", *rows, b""]
        store.set_regions([(2 + i, cuts[i], cuts[i + 1], 3) for i in range(len(cuts) - 1)])
        store.write_region_map(region_map)
        tidb = MadeTidb(store, _START_TS, first_id=98)
        tidb.create_database("shop")
        table_id = tidb.create_table("shop", "orders")["id"]
        assert table_id == 100
        for handle in range(0, 1000, 25):
            tidb.insert(table_id, handle, b"order %d" % handle * 20)


def _take_backup(root: Path) -> None:
    """Back up the sample store as of a day ago, into `root`/backups."""
    store, storage = root / "var" / "lib" / "tikv", root / "backups"
    done = bkctl(
        "backup", f"--db={store}", "--region-map=store", f"--storage={storage}", "--end-ts=-1d"
    )
    assert done.code == 0, done.stderr
