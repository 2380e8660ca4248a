"""Run real clusters on hosts in network namespaces, which imitate a company's network.

    management network 10.2.0.K, hostK.manage.test   the hosts, the control machine, the gateway
    cluster network    10.1.0.K, hostK.cluster.test  only the hosts

Names are only in /etc/hosts. The gateway has a name server that never answers, and a web proxy,
which alone reaches the bucket. It is every machine's default route, forwards no packet, and has
no link to the outside.
"""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import asyncssh
import pytest
import yaml

from tests.integration.cluster import Cluster, Settings, wait_for
from tests.storage.servers import FaultProxy, Request, s3_server
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.web_proxy import web_proxy

NETWORKS = {"cluster": "10.1.0", "manage": "10.2.0"}
CONTROL, GATEWAY = 100, 254
BUCKET_HOST = "s3.storage.test"
_TOOLS = "ip", "nsenter", "sshd", "unshare"
_NETWORK_NAMESPACE = 0x40000000
_NO_METADATA = {"AWS_EC2_METADATA_DISABLED": "true", "NO_GCE_CHECK": "true"}


class Machine:
    """A network and mount namespace, in which the files of `etc` replace those of /etc."""

    def __init__(self, stack: ExitStack, etc: Path) -> None:
        script = 'for f in "$0"/*; do mount --bind "$f" "/etc/${f##*/}"; done; echo; exec cat'
        command = ["unshare", "--net", "--mount", "sh", "-ec", script, etc]
        # The namespaces end when the pipe closes, which also happens if the test is killed.
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(holder)
        stack.callback(holder.kill)
        if not holder.stdout.readline():
            pytest.skip("needs network and mount namespaces")
        self.pid = holder.pid
        self.run("ip link set lo up")

    def launcher(self, directory: Path | str = "/") -> list[str]:
        """Return the words that run the command after them on this machine."""
        return ["nsenter", "-t", str(self.pid), "--net", "--mount", "env", "-C", str(directory)]

    def run(self, script: str) -> None:
        subprocess.run([*self.launcher(), "sh", "-ec", script], check=True)

    @contextmanager
    def network(self) -> Iterator[None]:
        """Put the sockets, threads and processes that the block creates into this network."""
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{self.pid}/ns/net") as other:
            _enter(other)
            try:
                yield
            finally:
                _enter(own)


def _enter(namespace) -> None:
    assert ctypes.CDLL(None).setns(namespace.fileno(), _NETWORK_NAMESPACE) == 0


def _drop_host(request: Request) -> None:
    """Remove the Host header, from which moto would take the bucket's name."""
    del request.headers["host"]


