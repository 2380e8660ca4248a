"""Wrap a Dask client: list workers, submit tasks to one worker, receive events and detect losses.

Source: distributed's Client (`submit`, `run`, `subscribe_topic`, `scheduler_info`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import pickle
import pkgutil
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from functools import partial
from typing import Any
from uuid import uuid4

from msgspec import Struct

from bkctl import __version__
from bkctl.errors import (
    BkctlError,
    CancelledError,
    ReaderLostError,
    UsageError,
    WorkerDiedError,
    missing_library,
)
from bkctl.process import phases, progress, watchdog
from bkctl.process.host.priority import are_workers_starved
from bkctl.remote.dask import bridge

_CONNECT_SECONDS = 15.0
_CALL_SECONDS = 30.0
_PROGRESS_CHECKS = 30
_LOOK_SECONDS = 1.0
_ANSWER_SECONDS = 0.5
RESOURCE = "store-"
# These measurements only feed Dask's web pages, and keep an idle process busy.
_WITHOUT_DIAGNOSTICS = {
    "distributed.worker.profile.enabled": False,
    "distributed.admin.tick.interval": "1s",
    "distributed.admin.system-monitor.interval": "10s",
    "distributed.admin.system-monitor.gil.enabled": False,
}


class DaskWorker(Struct, frozen=True):
    """A Dask worker that can read TiKV stores.

    `slots` maps the ID of each such store to the number of backup jobs that the worker can run on
    it at once.
    """

    address: str
    name: str
    host: str
    slots: Mapping[int, int]

    def __str__(self) -> str:
        return self.address if self.name == self.address else f"{self.name} ({self.address})"


class WorkerLostError(ReaderLostError):
    """A Dask worker was lost, together with its running tasks."""


class Scheduler:
    """A thread-safe connection to a Dask scheduler, used as a context manager.

    `present` are the addresses of all workers, refreshed every second. `workers` are those that
    declare store resources.
    """

    def __init__(self, address: str, security: Any = None) -> None:
        """Connect to `address` (tcp:// or tls://); raise UsageError if that fails.

        `security` replaces the TLS settings in Dask's configuration.
        """
        self.address = address
        self.present: frozenset[str] = frozenset()
        self.workers: tuple[DaskWorker, ...] = ()
        self.host_names: dict[str, str] = {}
        self._client = _connected(address, security)
        self._ended = threading.Event()
        run_in_daemon_thread(self._watch)

    def __enter__(self) -> Scheduler:
        return self

    def __exit__(self, *_: object) -> None:
        """Disconnect, so that Dask drops this client's tasks and remote processes."""
        self._ended.set()
        with contextlib.suppress(Exception), _silence():
            self._client.close(timeout=_LOOK_SECONDS * 5)

    @property
    def is_lost(self) -> bool:
        """Whether the connection to the Dask scheduler has broken, which ends all remote work."""
        return bool(self._client.status != "running")

    def look(self) -> None:
        """Fetch the current list of Dask workers from the scheduler, and store it in this object.

        Raise WorkerDiedError if the scheduler does not answer.
        """
        try:
            found = self._client.scheduler_info(n_workers=-1)["workers"]
        except Exception as e:  # noqa: BLE001
            raise WorkerDiedError(
                f"the Dask scheduler {self.address} does not answer ({type(e).__name__})",
                remedy="check that it is running",
            ) from None
        workers = []
        for address, info in found.items():
            slots = _slots(info.get("resources") or {}, int(info["nthreads"]))
            if slots and info.get("status") == "running":
                workers.append(DaskWorker(address, str(info["name"]), str(info["host"]), slots))
        self.present, self.workers = frozenset(found), tuple(workers)

    def _watch(self) -> None:
        steps: dict[str, Any] = {}
        asked_at = time.monotonic()
        while not self._ended.wait(_LOOK_SECONDS):
            with contextlib.suppress(WorkerDiedError):  # callers detect this through `is_lost`
                self.look()
            if time.monotonic() - asked_at >= watchdog.STALL_SECONDS / _PROGRESS_CHECKS:
                asked_at = time.monotonic()
                for worker in self.workers:  # One silent host must not hide the others' progress.
                    run_in_daemon_thread(partial(self._count_progress, worker.address, steps))

    def _count_progress(self, worker: str, steps: dict[str, Any]) -> None:
        count = self.run([worker], progress.steps).get(worker)
        if isinstance(count, int) and count != steps.get(worker, 0):
            steps[worker] = count
            progress.made()

    def subscribe(self, handler: Callable[[Any], None]) -> str:
        """Subscribe to a new Dask event topic, and return the topic's name.

        Each event is unpickled and passed to `handler` in another thread. A task's events are
        delivered before the callbacks of its future are called.
        """
        topic = f"bkctl-{uuid4().hex}"
        self._client.subscribe_topic(topic, lambda event: handler(pickle.loads(event[1])))
        return topic

    def submit(self, worker: str, store: int | None, function: Any, *args: Any) -> Any:
        """Submit a Dask task to one specific worker, and return its future.

        If `store` is set, the task counts towards the worker's limit of concurrent jobs for that
        store.
        """
        return self._client.submit(
            function,
            *args,
            key=f"bkctl-{function.__name__}-{uuid4().hex}",
            pure=False,
            workers=[worker],
            allow_other_workers=False,
            resources={f"{RESOURCE}{store}": 1} if store is not None else None,
        )

    def report_waiting(self, workers: Iterable[str]) -> None:
        """Tell the user, at intervals, that the command is waiting for these Dask workers."""
        hosts = {each: self.host_names.get(each, each) for each in workers}

        def starved() -> list[str]:
            answers = self.run(list(hosts), are_workers_starved, seconds=_LOOK_SECONDS)
            return sorted({hosts[each] for each, answer in answers.items() if answer is True})

        if hosts:
            phases.waiting(sorted(set(hosts.values())), starved)

    def result(self, future: Any, worker: str, is_cancelled: Callable[[], bool]) -> Any:
        """Wait for a Dask task to finish, and return its result.

        Raise WorkerLostError if its worker is lost, and CancelledError if `is_cancelled` returns
        true.
        """
        is_done = threading.Event()
        future.add_done_callback(lambda _: is_done.set())
        self._await(is_done, future, worker, is_cancelled)
        # The transfer has no fixed limit either, because a result can list all Regions of a store.
        transfer, has_arrived = run_in_daemon_thread(future.result), threading.Event()
        transfer.add_done_callback(lambda _: has_arrived.set())
        self._await(has_arrived, future, worker, is_cancelled)
        try:
            return transfer.result()
        except (Exception, asyncio.CancelledError) as e:  # noqa: BLE001
            raise self._lost(worker, f"{type(e).__name__}: {e}") from None

    def _await(
        self, is_done: threading.Event, future: Any, worker: str, is_cancelled: Callable[[], bool]
    ) -> None:
        while not is_done.wait(_ANSWER_SECONDS):
            self.report_waiting([worker])
            if is_cancelled():
                future.cancel()
                raise CancelledError(0)
            if self.is_lost or worker not in self.present:
                raise self._lost(worker, "the scheduler no longer lists it")

    def _lost(self, worker: str, why: str) -> BkctlError:
        if self.is_lost:
            return WorkerDiedError(
                f"the connection to the Dask scheduler {self.address} broke",
                remedy="check that the scheduler is running",
            )
        return WorkerLostError(f"Dask worker {worker} was lost ({why})")

    def run(
        self, workers: list[str], function: Any, *args: Any, seconds: float = _CALL_SECONDS
    ) -> dict[str, Any]:
        """Call a function directly on Dask workers, bypassing their task queues.

        Return a mapping from each worker's address to its result or error. The mapping is empty if
        the call takes longer than `seconds`.
        """
        answers = run_in_daemon_thread(
            lambda: self._client.run(function, *args, workers=workers, on_error="return")
        )
        with contextlib.suppress(Exception):
            return dict(answers.result(seconds))
        return {}

    def ask_about(self, worker: DaskWorker) -> bridge.About:
        """Return a worker's versions and host; raise UsageError if its bkctl version differs."""
        answer = self.run([worker.address], bridge.about).get(worker.address)
        version: object = answer.version if isinstance(answer, bridge.About) else None
        if isinstance(answer, Exception):
            # Another release may lack that module, but every worker can unpickle this function.
            versions = self.run([worker.address], pkgutil.resolve_name, "bkctl:__version__")
            version = versions.get(worker.address)
        if isinstance(version, ModuleNotFoundError | AttributeError):
            raise UsageError(
                f"Dask worker {worker}: bkctl {__version__} is not installed ({version}); install "
                "it there from a checkout of that version: pip install '.[dask]'"
            )
        if isinstance(version, str) and version != __version__:
            raise UsageError(
                f"Dask worker {worker} runs bkctl {version}, but this machine runs "
                f"{__version__}; install the same version on all machines"
            )
        if not isinstance(answer, bridge.About):
            raise BkctlError(
                f"Dask worker {worker} does not answer; check that it is running and reachable"
            )
        return answer


def run_in_daemon_thread[T](call: Callable[[], T]) -> futures.Future[T]:
    """Run `call` in a daemon thread, which does not delay exit; return a future of its result."""
    future: futures.Future[T] = futures.Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as e:  # noqa: BLE001
            future.set_exception(e)

    threading.Thread(target=run, name="dask-beside", daemon=True).start()
    return future


def _slots(resources: Mapping[str, float], threads: int) -> dict[int, int]:
    """Return how many jobs a Dask worker can run at once for each store, by store ID.

    The counts come from the worker's resources: `--resources store-4=2` allows two jobs for store
    4. Each job occupies a thread, so no count exceeds the worker's number of threads.
    """
    return {
        int(name.removeprefix(RESOURCE)): max(1, min(int(count), threads))
        for name, count in resources.items()
        if name.startswith(RESOURCE) and name.removeprefix(RESOURCE).isdecimal() and count >= 1
    }


def import_dask(feature: str, *, has_web_pages: bool = True) -> Any:
    """Import and return Dask's module `distributed`, with its log output turned off.

    Without `has_web_pages`, schedulers and workers of this process serve nothing over HTTP. Raise
    UsageError, naming the option `feature`, if Dask is not installed.
    """
    try:
        import dask

        # Set this before importing distributed, which creates its loggers on import.
        dask.config.set({"logging.distributed": "critical"})
        import distributed
    except ImportError:
        raise missing_library(feature, "distributed>=2027.1") from None
    for name in ("distributed", "tornado.application", "asyncio"):
        logging.getLogger(name).setLevel(logging.CRITICAL + 1)
    warnings.filterwarnings("ignore", module="distributed")
    if not has_web_pages:
        dask.config.set({f"distributed.{role}.http.routes": [] for role in ("scheduler", "worker")})
        dask.config.set(_WITHOUT_DIAGNOSTICS)
    return distributed


def _connected(address: str, given_security: Any) -> Any:
    distributed = import_dask("--executor dask://")

    def connect() -> Any:
        security = given_security
        if security is None and address[:3] == "tls":
            security = distributed.Security(require_encryption=True)
        return distributed.Client(
            address, timeout=_CONNECT_SECONDS, security=security, set_as_default=False
        )

    try:
        # A server that is not a scheduler may never answer, or never finish its answer.
        return run_in_daemon_thread(connect).result(_CONNECT_SECONDS + _LOOK_SECONDS)
    except futures.TimeoutError:
        reason = f"no answer in {_CONNECT_SECONDS:.0f} s"
    except Exception as e:  # noqa: BLE001
        reason = " ".join(str(e).split())[:200] or type(e).__name__
    raise UsageError(
        f"Dask scheduler {address}: cannot connect ({reason}); check --executor, and "
        "whether `dask scheduler` runs there"
    )


@contextlib.contextmanager
def _silence() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
