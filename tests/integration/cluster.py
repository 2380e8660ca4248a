"""Start, kill and restart a real PD, TiKV stores and TiDB on loopback."""

from __future__ import annotations

import http.client
import json
import os
import re
import resource
import signal
import ssl
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pymysql

from tests.integration.programs import Release
from tests.integration.sql import Session
from tests.storage.servers import free_port
from tests.support.fake_cluster.certificates import make_certificates

_PATIENCE = 600
_POLL_INTERVAL = 0.2
PANIC = re.compile(rb"(?m)^(?:panic: |fatal error: |.*\[(?:FATAL|PANIC)\]|.* panicked at ).*")
PANICS = "panic-when-unexpected-key-or-data = true"
_SMALL_MACHINE = """
    # By default, each store takes 45% of the machine's memory.
    storage.block-cache.capacity = "128MB"
    # By default, each store fills 5% of the disk with a placeholder.
    storage.reserve-space = "0"
    # With the defaults, TiKV starts only if it may open 123,880 files.
    rocksdb.max-open-files = 512
    raftdb.max-open-files = 256
"""
_SMALL_DATA = """
    server.grpc-concurrency = 1
    raftstore.capacity = "20GB"
    raftstore.pd-heartbeat-tick-interval = "2s"
    raftstore.pd-store-heartbeat-tick-interval = "2s"
    raftstore.region-split-check-diff = "512KB"
    coprocessor.region-split-size = "2MB"
    coprocessor.region-max-size = "3MB"
    gc.ratio-threshold = 0.9
    log-backup.max-flush-interval = "10s"
    log-backup.min-ts-interval = "2s"
    raftdb.defaultcf.write-buffer-size = "2MB"
    rocksdb.defaultcf.titan.min-blob-size = "1KB"
    rocksdb.defaultcf.write-buffer-size = "1MB"
    rocksdb.defaultcf.max-bytes-for-level-base = "4MB"
    rocksdb.defaultcf.target-file-size-base = "1MB"
    rocksdb.writecf.write-buffer-size = "1MB"
    rocksdb.writecf.max-bytes-for-level-base = "4MB"
    rocksdb.writecf.target-file-size-base = "1MB"
"""
RUNNING: list[Cluster] = []
"""The clusters whose `with` block is open. Every test ends with a check of their servers."""


def wait_for(what: str, ask: Callable[[], object], check: Callable[[], None], logs: Path):
    """Poll `ask` until its answer is true, and return it. `check` runs between the attempts."""
    deadline = time.monotonic() + _PATIENCE
    while not (answer := ask()):
        check()
        assert time.monotonic() < deadline, f"timed out on {what}; see the logs in {logs}"
        time.sleep(_POLL_INTERVAL)
    return answer


@dataclass(frozen=True)
class Settings:
    """The settings of a test cluster. Its memtables and Regions are small, unless `defaults`."""

    stores: int = 1
    replicas: int = 0
    """The number of replicas of each Region, if not every store has one."""
    pds: int = 1
    defaults: bool = False
    """Whether TiKV keeps all defaults that a small machine allows, also for its engines."""
    tls: bool = False
    """Whether all servers require a client certificate with one common name."""
    titan: bool = False
    encrypted: bool = False
    raft_engine: bool = True
    own_groups: bool = False
    """Whether each server's group ID is its port, for firewall rules. This needs root."""
    tikv: str = ""
    """Lines of TiKV's configuration, which replace the usual ones with the same keys."""
    tidb: str = ""
    """Further lines of TiDB's configuration."""


