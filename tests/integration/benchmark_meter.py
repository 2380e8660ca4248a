"""Divide a command's CPU time, reads and requests among its stages and processes.

`probe/sitecustomize.py` reports the stages, so this depends on none of bkctl's own figures. A stage
is a span of time, without the stages inside it. TiKV computes totals or checksums beside the scan.
"""

import ctypes
import os
import shlex
import threading
import time
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.oracles import ROOT

CONTROL, HOSTS, BACKUP_THREADS, WALL = "control", "hosts", "TiKV's backup threads", "wall"
OUTSIDE = "start and end"
_SET_CHILD_SUBREAPER, _EXIT_SECONDS = 36, 10


def probe_variables(home, machine=CONTROL):
    """Return the environment in which bkctl reports to the `Meter` of `home`."""
    return {
        "PYTHONPATH": str(ROOT / "tests/integration/probe"),
        "PYTHONSAFEPATH": "1",  # Another bkctl must not import the one in the working directory.
        "BENCHMARK_PIPE": str(home / "probe.pipe"),
        "BENCHMARK_MACHINE": machine,
    }


def install_on(hosts, program, home):
    """Have the hosts run `program`, which reports to the `Meter` of `home`."""
    variables = map("=".join, probe_variables(home, HOSTS).items())
    hosts.program.write_text(f'#!/bin/sh\nexec env {shlex.join([*variables, str(program)])} "$@"\n')


class Meter:
    """Measures what this process starts. `servers` has the process IDs of the servers by name.

    `stages` has the seconds of each stage: `WALL`, and the CPU time by server, `CONTROL`, `HOSTS`
    and `BACKUP_THREADS`. The hosts include this process, which is their SSH server.
    """

    def __init__(self, home, servers):
        self._pipe, self._servers = home / "probe.pipe", servers
        self.stages, self.reads, self.requests = (defaultdict(Counter) for _ in range(3))
        self._open, self._last = [OUTSIDE], Counter()

    @contextmanager
    def running(self):
        """Measure the block, which adds the `Measured` of its commands to the yielded list."""
        self._pipe.unlink(missing_ok=True)
        os.mkfifo(self._pipe)
        # A worker that outlives its parent then becomes a child of this process, and still counts.
        ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1)
        reader, runs, self._last = threading.Thread(target=self._follow), [], self.seconds()
        reader.start()
        try:
            with self._pipe.open("wb"):
                yield runs
                ended_at = time.monotonic()
                while self._has_workers() and time.monotonic() < ended_at + _EXIT_SECONDS:
                    time.sleep(0.05)
        finally:
            ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 0)
        reader.join()
        now, cpu = self.seconds(), sum(each.cpu for each in runs)
        now.update({CONTROL: cpu, HOSTS: -cpu, WALL: ended_at - now[WALL]})
        self._add(now)

    def seconds(self):
        """Return the time, and the CPU time so far. Commands that have ended count as `HOSTS`."""
        own, names = psutil.Process(), {pid: name for name, pid in self._servers.items()}
        found = Counter({WALL: time.monotonic(), HOSTS: sum(own.cpu_times()[:4])})
        for child in own.children():
            with suppress(psutil.NoSuchProcess):
                name = names.get(child.pid) or (CONTROL if _is_command(child) else HOSTS)
                for each in (child, *(() if child.pid in names else child.children(True))):
                    with suppress(psutil.NoSuchProcess):
                        found[name] += sum(each.cpu_times()[:4])
                for thread in child.threads() if name.startswith("tikv") else ():
                    with suppress(OSError):
                        if "bkwkr" in Path(f"/proc/{thread.id}/comm").read_text():
                            found[BACKUP_THREADS] += thread.user_time + thread.system_time
        return found

    def _has_workers(self):
        own = (e for e in psutil.Process().children() if e.pid not in self._servers.values())
        with suppress(psutil.NoSuchProcess):
            return any(each.status() != psutil.STATUS_ZOMBIE for each in own)
        return True

    def _follow(self):
        with self._pipe.open() as events:
            for kind, name, amount in (line.split("\t") for line in events):
                if kind == "request":
                    self.requests[self._open[-1]][name] += 1
                elif kind == "read":
                    self.reads[self._open[-1]].update({name: int(amount), "calls": 1})
                else:
                    self._add(self.seconds())
                    (self._open.append if kind == "enter" else self._open.remove)(name)

    def _add(self, now):
        self.stages[self._open[-1]].update({e: now[e] - self._last[e] for e in {*now, *self._last}})
        self._last = now


def _is_command(process):
    with suppress(psutil.ZombieProcess):
        return any(word.endswith("gauge.py") for word in process.cmdline())
    return False
