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
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import asyncssh
from distributed.deploy.ssh import Process
from msgspec import DecodeError, Struct, json

from bkctl import __version__
from bkctl.errors import BkctlError, UsageError
from bkctl.process import progress
from bkctl.process.folders import PrivateFolder
from bkctl.remote.dask.scheduler import import_dask
from bkctl.remote.topology.credentials import create_credentials, dask_security
from bkctl.remote.topology.host_functions import FUNCTIONS
from bkctl.remote.topology.host_shell import EXIT_SECONDS, REPLY_SECONDS, HostShell
from bkctl.remote.topology.installation import Installer, InstallPlan
from bkctl.remote.topology.protocol import (
    LOOPBACK,
    READY_WITH_TUNNELS,
    Credentials,
    Greeting,
    StorageAccess,
    WorkerSettings,
)
from bkctl.remote.topology.ssh import HostDownError, SshClient, UnknownHostError
from bkctl.remote.topology.storage_access import proxy_addresses, with_tunnels
from bkctl.remote.topology.topology_file import Host
from bkctl.storage.relay import RELAY_VARIABLE, RelayServer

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
    - `resources`: returns the Dask resources of a host's worker, given the host and its greeting.
    - `environment`: environment variables for the workers.
    - `relay`: the server through which the workers can reach directories on this machine.
    - `access`: the proxy and other settings that the workers may need for buckets.
    """

    hosts: Sequence[Host]
    ssh: SshClient
    required_modules: Sequence[str]
    resources: Callable[[Host, Greeting], dict[str, int]]
    environment: Mapping[str, str]
    work_dir: Path | None
    relay: RelayServer
    access: StorageAccess = StorageAccess()


class Deployment(Struct, frozen=True):
    """A running Dask cluster; `down` maps each host without a worker to a message."""

    address: str
    security: Any
    down: Mapping[Host, str]


class SkippedHostError(BkctlError):
    """A host is left out although it answers. The message names the host."""


class _Session:
    """The SSH connection to one host. `failure` is set if the host cannot take part."""

    greeting: Greeting
    connection: asyncssh.SSHClientConnection | None = None
    shell: HostShell | None = None
    failure: BkctlError | None = None
    _plan: InstallPlan | None = None

    def __init__(self, host: Host, request: DeploymentRequest) -> None:
        self.host, self._request = host, request

    @contextlib.contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except BkctlError as e:
            self.failure = e
        except TimeoutError:
            self.failure = HostDownError(f"SSH does not answer within {REPLY_SECONDS:.0f} s")
        except (OSError, asyncssh.Error, asyncssh.ChannelListenError) as e:
            self.failure = HostDownError(f"the SSH session failed: {e}")

    def describe_failure(self) -> str:
        """Return a message that names the host, and says why it does not take part."""
        if isinstance(self.failure, SkippedHostError):
            return str(self.failure)
        return f"host {self.host} is down ({self.failure})"

    async def check(self, installer: Installer) -> None:
        """Log in, and check that the host allows tunnels, and has or can get this bkctl version."""
        login = self._request.ssh.login
        with self._recording_failure():
            self.connection = await self._request.ssh.connect(self.host)
            await asyncio.wait_for(
                check_tunnels(self.connection, self.host, login.user), REPLY_SECONDS
            )
            if not (lack := await self._start_installed()):
                return
            if not login.may_install:
                option = "--no-remote-install" if login.program is None else "--remote-bkctl"
                raise UsageError(
                    f"host {self.host}: {lack}. Install it there, with the single file or pip "
                    f"install, or omit {option} to have bkctl copied there"
                )
            self._plan = await installer.plan(self.host, await self._open_shell(), lack)

    async def install(self, installer: Installer) -> None:
        """Copy bkctl to the host and start it, if `check` found no usable installation there."""
        if self._plan is None or self.shell is None:
            return
        with self._recording_failure():
            await installer.install(self.host, self.shell, self._plan)
            if lack := await self._greet("start_copy"):
                raise UsageError(
                    f"host {self.host}: the single file {self._plan.file.path} is not usable, "
                    f"because {lack}. Build it again with make single-file"
                )

    async def _start_installed(self) -> str:
        """Start the first usable bkctl installed on the host; return "", or why there is none."""
        programs, lack = self._request.ssh.login.programs, ""
        found = f"tried: {', '.join(programs)}"
        while programs:
            shell = await self._open_shell()
            reply = await shell.call("find_installed", __version__, *programs)
            skipped, _, other = reply.partition("|")
            found = f"it has {other[:200]}" if other else found
            programs = programs[int(skipped) :] if skipped.isdecimal() else ()
            if programs:
                if not (problem := await self._greet("start_installed", programs[0])):
                    return ""
                programs, lack = programs[1:], lack or problem
                await self._close_shell()
        return lack or f"bkctl {__version__} is not installed ({found})"

    async def _greet(self, *call: str) -> str:
        """Execute bkctl in the host's SSH shell; return "", or why that bkctl cannot be used."""
        assert self.shell is not None
        reply = await self.shell.call(*call, *self._request.required_modules)
        try:
            self.greeting = json.decode(reply, type=Greeting)
        except DecodeError:
            return f"it has another build of bkctl {__version__}"
        packages = [_PACKAGES.get(name, name) for name in self.greeting.missing_modules]
        if not packages:
            return ""
        install = shlex.join([self.greeting.python, "-m", "pip", "install", *packages])
        return f"bkctl there is missing a required library (to add it, run there: {install})"

    async def _open_shell(self) -> HostShell:
        assert self.connection is not None
        if self.shell is None:
            opening = HostShell.open(self.connection, FUNCTIONS)
            self.shell = await asyncio.wait_for(opening, REPLY_SECONDS)
        return self.shell

    async def _close_shell(self) -> None:
        if self.shell is not None:
            await self.shell.close()
        self.shell = None

    async def start_worker(self, scheduler_port: int, credentials: Credentials) -> None:
        """Open the tunnels, and have the host start its Dask worker."""
        request, connection, shell = self._request, self.connection, self.shell
        assert connection is not None
        assert shell is not None
        with self._recording_failure():
            relay = await connection.forward_remote_port(LOOPBACK, 0, LOOPBACK, request.relay.port)
            scheduler = await connection.forward_remote_port(LOOPBACK, 0, LOOPBACK, scheduler_port)
            contact = await connection.forward_local_port(LOOPBACK, 0, LOOPBACK, self.greeting.port)
            tunnels = {
                address: await connection.forward_remote_port(LOOPBACK, 0, *address)
                for address in proxy_addresses(request.access)
            }
            ports = {address: tunnel.get_port() for address, tunnel in tunnels.items()}
            settings = WorkerSettings(
                str(self.host),
                credentials,
                scheduler.get_port(),
                contact.get_port(),
                request.resources(self.host, self.greeting),
                {**request.environment, RELAY_VARIABLE: request.relay.access_at(relay.get_port())},
                None if request.work_dir is None else str(request.work_dir),
                with_tunnels(request.access, ports),
            )
            if await shell.ask_worker(json.encode(settings)) != READY_WITH_TUNNELS:
                for tunnel in tunnels.values():
                    tunnel.close()

    async def close(self) -> None:
        """Tell the worker to exit, wait for it, and close the connection with its tunnels."""
        await self._close_shell()
        if self.connection is not None:
            self.connection.close()
        self.connection = None


