"""Simulate the hosts of a TiUP cluster: SSH servers on loopback that run commands here."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import asyncssh
import pytest
import yaml

from bkctl.remote.topology import executor
from tests.support.oracles import ROOT

USER = "tidb"


@cache
def _version() -> str:
    """Return the output of `bkctl --version`, which every command requests from every host."""
    command = [sys.executable, "-m", "bkctl", "--version"]
    return subprocess.check_output(command, cwd=ROOT, text=True)


class _Server(asyncssh.SSHServer):
    def __init__(self, allows_forwarding):
        self._allows_local = allows_forwarding in (True, "local")
        self._allows_remote = allows_forwarding in (True, "remote")

    def connection_requested(self, dest_host, dest_port, orig_host, orig_port):
        return self._allows_local and dest_host == "127.0.0.1"

    def server_requested(self, listen_host, listen_port):
        return self._allows_remote and listen_host == "127.0.0.1"


class SshHosts:
    """A context manager that keeps TiUP's files for the cluster `prod` under `home`.

    Commands find bkctl at `program`. `commands` lists what the hosts have run, and
    `processes` has the last process of each host by SSH port. `shell` is the login shell.
    The topology has PD only if `pd_ports` is set before a host is added.
    """

    def __init__(self, home: Path) -> None:
        self.home = home
        self.cluster_dir = home / ".tiup" / "storage" / "cluster" / "clusters" / "prod"
        self.program = home / "host-bin" / "bkctl"
        self.commands, self.processes, self.shell = [], {}, "/bin/sh"
        self.pd_ports = ()
        self._servers, self._instances, self._connections = [], [], {}
        self._key = asyncssh.generate_private_key("ssh-ed25519")
        (self.cluster_dir / "ssh").mkdir(parents=True)
        self._key.write_private_key(self.cluster_dir / "ssh" / "id_rsa")
        self.program.parent.mkdir()
        self.program.write_text(
            "#!/bin/sh\necho banner >&2\n"
            f'[ "$*" = --version ] && exec printf %s {shlex.quote(_version())}\n'
            f'exec {sys.executable} -m bkctl "$@"\n'
        )
        self.program.chmod(0o755)
        self._workers, self._executor = contextlib.ExitStack(), None
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *error):
        self._workers.close()
        for index in range(len(self._servers)):
            self.stop(index)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def add(
        self, stores: Sequence[Path], *, allows_forwarding: bool | str = True, first_port: int = 0
    ) -> int:
        """Start a host with these stores, add it to meta.yaml, and return its SSH port."""

        async def listen():
            trusted = asyncssh.import_authorized_keys(self._key.export_public_key().decode())
            return await asyncssh.listen(
                "127.0.0.1",
                0,
                server_factory=lambda: _Server(allows_forwarding),
                server_host_keys=[asyncssh.generate_private_key("ssh-ed25519")],
                authorized_client_keys=trusted,
                process_factory=self._run,
                encoding=None,
                gss_host=None,
            )

        server = asyncio.run_coroutine_threadsafe(listen(), self._loop).result()
        self._servers.append(server)
        for port, store in enumerate(stores, first_port or 20160 + len(self._instances)):
            self._instances.append(
                {
                    "host": "127.0.0.1",
                    "ssh_port": server.get_port(),
                    "port": port,
                    "data_dir": str(store),
                }
            )
        self._write_topology()
        return server.get_port()

    def mark_offline(self, store: Path) -> None:
        """Mark a store in meta.yaml, as `tiup cluster scale-in` does."""
        next(each for each in self._instances if each["data_dir"] == str(store))["offline"] = True
        self._write_topology()

    def remove(self, store: Path) -> None:
        """Remove a store from meta.yaml, as `tiup cluster prune` does."""
        self._instances = [each for each in self._instances if each["data_dir"] != str(store)]
        self._write_topology()

    def _write_topology(self) -> None:
        meta = {"user": USER, "topology": {"tikv_servers": self._instances}}
        if self.pd_ports:
            pds = [{"host": "127.0.0.1", "client_port": port} for port in self.pd_ports]
            meta["topology"]["pd_servers"] = pds
        (self.cluster_dir / "meta.yaml").write_text(yaml.safe_dump(meta))

    def hide(self, directory: Path) -> None:
        """Give each command on the hosts an empty file system in place of `directory`.

        Skip the test if this machine does not allow mount namespaces.
        """
        script = 'mount -t tmpfs none "$0" && exec /bin/sh "$@"'
        command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, str(directory)]
        shell = self.program.with_name("shell")
        shell.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        shell.chmod(0o755)
        if subprocess.run([shell, "-c", "true"]).returncode:
            pytest.skip("needs mount namespaces")
        self.shell = str(shell)

    @contextlib.contextmanager
    def shared_workers(self):
        """Let the commands in all such blocks use the Dask workers that the first one starts.

        The workers run until the hosts stop. Each command gets its own executor and agents.
        """
        start = executor.topology_executor

        def start_once(cluster, *arguments):
            if self._executor is None:
                self._executor = self._workers.enter_context(start(cluster, *arguments))
            return contextlib.nullcontext(self._executor.among(cluster))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(executor, "topology_executor", start_once)
            yield

    def stop(self, index: int) -> None:
        """Make a host refuse new connections."""

        async def close():
            self._servers[index].close()

        asyncio.run_coroutine_threadsafe(close(), self._loop).result()

    def cut(self, port: int) -> None:
        """Break the last connection to the host with this SSH port."""
        self._loop.call_soon_threadsafe(self._connections[port].abort)

    async def _run(self, session):
        self.commands.append(session.command)
        environment = {
            **{name: text for name, text in os.environ.items() if not name.startswith("BKCTL_")},
            "PATH": f"{self.program.parent}{os.pathsep}/usr/bin:/bin",
            "PYTHONPATH": str(ROOT),
            "HOME": str(self.home),
        }
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            self.shell, "-c", session.command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment
        )
        port = session.get_extra_info("sockname")[1]
        self.processes[port] = process
        self._connections[port] = session.get_extra_info("connection")
        session.stdout.write(b"Welcome to this host")

        async def copy(source, target):
            with contextlib.suppress(OSError, asyncssh.Error):
                while data := await source.read(1 << 16):
                    target.write(data)
            if target is process.stdin:
                target.close()

        feeding = asyncio.ensure_future(copy(session.stdin, process.stdin))
        await asyncio.gather(
            copy(process.stdout, session.stdout), copy(process.stderr, session.stderr)
        )
        session.exit(max(0, await process.wait()))
        feeding.cancel()
