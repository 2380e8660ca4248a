"""Run the temporary Dask worker on a store's host, for as long as its SSH session lasts.

The worker listens only on the loopback interface, and accepts only the TLS credentials of this run.
It exits when its standard input closes, which also happens if the coordinator is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import os
import select
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec import json

from bkctl.errors import BkctlError
from bkctl.process.folders import PrivateFolder
from bkctl.process.host.capacity import cores, free_memory
from bkctl.remote.topology import protocol
from bkctl.remote.topology.host_access import set_up_access
from bkctl.remote.topology.protocol import LOOPBACK, Greeting, WorkerSettings
from bkctl.store.datadir.log_cache import CACHE_VARIABLE

_CLOSING_SECONDS = 5.0
_HEARTBEAT_SECONDS = 10.0
_STDIN = 0


def main(required_modules: Sequence[str]) -> int:
    """Greet the coordinator, run a Dask worker with its settings, and return the exit code."""
    os.umask(0o077)
    missing = tuple(name for name in required_modules if not _is_installed(name))
    with socket.socket() as reservation:
        reservation.bind((LOOPBACK, 0))
        port, load = reservation.getsockname()[1], os.getloadavg()[0]
        greeting = Greeting(cores(), load, free_memory(), port, missing, sys.executable)
        _reply(json.encode(greeting).decode())
        line = _read_line()
    if not line:
        return 0
    settings = json.decode(line, type=WorkerSettings)
    os.environ.update(settings.environment)
    work_dir = None if settings.work_dir is None else Path(settings.work_dir)
    try:
        with PrivateFolder("bkctl-worker-", work_dir) as folder:
            os.environ[CACHE_VARIABLE] = str(folder)
            uses_tunnels = set_up_access(settings.name, settings.access, folder)
            ready = protocol.READY_WITH_TUNNELS if uses_tunnels else protocol.READY
            asyncio.run(_serve(settings, greeting.port, folder, ready))
    except (BkctlError, OSError, RuntimeError) as e:
        # The coordinator shows the last line of stderr as the reason why the worker exited.
        sys.stderr.write(f"{e.__cause__ or e}\n")
        return 1
    return 0


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # the parent package is missing
        return False


def _reply(text: str) -> None:
    sys.stdout.write(f"\n{protocol.PREFIX}{text}\n")
    sys.stdout.flush()


def _read_input() -> bytes:
    """Return the next bytes from the coordinator, or b"" if it has gone or has fallen silent."""
    if not select.select([_STDIN], [], [], protocol.SILENCE_SECONDS)[0]:
        return b""
    return os.read(_STDIN, 1 << 16)


def _read_line() -> bytes:
    """Return the coordinator's next line that is not a heartbeat, or b"" if it has gone."""
    received = b""
    while b"\n" not in received:
        if not (more := _read_input()):
            return b""
        received = (received + more).lstrip()
    return received.partition(b"\n")[0]


def _wait_until_disconnected() -> None:
    while _read_input():
        pass


async def _serve(settings: WorkerSettings, port: int, folder: Path, ready: str) -> None:
    from bkctl.remote.dask.scheduler import import_dask, run_in_daemon_thread
    from bkctl.remote.topology.credentials import dask_security

    disconnected = asyncio.wrap_future(run_in_daemon_thread(_wait_until_disconnected))
    distributed = import_dask("--topology", has_web_pages=False)
    worker: Any = _with_few_heartbeats(distributed.Worker)(
        f"tls://{LOOPBACK}:{settings.scheduler_port}",
        name=settings.name,
        security=dask_security(settings.credentials),
        protocol="tls",
        host=LOOPBACK,
        port=port,
        contact_address=f"tls://{LOOPBACK}:{settings.contact_port}",
        dashboard=False,
        dashboard_address=f"{LOOPBACK}:0",
        resources=settings.resources,
        # One more thread per store answers queries while all of the store's jobs are running.
        nthreads=sum(settings.resources.values()) + len(settings.resources),
        memory_limit=0,
        local_directory=str(folder),
    )
    sys.path.remove(worker.local_directory)  # Another user may own the work directory.
    running = asyncio.ensure_future(_run(worker, ready))
    await asyncio.wait([disconnected, running], return_when=asyncio.FIRST_COMPLETED)
    if running.done():
        running.result()
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(worker.close(executor_wait=False), _CLOSING_SECONDS)


def _with_few_heartbeats(base: Any) -> Any:
    """Return a subclass of Dask's worker that reports its metrics rarely, and not twice a second.

    Nothing uses the metrics, and SSH notices a lost host sooner than Dask does.
    """

    class Worker(base):  # type: ignore[misc]
        _next_heartbeat = 0.0

        async def heartbeat(self) -> None:
            if time.monotonic() >= self._next_heartbeat:
                self._next_heartbeat = time.monotonic() + _HEARTBEAT_SECONDS
                await super().heartbeat()

    return Worker


async def _run(worker: Any, ready: str) -> None:
    await worker
    worker.http_server.stop()  # Dask's HTTP server has no authentication
    _reply(ready)
    await worker.finished()
