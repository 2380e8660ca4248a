"""Start a Dask scheduler here and a temporary Dask worker on each host, for the time of one run.

This uses Dask's deployment classes (`SpecCluster` and the SSH `Process`), but not `SSHCluster`
itself, which puts keys and paths on the remote command line and fails if any host is down. All Dask
connections are tunneled through SSH, so no firewall port is needed, and every listening port is on
a loopback interface.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import asyncssh
from distributed.deploy.ssh import Process
from msgspec import DecodeError, Struct, json

from bkctl import __version__
from bkctl.backup.dask.scheduler import import_dask
from bkctl.backup.topology import protocol
from bkctl.backup.topology.credentials import create_credentials, dask_security
from bkctl.backup.topology.login import INSTALL_DIR
from bkctl.backup.topology.protocol import LOOPBACK, Credentials, Greeting, WorkerSettings
from bkctl.backup.topology.ssh import HostDownError, SshClient
from bkctl.backup.topology.topology_file import Host
from bkctl.errors import BkctlError, UsageError
from bkctl.storage.relay import RELAY_VARIABLE, RelayServer

_REPLY_SECONDS = 120.0
_EXIT_SECONDS = 20.0
_PACKAGES = {
    "distributed": "distributed",
    "pyarrow": "pyarrow",
    "botocore": "botocore",
    "azure.storage.blob": "azure-storage-blob",
    "azure.identity": "azure-identity",
}


class DeploymentRequest(Struct, frozen=True):
    """The workers to start.

    - `required_modules`: the optional Python modules that the hosts need for this run.
    - `resources`: returns the Dask resources of a host's worker, given the host and its core count.
    - `environment`: environment variables for the workers.
    - `relay`: the server through which the workers can reach directories on this machine.
    """

    hosts: Sequence[Host]
    ssh: SshClient
    required_modules: Sequence[str]
    resources: Callable[[Host, int], dict[str, int]]
    environment: Mapping[str, str]
    work_dir: Path | None
    relay: RelayServer


class Deployment(Struct, frozen=True):
    """A running Dask cluster; `down` maps each host without a worker to the reason."""

    address: str
    security: Any
    down: Mapping[Host, str]


class _Session:
    """The SSH session with one host. `failure` is set if the host cannot take part."""

    greeting: Greeting
    connection: asyncssh.SSHClientConnection | None = None
    process: asyncssh.SSHClientProcess[str] | None = None
    failure: BkctlError | None = None

    def __init__(self, host: Host, request: DeploymentRequest) -> None:
        self.host, self._request = host, request
        self._last_error_line = ""
        self._tasks: list[asyncio.Task[None]] = []

    @contextlib.contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except BkctlError as e:
            self.failure = e
        except asyncio.TimeoutError:
            self.failure = HostDownError(f"bkctl does not start within {_REPLY_SECONDS:.0f} s")
        except (OSError, asyncssh.Error) as e:
            self.failure = HostDownError(f"the SSH session failed: {e}")

    async def check(self) -> None:
        """Log in, and check that the host has this bkctl version with the required libraries."""
        request = self._request
        with self._recording_failure():
            self.connection = await request.ssh.connect(self.host)
            command = request.ssh.login.worker_command(request.required_modules)
            self.process = await self.connection.create_process(command, errors="replace")
            self._tasks = [
                asyncio.ensure_future(each) for each in (self._read_errors(), self._beat())
            ]
            self.greeting = self._parse_greeting(await self._reply())

    def _parse_greeting(self, reply: str) -> Greeting:
        if reply.startswith(protocol.NOT_FOUND):
            raise UsageError(self._describe_missing(reply.removeprefix(protocol.NOT_FOUND)))
        try:
            greeting = json.decode(reply, type=Greeting)
        except DecodeError:
            raise UsageError(self._describe_missing("another build of bkctl")) from None
        if greeting.missing_modules:
            packages = [_PACKAGES.get(name, name) for name in greeting.missing_modules]
            install = shlex.join([greeting.python, "-m", "pip", "install", *packages])
            raise UsageError(
                f"host {self.host}: bkctl there is missing a required library. Run there: {install}"
            )
        return greeting

    def _describe_missing(self, other_version: str) -> str:
        places = ", ".join(self._request.ssh.login.programs)
        found = f"it has {other_version[:200]}" if other_version else f"tried: {places}"
        return (
            f"host {self.host}: bkctl {__version__} is not installed ({found}). Copy this "
            f"version's source directory to the host, and run there as root: python3 -m venv "
            f"{INSTALL_DIR} && {INSTALL_DIR}/bin/pip install '.[topology,export,s3,azure]'. If it "
            "is installed elsewhere, specify --remote-bkctl"
        )

    async def start_worker(self, scheduler_port: int, credentials: Credentials) -> None:
        """Open the tunnels, and have the host start its Dask worker."""
        request, connection, process = self._request, self.connection, self.process
        assert connection is not None
        assert process is not None
        with self._recording_failure():
            relay_port = await self._forward_from_host(connection, request.relay.port)
            contact = await connection.forward_local_port(LOOPBACK, 0, LOOPBACK, self.greeting.port)
            settings = WorkerSettings(
                str(self.host),
                credentials,
                await self._forward_from_host(connection, scheduler_port),
                contact.get_port(),
                request.resources(self.host, self.greeting.cores),
                {**request.environment, RELAY_VARIABLE: request.relay.access_at(relay_port)},
                None if request.work_dir is None else str(request.work_dir),
            )
            process.stdin.write(json.encode(settings).decode() + "\n")
            await self._reply()

    async def _forward_from_host(self, connection: asyncssh.SSHClientConnection, port: int) -> int:
        """Return a loopback port on the host that leads to this machine's loopback `port`."""
        try:
            listener = await connection.forward_remote_port(LOOPBACK, 0, LOOPBACK, port)
        except asyncssh.ChannelListenError:
            raise UsageError(
                f"host {self.host}: its SSH server refuses port forwarding. Set AllowTcpForwarding "
                f"yes for user {self._request.ssh.login.user} in its sshd_config, or use "
                "bkctl backup --part on each host"
            ) from None
        return listener.get_port()

    async def _reply(self) -> str:
        return await asyncio.wait_for(self._read_reply(), _REPLY_SECONDS)

    async def _read_reply(self) -> str:
        assert self.process is not None
        while line := await self.process.stdout.readline():
            if line.startswith(protocol.PREFIX):
                return line.removeprefix(protocol.PREFIX).strip()
        await self._tasks[0]
        raise HostDownError(
            f"bkctl exited there before its worker started: {self._last_error_line or 'no message'}"
        )

    async def _read_errors(self) -> None:
        assert self.process is not None
        with contextlib.suppress(OSError, asyncssh.Error):
            while line := await self.process.stderr.readline():
                self._last_error_line = line.strip()[:300] or self._last_error_line

    async def _beat(self) -> None:
        assert self.process is not None
        with contextlib.suppress(OSError, asyncssh.Error):
            while True:
                await asyncio.sleep(protocol.HEARTBEAT_SECONDS)
                self.process.stdin.write("\n")

    async def close(self) -> None:
        """Tell the worker to exit, wait for it, and close the connection with its tunnels."""
        if self.process is not None:
            with contextlib.suppress(OSError, asyncssh.Error, asyncio.TimeoutError):
                self.process.stdin.write_eof()
                await asyncio.wait_for(self.process.wait_closed(), _EXIT_SECONDS)
        for task in self._tasks:
            task.cancel()
        if self.connection is not None:
            self.connection.close()
        self.process = self.connection = None