class _HostWorker(Process):
    """An adapter through which Dask's `SpecCluster` starts and stops the worker on one host."""

    def __init__(
        self, scheduler: str, session: _Session, credentials: Credentials, name: str
    ) -> None:
        parent: Any = super()
        parent.__init__(name=name)
        self._scheduler_port = int(scheduler.rpartition(":")[2])
        self._session, self._credentials = session, credentials
        assert session.shell is not None
        self.connection, self.proc = session.connection, session.shell.process

    async def start(self) -> None:
        await self._session.start_worker(self._scheduler_port, self._credentials)
        parent: Any = super()
        await parent.start()


@contextlib.contextmanager
def deployed(request: DeploymentRequest) -> Iterator[Deployment]:
    """Start the scheduler and a worker on each host that is up, and stop them afterwards.

    Nothing is copied and no worker starts before all hosts are checked. Raise UsageError, naming
    every affected host, if any host is not trusted, refuses the login or tunnels, or neither has
    nor can get this bkctl version.
    """
    # By default, Dask imports modules from a directory that another user can have created.
    with PrivateFolder("bkctl-scheduler-", request.work_dir) as folder:
        yield from _deploy(request, folder)


def _deploy(request: DeploymentRequest, folder: Path) -> Iterator[Deployment]:
    credentials = create_credentials()
    security = dask_security(credentials)
    sessions = [_Session(host, request) for host in request.hosts]
    cluster = _start_scheduler(security, folder)

    starting: list[asyncio.Task[Any]] = []

    async def start() -> None:
        starting.extend(filter(None, [asyncio.current_task()]))
        cluster.scheduler.http_server.stop()  # Dask's HTTP server has no authentication
        await _prepare(sessions, Installer(request.work_dir, request.ssh.login.on_install))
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
        with progress.waiting():  # Copying bkctl to the hosts can be slow.
            cluster.sync(start)
        down = {each.host: each.describe_failure() for each in sessions if each.failure is not None}
        yield Deployment(cluster.scheduler_address, security, down)
    finally:
        cluster.sync(stop)
        # The workers have ended, and the scheduler ends with this process at the latest. A tunnel
        # that is slow to close must not replace the outcome of the run.
        with contextlib.suppress(OSError, asyncio.TimeoutError):
            cluster.close(timeout=EXIT_SECONDS)


