"""Finds the servers of a TiDB cluster on this machine, and measures their share of a command."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import psutil

from bkctl.bench.measure import Measured
from bkctl.clients.sql import SqlClient
from bkctl.errors import UsageError

KINDS = ("tikv", "tidb", "pd")

_IDLE_SECONDS = 5.0
_QUIET_CORES = 0.1
"""The servers are quiet if their load exceeds the idle load by no more than this."""
_PATIENCE_SECONDS = 30


@dataclass(frozen=True)
class Cost:
    """A command's own usage, and the CPU seconds that it added to each kind of server."""

    own: Measured
    servers: Mapping[str, float]

    @property
    def cpu(self) -> float:
        """The CPU seconds of all processes."""
        return self.own.cpu + sum(self.servers.values())


class LocalCluster:
    """The processes and settings of the cluster that a SQL session is connected to."""

    def __init__(self, sql: SqlClient) -> None:
        """Raise UsageError unless all servers run on this machine, and this user can see them."""
        self._sql = sql
        sockets = psutil.net_connections("tcp")
        pids = {each.laddr.port: each.pid for each in sockets if each.status == psutil.CONN_LISTEN}
        self._processes: dict[str, list[psutil.Process]] = {kind: [] for kind in KINDS}
        for kind, address in sql.rows("SELECT type, instance FROM information_schema.cluster_info"):
            pid = pids.get(int(address.rpartition(":")[2]))
            if kind not in KINDS or pid is None:
                raise UsageError(
                    f"cannot measure {kind} at {address}; use a cluster of only PD, TiKV and TiDB "
                    "that this user runs on this machine"
                )
            self._processes[kind].append(psutil.Process(pid))
        self._idle = dict.fromkeys(KINDS, 0.0)

    def tikv_setting(self, name: str) -> list[str]:
        """Return each store's value of a configuration key."""
        found = self._sql.rows("SHOW CONFIG WHERE type = 'tikv' AND name = %s", name)
        return [value for *_, value in sorted(found)]

    @contextmanager
    def without_background_jobs(self) -> Iterator[None]:
        """Turn off GC and automatic ANALYZE, whose work would be charged to either tool."""
        with ExitStack() as stack:
            for name in ("tidb_gc_enable", "tidb_enable_auto_analyze"):
                before = self._sql.rows(f"SELECT @@GLOBAL.{name}")[0][0]
                stack.callback(self._sql.rows, f"SET GLOBAL {name} = %s", before)
                self._sql.rows(f"SET GLOBAL {name} = OFF")
            yield

    def measure_idle_load(self) -> None:
        """Measure the load that `cost` subtracts, once the servers' load has stopped falling."""
        previous, load = float("inf"), sum(self._load(1).values())
        while load < previous - _QUIET_CORES:
            previous, load = load, sum(self._load(1).values())
        self._idle = self._load(_IDLE_SECONDS)

    def cost(self, run: Callable[[], Measured], aftermath: float) -> Cost:
        """Run a command, and return what it costs beyond the idle load.

        The servers' work counts for `aftermath` more seconds, and then until they are quiet.
        """
        self._wait_until_quiet()
        before, started_at = self._cpu_seconds(), time.monotonic()
        own = run()
        time.sleep(aftermath)
        self._wait_until_quiet()
        after, seconds = self._cpu_seconds(), time.monotonic() - started_at
        return Cost(own, {k: after[k] - before[k] - self._idle[k] * seconds for k in KINDS})

    def _wait_until_quiet(self) -> None:
        for _ in range(_PATIENCE_SECONDS):
            if sum(self._load(1).values()) <= sum(self._idle.values()) + _QUIET_CORES:
                return

    def _load(self, seconds: float) -> dict[str, float]:
        """Return the number of cores that each kind of server uses in the next seconds."""
        before = self._cpu_seconds()
        time.sleep(seconds)
        return {kind: (now - before[kind]) / seconds for kind, now in self._cpu_seconds().items()}

    def _cpu_seconds(self) -> dict[str, float]:
        return {
            kind: sum(sum(each.cpu_times()[:2]) for each in processes)
            for kind, processes in self._processes.items()
        }