class _HostWorker(Process):
    """The worker of a checked host, in the form in which `SpecCluster` starts and stops workers."""

    def __init__(
        self, scheduler: str, session: _Session, credentials: Credentials, name: str
    ) -> None:
        parent: Any = super()
        parent.__init__(name=name)
        self._scheduler_port = int(scheduler.rpartition(":")[2])
        self._session, self._credentials = session, credentials
        self.connection, self.proc = session.connection, session.process

    async def start(self) -> None:
        await self._session.start_worker(self._scheduler_port, self._credentials)
        parent: Any = super()
        await parent.start()


@contextlib.contextmanager
def deployed(request: DeploymentRequest) -> Iterator[Deployment]:
    """Start the scheduler and a worker on each host that is up, and stop them afterwards.

    No worker starts before all hosts are checked. Raise UsageError, naming every affected host, if
    any host is not trusted, refuses the login, or does not have this bkctl version.
    """
    credentials = create_credentials()
    security = dask_security(credentials)
    sessions = [_Session(host, request) for host in request.hosts]
    cluster = _start_scheduler(security)

    starting: list[asyncio.Task[Any]] = []

    async def start() -> None:
        starting.extend(filter(None, [asyncio.current_task()]))
        cluster.scheduler.http_server.stop()  # Dask's HTTP server has no authentication
        await asyncio.gather(*(session.check() for session in sessions))
        _raise_setup_errors(sessions)
        for session in sessions:
            if session.failure is None:
                options = {"session": session, "credentials": credentials}
                cluster.worker_spec[str(session.host)] = {"cls": _HostWorker, "options": options}
        await cluster
        _raise_setup_errors(sessions)

    async def stop() -> None:
        for task in starting:  # after a signal, it would go on to log in and start workers
            task.cancel()
        await asyncio.gather(*(session.close() for session in sessions))

    try:
        cluster.sync(start)
        down = {each.host: str(each.failure) for each in sessions if each.failure is not None}
        yield Deployment(cluster.scheduler_address, security, down)
    finally:
        cluster.sync(stop)
        # The workers have ended, and the scheduler ends with this process at the latest. A tunnel
        # that is slow to close must not replace the outcome of the run.
        with contextlib.suppress(OSError, asyncio.TimeoutError):
            cluster.close(timeout=_EXIT_SECONDS)


def _start_scheduler(security: Any) -> Any:
    distributed = import_dask("--topology", has_web_pages=False)
    options = {
        "protocol": "tls",
        "host": LOOPBACK,
        "port": 0,
        "security": security,
        "dashboard": False,
        "dashboard_address": f"{LOOPBACK}:0",
    }
    return distributed.SpecCluster(
        scheduler={"cls": distributed.Scheduler, "options": options}, security=security
    )


def _raise_setup_errors(sessions: Sequence[_Session]) -> None:
    """Raise one UsageError for all hosts that need the user's attention.

    Hosts with the same problem are named together.
    """
    hosts_by_problem: dict[str, list[str]] = {}
    for session in sessions:
        if isinstance(session.failure, UsageError):
            host, _, problem = str(session.failure).removeprefix("host ").partition(": ")
            hosts_by_problem.setdefault(problem, []).append(host)
    if hosts_by_problem:
        raise UsageError(
            "; ".join(
                f"{'host' if len(hosts) == 1 else 'each of the hosts'} {', '.join(hosts)}: {text}"
                for text, hosts in hosts_by_problem.items()
            )
        )