class Site:
    """A context manager for the control machine, the gateway, and hosts numbered from 1.

    `home` belongs to the control machine's user, and is hidden from the hosts. `variables` are
    what that user sets for the bucket. The hosts find bkctl at `program`.
    """

    def __init__(self, directory: Path, hosts: int) -> None:
        if os.geteuid() or not all(map(shutil.which, _TOOLS)):
            pytest.skip(f"the site needs root, and {', '.join(_TOOLS)}")
        self.directory, self.home, self._hosts = directory, directory / "dba", range(1, hosts + 1)
        self.program = directory / "host-bin/bkctl"
        self.machines: dict[int, Machine] = {}
        self._key = asyncssh.generate_private_key("ssh-ed25519")

    def __enter__(self) -> Site:
        self.home.mkdir()
        self.program.parent.mkdir()
        self.program.symlink_to(Path(sys.executable).with_name("bkctl"))
        with ExitStack() as stack:
            for number in (GATEWAY, CONTROL, *self._hosts):
                self.machines[number] = Machine(stack, self._write_etc(number))
            self._connect()
            self._start_gateway(stack)
            for number in self._hosts:
                self._start_sshd(stack, number)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def register(self, name: str, cluster: SiteCluster) -> None:
        """Write the files that TiUP keeps for a cluster on the control machine."""

        def server(name, port_key):
            host, port = cluster.address(name).split(":")
            manage_host = f"host{cluster.host_of(name)}.manage.test"
            return {"host": host, "manage_host": manage_host, port_key: int(port)}

        topology = {
            "pd_servers": [server(each, "client_port") for each in cluster.pd_names],
            "tikv_servers": [
                server(each, "port") | {"data_dir": str(cluster.home / each)}
                for each in cluster.store_names
            ],
        }
        folder = self.home / ".tiup/storage/cluster/clusters" / name
        (folder / "ssh").mkdir(parents=True)
        self._key.write_private_key(folder / "ssh/id_rsa")
        (folder / "meta.yaml").write_text(yaml.safe_dump({"user": "tidb", "topology": topology}))

    def _write_etc(self, number: int) -> Path:
        (etc := self.directory / f"machine{number}/etc").mkdir(parents=True)
        names = [
            f"{prefix}.{host} host{host}.{network}.test\n"
            for network, prefix in NETWORKS.items()
            for host in self._hosts
        ]
        gateway = f"{NETWORKS['manage']}.{GATEWAY}"
        own = f"127.0.0.1 localhost {socket.gethostname()}\n{gateway} proxy.manage.test\n"
        (etc / "hosts").write_text("".join([own, *names]))
        (etc / "resolv.conf").write_text(f"nameserver {gateway}\nsearch site.test\n")
        (etc / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns\n")
        (etc / "passwd").write_text(
            f"tidb:*:0:0::{etc.parent}:/bin/sh\nsshd:*:99:99::/:/bin/false\n"
        )
        return etc

    def _connect(self) -> None:
        gateway, router = self.machines[GATEWAY], f"{NETWORKS['manage']}.{GATEWAY}"
        gateway.run("echo 0 >/proc/sys/net/ipv4/ip_forward")
        for network, prefix in NETWORKS.items():
            gateway.run(f"ip link add name {network} up type bridge")
            for number in (*self._hosts, *([CONTROL] if network == "manage" else [])):
                machine = self.machines[number]
                gateway.run(
                    f"ip link add name {network}{number} up master {network} "
                    f"type veth peer name {network} netns {machine.pid}"
                )
                machine.run(
                    f"ip address add {prefix}.{number}/24 dev {network}; ip link set {network} up"
                )
        gateway.run(f"ip address add {router}/24 dev manage")
        for number in (*self._hosts, CONTROL):
            self.machines[number].run(f"ip route add default via {router}")

    def _start_gateway(self, stack: ExitStack) -> None:
        made = make_certificates(self.home / "tls", names=[BUCKET_HOST])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(made.cert, made.key)
        address = f"{NETWORKS['manage']}.{GATEWAY}"
        with self.machines[GATEWAY].network():
            stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((address, 53))
            stack.enter_context(socket.create_server((address, 53)))
            bucket = FaultProxy(stack.enter_context(s3_server()), _drop_host, tls=context)
            port = urlsplit(stack.enter_context(bucket.running()).endpoint).port
            routes = {f"{BUCKET_HOST}:443": ("127.0.0.1", port)}
            self.proxy = stack.enter_context(web_proxy(routes, address))
        self.variables = _NO_METADATA | {
            "HTTPS_PROXY": self.proxy.url.replace(address, "proxy.manage.test"),
            "http_proxy": self.proxy.url.replace(address, "proxy.manage.test"),
            "SSL_CERT_FILE": str(made.ca),
            "AWS_ENDPOINT_URL": f"https://{BUCKET_HOST}",
            "AWS_ACCESS_KEY_ID": "a",
            "AWS_SECRET_ACCESS_KEY": "b",
        }

    def _start_sshd(self, stack: ExitStack, number: int) -> None:
        machine, folder = self.machines[number], self.directory / f"machine{number}"
        address = f"{NETWORKS['manage']}.{number}"
        machine.run(f"mount -t tmpfs none {self.home}; mount -t tmpfs -o mode=755 none /run")
        machine.run("mkdir /run/sshd")
        (folder / "host_key").touch(mode=0o600)
        asyncssh.generate_private_key("ssh-ed25519").write_private_key(folder / "host_key")
        self._key.write_public_key(folder / "authorized_keys")
        variables = _NO_METADATA | {"PATH": f"{self.program.parent}:/usr/bin:/bin"}
        (folder / "sshd_config").write_text(f"""
            ListenAddress {address}
            HostKey {folder}/host_key
            AuthorizedKeysFile {folder}/authorized_keys
            AuthenticationMethods publickey
            StrictModes no
            PidFile none
            SetEnv {" ".join(map("=".join, variables.items()))}
        """)
        options = "-D", "-f", folder / "sshd_config", "-E", folder / "sshd.log"
        sshd = subprocess.Popen([*machine.launcher(), shutil.which("sshd"), *options])
        stack.enter_context(sshd)
        stack.callback(sshd.kill)

        def answers():
            with machine.network(), suppress(OSError), socket.create_connection((address, 22)):
                return True

        def is_running():
            assert sshd.poll() is None, (folder / "sshd.log").read_text()

        wait_for("sshd", answers, is_running, folder)


class SiteCluster(Cluster):
    """A cluster with a store on each of `hosts`, and PD and TiDB on the first.

    As with TiUP, the servers listen on all interfaces, and advertise their names in `network`.
    """

    def __init__(self, home, release, site: Site, hosts: list[int], network: str) -> None:
        super().__init__(home, release, Settings(stores=len(hosts)))
        self._site, self._hosts, self._network = site, hosts, network

    def host_of(self, name: str) -> int:
        return self._hosts[self.store_names.index(name) if name in self.store_names else 0]

    def address(self, name: str) -> str:
        return f"{self._name_of(name)}:{self._ports[name]}"

    def sql(self):
        with self._machine("tidb").network():
            return super().sql()

    def _name_of(self, name: str) -> str:
        return f"host{self.host_of(name)}.{self._network}.test"

    def _machine(self, name: str) -> Machine:
        return self._site.machines[self.host_of(name)]

    def _launcher(self, name: str) -> list[str]:
        # TiKV's own gRPC would wait for the name server too.
        return [*self._machine(name).launcher(self.home), "GRPC_DNS_RESOLVER=native"]

    def _get(self, port, *arguments, **options):
        pairs = (*self._ports.items(), *self._second_ports.items())
        with self._machine(next(name for name, own in pairs if own == port)).network():
            return super()._get(port, *arguments, **options)

    def _pd_config(self, name: str) -> str:
        return self._advertising(name, super()._pd_config(name), "client-urls", "peer-urls")

    def _tikv_config(self, name: str) -> str:
        return self._advertising(name, super()._tikv_config(name), "addr", "status-addr")

    def _tidb_config(self) -> str:
        config = super()._tidb_config().replace('host = "127.0.0.1"', 'host = "0.0.0.0"')
        return config.replace("127.0.0.1", self._name_of("tidb"))

    def _advertising(self, name: str, config: str, *keys: str) -> str:
        """Make the addresses under `keys` the advertised ones, and listen on all interfaces."""
        host = self._name_of(name)
        return re.sub(
            rf"(?m)^( *(?:server\.)?)((?:{'|'.join(keys)}) = .*)",
            lambda found: f"{found[0].replace(host, '0.0.0.0')}\n{found[1]}advertise-{found[2]}",
            config.replace("127.0.0.1", host),
        )