class Cluster:
    """A context manager that keeps data and logs under `home`, and kills its servers at the end."""

    def __init__(self, home: Path, release: Release, settings: Settings) -> None:
        for name in ("pd-server", "tikv-server"):
            release.program(name)
        self.home, self.release, self.settings = home, release, settings
        self._replicas = settings.replicas or settings.stores
        self.store_names = [f"tikv{number}" for number in range(1, settings.stores + 1)]
        self.stores = [home / name for name in self.store_names]
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._checked: dict[str, int] = {}
        self.runs_ddl = True
        self.pd_names = ["pd", *(f"pd{number}" for number in range(2, settings.pds + 1))]
        self.tls = make_certificates(home / "tls") if settings.tls else None
        names = [*self.pd_names, "tidb", *self.store_names]
        ports: set[int] = set()
        while len(ports) < 2 * len(names):
            ports.add(free_port())
        self._ports = {name: ports.pop() for name in names}
        self._second_ports = {name: ports.pop() for name in names}
        home.mkdir(parents=True, exist_ok=True)
        (home / "master.key").touch(mode=0o600)
        (home / "master.key").write_text(os.urandom(32).hex() + "\n")

    def __enter__(self) -> Cluster:
        # TiKV does not start with a low limit of open files.
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        RUNNING.append(self)
        return self

    def __exit__(self, *error: object) -> None:
        RUNNING.remove(self)
        self.kill()

    def assert_healthy(self) -> None:
        """Fail if a server has exited by itself, or has logged a panic since the last check."""
        for name, process in list(self._processes.items()):
            path = self.home / f"{name}.log"
            has_exited = process.poll() is not None
            with path.open("rb") as log:
                log.seek(self._checked.get(name, 0))
                text = log.read()
            self._checked[name] = self._checked.get(name, 0) + text.rfind(b"\n") + 1
            if panic := PANIC.search(text):
                raise AssertionError(f"{name} panicked: {panic[0][:1500]!r}; see {path}")
            if has_exited and self._processes.get(name) is process:
                raise AssertionError(f"{name} exited with {process.returncode}; see {path}")

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self._ports[name]}"

    @property
    def pd(self) -> str:
        return ",".join(map(self.address, self.pd_names))

    @property
    def pd_options(self) -> list[object]:
        tls = self.tls
        return [
            "--pd",
            self.pd,
            *(("--ca", tls.ca, "--cert", tls.cert, "--key", tls.key) if tls else ()),
        ]

    def store_id(self, name: str) -> int:
        stores = (each["store"] for each in self.ask_pd("stores")["stores"])
        return next(each["id"] for each in stores if each["address"] == self.address(name))

    @property
    def tidb(self) -> str:
        return self.address("tidb")

    @property
    def db_options(self) -> list[object]:
        return [word for store in self.stores for word in ("--db", store)]

    def sql(self) -> Session:
        return Session(self._ports["tidb"])

    def start(
        self, *, tidb: bool = True, replicated: bool = True, without: Collection[str] = ()
    ) -> None:
        """Start the servers that are not running, and wait until they answer.

        The stores in `without` stay down.
        """
        self.start_pd()
        stores = [name for name in self.store_names if name not in without]
        for name in stores:
            if name not in self._processes:
                self._spawn(name, "tikv-server", self._tikv_config(name))
        for name in stores:
            self.wait_for(
                name, lambda name=name: self._get(self._second_ports[name], "/status") == b""
            )
        if replicated:
            self.wait_for("all replicas of all Regions", self._is_replicated)
        if tidb and "tidb" not in self._processes:
            self._spawn("tidb", "tidb-server", self._tidb_config())
        if tidb:
            self.wait_for("TiDB", self._answers_sql)

    def start_pd(self) -> None:
        """Start PD if it is not running, and wait until it has a leader."""
        for name in self.pd_names:
            if name not in self._processes:
                self._spawn(name, "pd-server", self._pd_config(name))
        self.wait_for("PD's leader", lambda: self.ask_pd("leader"))

    def replace_store(self, old: str, new: str) -> None:
        """Have `start` start an empty store at a new address instead of a stopped one."""
        self.store_names[self.store_names.index(old)] = new
        self._prepare_store(new)

    def add_store(self, name: str) -> None:
        """Have `start` start a further, empty store."""
        self.store_names.append(name)
        self._prepare_store(name)

    def _prepare_store(self, new: str) -> None:
        self.stores = [self.home / name for name in self.store_names]
        for ports in (self._ports, self._second_ports):
            taken = {*self._ports.values(), *self._second_ports.values()}
            ports[new] = next(port for port in iter(free_port, None) if port not in taken)

    def kill(self, names: Iterable[str] | None = None, how: int = signal.SIGKILL) -> None:
        """Signal the servers (all by default) at the same moment, and wait until they exit."""
        try:
            self.assert_healthy()
        finally:
            ended = list(self._processes if names is None else names)
            self._end([self._processes.pop(name) for name in ended], how)

    def _end(self, ended: list[subprocess.Popen[bytes]], how: int) -> None:
        for process in ended:
            process.send_signal(how)
        try:
            for process in ended:
                process.wait(_PATIENCE)
        finally:
            for process in ended:
                process.kill()

    def pid(self, name: str) -> int:
        return self._processes[name].pid

    def send_signal(self, name: str, how: int) -> None:
        self._processes[name].send_signal(how)

    @contextmanager
    def partition(self, name: str, *, resets: bool = True, clients: bool = False) -> Iterator[None]:
        """Cut a store off from the other stores, and with `clients` from everything but PD.

        Its connections are reset, or else their packets are dropped.
        """
        own, action = self._ports[name], "reject with tcp reset" if resets else "drop"
        others = ", ".join(str(self._ports[each]) for each in self.store_names if each != name)
        senders = "" if clients else f"meta skgid {{ {others} }}"
        table, order = f"bkctl{own}_{int(resets)}", int(not resets)
        rules = f"""table ip {table} {{ chain out {{ type filter hook output priority {order};
            oif lo meta skgid {own} tcp dport {{ {others} }} {action}
            oif lo {senders} tcp dport {own} {action}
        }}; }}"""
        subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
        try:
            yield
        finally:
            subprocess.run(["nft", "delete", "table", "ip", table], check=True)

    def tell_pd(self, path: str, request: dict[str, object]) -> bool:
        """Post to PD's HTTP API, and return whether PD accepted the request."""
        return self._get(self._ports["pd"], f"/pd/api/v1/{path}", json.dumps(request)) is not None

    def remove_scheduler(self, name: str) -> None:
        """Remove one of PD's schedulers, if PD has it."""
        self._get(self._ports["pd"], f"/pd/api/v1/schedulers/{name}", method="DELETE")

    def upgrade(self, release: Release) -> None:
        """Stop the cluster, and start it again with the programs of another release."""
        for names in (["tidb"], self.store_names, self.pd_names):
            self.kill(names, signal.SIGTERM)
        self.release = release
        self.start()

    def ask_pd(self, path: str):
        """Return an answer of PD's HTTP API, or None if there is none."""
        return json.loads(self._get(self._ports["pd"], f"/pd/api/v1/{path}") or "null")

    def ask_tidb(self, path: str):
        """Return an answer of TiDB's status API, or None if there is none."""
        return json.loads(self._get(self._second_ports["tidb"], path) or "null")

    def tikv_metric(self, metric: str) -> float:
        """Return the sum of a metric over all stores and labels."""
        pages = (self._get(self._second_ports[name], "/metrics") for name in self.store_names)
        pattern = rf"(?m)^{metric}\b.* (\S+)$"
        return sum(float(each) for page in pages for each in re.findall(pattern, page.decode()))

    def wait_for(self, what: str, is_ready: Callable[[], object]) -> None:
        """Poll a condition, and fail if a server exits meanwhile."""
        wait_for(what, is_ready, self.assert_healthy, self.home)

    def _is_replicated(self) -> bool:
        regions = (self.ask_pd("regions") or {}).get("regions")
        return bool(regions) and all(
            region.get("leader", {}).get("id")
            and not region.get("pending_peers")
            and sum(not peer.get("role") for peer in region["peers"]) >= self._replicas
            for region in regions
        )

    def _answers_sql(self) -> bool:
        try:
            with self.sql() as sql:
                return bool(sql.run("SELECT COUNT(*) FROM mysql.tidb"))
        except pymysql.MySQLError:
            return False

    def _spawn(self, name: str, program: str, config: str) -> None:
        path = self.home / f"{name}.toml"
        path.write_text(config)
        temporary = self.home / f"{name}-tmp"
        temporary.mkdir(exist_ok=True)
        with (self.home / f"{name}.log").open("ab") as log:
            self._checked[name] = log.tell()
            self._processes[name] = subprocess.Popen(
                [*self._launcher(name), self.release.program(program), "--config", path],
                cwd=self.home,
                env=os.environ | {"TMPDIR": str(temporary)},
                group=self._ports[name] if self.settings.own_groups else None,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _launcher(self, name: str) -> list[str]:
        """Return the words before a server's command line."""
        return []

    def _tls_config(self, *keys: str, table: str = "") -> str:
        """Return TLS settings, under a program's keys for the CA, certificate, key and names."""
        if self.tls is None:
            return ""
        # An older PD does not start with several names.
        names = ["tidb", "stand-in"] if self.release.version >= (8, 5) else ["stand-in"]
        values = str(self.tls.ca), str(self.tls.cert), str(self.tls.key), names
        return "\n".join(f"{table}{k} = {json.dumps(v)}" for k, v in zip(keys, values, strict=True))

    def _pd_config(self, name: str) -> str:
        scheme = "https" if self.tls else "http"
        urls = {each: f"{scheme}://127.0.0.1:{self._second_ports[each]}" for each in self.pd_names}
        return f"""
            name = "{name}"
            data-dir = "{name}"
            client-urls = "{scheme}://{self.address(name)}"
            peer-urls = "{urls[name]}"
            initial-cluster = "{",".join(map("=".join, urls.items()))}"
            lease = 10
            [security]
            {self._tls_config("cacert-path", "cert-path", "key-path", "cert-allowed-cn")}
            [replication]
            max-replicas = {self._replicas}
            [schedule]
            # With the default of 10 ms, an idle PD keeps checking the same few Regions.
            patrol-region-interval = "200ms"
            [dashboard]
            enable-telemetry = false
        """

    def _tikv_config(self, name: str) -> str:
        settings = self.settings
        tls_keys = "ca-path", "cert-path", "key-path", "cert-allowed-cn"
        config = f"""
            log.level = "warn"
            pd.endpoints = {json.dumps(self.pd.split(","))}
            {self._tls_config(*tls_keys, table="security.")}
            server.addr = "{self.address(name)}"
            server.status-addr = "127.0.0.1:{self._second_ports[name]}"
            storage.data-dir = {json.dumps(str(self.home / name))}
            {_SMALL_MACHINE}
        """
        if not settings.defaults:
            config += f"""
                {_SMALL_DATA}
                raft-engine.enable = {json.dumps(settings.raft_engine)}
                rocksdb.titan.enabled = {json.dumps(settings.titan)}
            """
        if settings.encrypted:
            config += f"""
                security.encryption.data-encryption-method = "aes256-ctr"
                security.encryption.master-key.type = "file"
                security.encryption.master-key.path = {json.dumps(str(self.home / "master.key"))}
            """
        lines = (line.strip() for line in (config + settings.tikv).splitlines())
        return "\n".join({line.partition(" =")[0]: line for line in lines}.values())

    def _tidb_config(self) -> str:
        tls_keys = "cluster-ssl-ca", "cluster-ssl-cert", "cluster-ssl-key", "cluster-verify-cn"
        return f"""
            store = "tikv"
            path = "{self.pd}"
            host = "127.0.0.1"
            advertise-address = "127.0.0.1"
            port = {self._ports["tidb"]}
            socket = "tidb.sock"
            temp-dir = {json.dumps(str(self.home / "tidb-tmp"))}
            enable-telemetry = false
            {self.settings.tidb}
            [instance]
            tidb_enable_ddl = {json.dumps(self.runs_ddl)}
            [security]
            {self._tls_config(*tls_keys)}
            [log]
            level = "warn"
            [status]
            status-host = "127.0.0.1"
            status-port = {self._second_ports["tidb"]}
        """

    def _get(self, port: int, path: str, posted: str | None = None, method="GET") -> bytes | None:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        if self.tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self.tls.ca)
            context.load_cert_chain(self.tls.cert, self.tls.key)
            connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=context)
        try:
            connection.request("POST" if posted else method, path, posted)
            response = connection.getresponse()
            return response.read() if response.status == 200 else None
        except OSError:
            return None
        finally:
            connection.close()