async def _prepare(sessions: Sequence[_Session], installer: Installer) -> None:
    """Check all hosts, and then copy bkctl to those that need it."""
    await asyncio.gather(*(session.check(installer) for session in sessions))
    _raise_setup_errors(sessions)
    await asyncio.gather(*(session.install(installer) for session in sessions))
    _raise_setup_errors(sessions)


def _start_scheduler(security: Any, folder: Path) -> Any:
    distributed = import_dask("--topology", has_web_pages=False)
    options = {
        "protocol": "tls",
        "host": LOOPBACK,
        "port": 0,
        "local_directory": str(folder),
        "security": security,
        "dashboard": False,
        "dashboard_address": f"{LOOPBACK}:0",
    }
    cluster = distributed.SpecCluster(
        scheduler={"cls": distributed.Scheduler, "options": options}, security=security
    )
    sys.path.remove(cluster.scheduler.local_directory)
    return cluster


def _raise_setup_errors(sessions: Sequence[_Session]) -> None:
    """Raise one UsageError for all hosts that need the user's attention.

    Hosts with the same problem are named together. A host whose instances were all scaled in may
    have been given up already, so it only counts as down. So does an unknown host beside
    known ones, as after a scale-out.
    """
    has_known = any(session.connection is not None for session in sessions)
    hosts_by_problem: dict[str, list[str]] = {}
    for session in sessions:
        if not isinstance(session.failure, UsageError):
            continue
        host, _, problem = str(session.failure).removeprefix("host ").partition(": ")
        if all(instance.is_offline for instance in session.host.instances):
            session.failure = HostDownError(f"it is being scaled in, and {problem}")
        elif isinstance(session.failure, UnknownHostError) and has_known:
            session.failure = SkippedHostError(str(session.failure))
        else:
            hosts_by_problem.setdefault(problem, []).append(host)
    if hosts_by_problem:
        raise UsageError(
            "; ".join(
                f"{'host' if len(hosts) == 1 else 'each of the hosts'} {', '.join(hosts)}: {text}"
                for text, hosts in hosts_by_problem.items()
            )
        )


async def check_tunnels(connection: asyncssh.SSHClientConnection, host: Host, user: str) -> None:
    """Open a port on the host's loopback interface, and connect to it through the same server.

    Raise UsageError, naming the settings that can be the cause, if the server refuses either step.
    """

    def refusal(direction: str, settings: str, key_options: str) -> UsageError:
        return UsageError(
            f"host {host}: its SSH server refuses {direction} port forwarding. For user {user}, "
            f"set AllowTcpForwarding yes{settings} in its sshd_config, and remove {key_options} "
            "from the key in authorized_keys. Or use bkctl backup --part on each host"
        )

    try:
        listener = await connection.create_server(
            lambda *_: asyncssh.SSHTCPSession[bytes](), LOOPBACK, 0
        )
    except asyncssh.ChannelListenError:
        raise refusal(
            "remote",
            ", DisableForwarding no and PermitListen any",
            "restrict, no-port-forwarding and permitlisten",
        ) from None
    try:
        _, writer = await connection.open_connection(LOOPBACK, listener.get_port())
    except asyncssh.ChannelOpenError as e:
        if connection.is_closed():
            raise asyncssh.ConnectionLost(e.reason) from None
        raise refusal("local", f" and PermitOpen any or {LOOPBACK}:*", "permitopen") from None
    else:
        writer.close()
    finally:
        listener.close()
        await listener.wait_closed()
