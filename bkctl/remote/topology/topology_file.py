"""Read the TiKV instances and PD addresses of a cluster from TiUP's topology file or meta.yaml.

    global: {user: tidb, ssh_port: 22, deploy_dir: /tidb-deploy, data_dir: /tidb-data}
    pd_servers:
      - host: 10.0.1.4
    tikv_servers:
      - {host: 10.0.1.1, port: 20160, data_dir: /data1/tikv}

TiUP keeps a meta.yaml for each deployed cluster, which has the same document under `topology`. The
SSH key and the TLS client certificate of the cluster are next to it. Source of the defaults: TiUP's
pkg/cluster/spec.
"""

from __future__ import annotations

import ipaddress
import os
import posixpath
import re
import shlex
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.clients.connections.routes import Alternatives, target_of
from bkctl.codec.text.saved_text import decode_text
from bkctl.errors import UsageError, missing_library
from bkctl.process.files.ownership import check_found
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason

_MAX_BYTES = 4 << 20
_MAX_TEXT = 4096
_HOST = re.compile(r"(?!-)([\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)
_TRUE = frozenset({"true", "yes", "y", "on"})
_FALSE = frozenset({"false", "no", "n", "off", ""})
_CLUSTER_NAME = re.compile(r"[\w-][\w.-]*", re.ASCII)
_PORTS = (
    ("pd_servers", "client_port", 2379, "advertise_client_addr"),
    ("tikv_servers", "port", 20160, "advertise_addr"),
    ("tikv_servers", "status_port", 20180, "advertise_status_addr"),
)


class Instance(Struct, frozen=True):
    """A TiKV instance: its service address, such as `10.0.1.1:20160`, and its data directory.

    - `advertised_address`: the address under which PD knows the store.
    - `is_offline`: whether the instance was scaled in, and TiUP has not pruned it yet.
    """

    address: str
    data_dir: Path
    advertised_address: str
    is_offline: bool


class Host(Struct, frozen=True):
    """A machine that runs TiKV, with the name and port under which SSH reaches it."""

    name: str
    ssh_port: int
    instances: tuple[Instance, ...]

    def __str__(self) -> str:
        return self.name if self.ssh_port == 22 else _address(self.name, self.ssh_port)


class Topology(Struct, frozen=True):
    """The parts of a TiUP topology that a backup needs.

    - `path`: the file that was read.
    - `user`: the user that TiKV runs as, and that TiUP logs in as.
    - `pd`: the client addresses of PD, separated by commas, or None if the file lists none.
    - `uses_tls`: whether the cluster's components require TLS.
    - `cluster_dir`: TiUP's directory for the cluster if the file is its meta.yaml, or None.
    - `alternatives`: the addresses of PD and TiKV on their `manage_host`.
    """

    path: Path
    user: str
    hosts: tuple[Host, ...]
    pd: str | None
    uses_tls: bool
    cluster_dir: Path | None
    alternatives: Alternatives

    def stop_command(self, nodes: Sequence[str] = ()) -> str:
        """Return the TiUP command that stops TiKV, on all instances or only on `nodes`."""
        name = "NAME" if self.cluster_dir is None else self.cluster_dir.absolute().name
        selection = ("-N", ",".join(nodes)) if nodes else ("-R", "tikv")
        return shlex.join(("tiup", "cluster", "stop", name, *selection))

    def tiup_file(self, name: str) -> Path | None:
        """Return a file that TiUP keeps for the cluster, such as `ssh/id_rsa`, if it exists."""
        if self.cluster_dir is None or not os.path.exists(self.cluster_dir / name):
            return None
        return self.cluster_dir / name


def read_topology(argument: str) -> Topology:
    """Read the topology that `--topology` names; raise UsageError if it is missing or invalid.

    `argument` is a topology file, a meta.yaml, its directory, or a name from `tiup cluster list`.
    """
    path = _locate(argument)
    document = _mapping(_load(path), f"{path}: the topology file")
    is_meta = "topology" in document
    spec = _mapping(document["topology"], f"{path}: topology") if is_meta else document
    defaults = _Section(spec.get("global"), f"{path}: global")
    user = defaults.text("user") or _Section(document, str(path)).text("user") or "tidb"
    uses_tls = defaults.flag("enable_tls")
    # The certificate that TiUP issues to PD does not name its manage_host.
    pd_key = "host" if uses_tls else "manage_host"
    pd = [
        _address(server.host(pd_key), server.port("client_port", 2379))
        for server in _servers(spec, "pd_servers", path)
    ]
    return Topology(
        path,
        user,
        _hosts(spec, defaults, user, path),
        ",".join(pd) or None,
        uses_tls,
        path.parent if is_meta else None,
        _alternatives(spec, path),
    )


def _alternatives(spec: dict[str, Any], path: Path) -> Alternatives:
    """Pair each advertised address with its address on the host that SSH logs in to."""
    pairs: set[tuple[str, str]] = set()
    for role, port_key, default, advertised_key in _PORTS:
        for server in _servers(spec, role, path):
            port = server.port(port_key, default)
            advertised = target_of(server.text(advertised_key)) or _address(server.host(), port)
            pairs.add((advertised, _address(server.host("manage_host"), port)))
    # An address that stands for several servers is a gateway's, and leads to one of them at most.
    uses = Counter(address for pair in pairs for address in pair)
    return tuple(sorted(pair for pair in pairs if all(uses[address] == 1 for address in pair)))


def _locate(argument: str) -> Path:
    if not argument:
        raise UsageError("--topology is empty; specify a TiUP cluster's name or its topology file")
    if "\0" in argument:
        raise UsageError("--topology contains a NUL character; specify a name or a path")
    path = Path(os.path.expanduser(argument))
    if os.path.exists(path / "meta.yaml"):
        path /= "meta.yaml"
    if not _CLUSTER_NAME.fullmatch(argument):
        return path
    tiup_home = Path(os.environ.get("TIUP_HOME") or os.path.expanduser("~/.tiup"))
    meta = tiup_home / "storage" / "cluster" / "clusters" / argument / "meta.yaml"
    if os.path.isfile(path):
        try:
            if not argument.endswith((".yaml", ".yml")):  # The user may mean a cluster's name.
                check_found(path)
        except OSError as e:
            raise UsageError(
                f"--topology {argument}: cannot use ./{path}: {os_error_reason(e)}. To trust this "
                f"file, specify --topology ./{path}; otherwise change to another directory"
            ) from None
        return path
    if not os.path.exists(meta):
        raise UsageError(
            f"--topology {argument}: there is no such file, and TiUP has no cluster of that name "
            f"({meta} does not exist). Specify a topology file, or a name from tiup cluster list"
        )
    return meta


def _load(path: Path) -> object:
    try:
        from bkctl.remote.topology.bounded_yaml import InvalidYamlError, parse_yaml
    except ImportError:
        raise missing_library("--topology", "pyyaml>=6.0") from None
    try:
        return parse_yaml(decode_text(read_small(path, _MAX_BYTES)))
    except OSError as e:
        raise UsageError(f"cannot read {path}: {os_error_reason(e)}; check --topology") from None
    except UnicodeDecodeError:
        raise UsageError(f"{path}: the topology file is not UTF-8 text") from None
    except InvalidYamlError as e:
        raise UsageError(f"{path}: the topology file is not valid YAML: {e}") from None


def _hosts(spec: dict[str, Any], defaults: _Section, user: str, path: Path) -> tuple[Host, ...]:
    by_host: dict[tuple[str, int], list[Instance]] = {}
    directories: set[tuple[str, int, Path, bool]] = set()
    for server in _servers(spec, "tikv_servers", path):
        port = server.port("port", 20160)
        address = _address(server.host(), port)
        instance = Instance(
            address,
            _data_dir(server, defaults, user, port),
            server.text("advertise_addr") or address,
            server.flag("offline"),
        )
        login = server.host("manage_host"), server.port("ssh_port", defaults.port("ssh_port", 22))
        directory = *login, instance.data_dir, instance.is_offline
        if directory in directories:
            raise UsageError(
                f"{server.where}: another TiKV instance on this host has the same data directory, "
                f"{instance.data_dir}; list each instance once"
            )
        directories.add(directory)
        by_host.setdefault(login, []).append(instance)
    if not by_host:
        raise UsageError(
            f"{path}: the topology lists no TiKV instances under tikv_servers; specify the "
            "cluster's complete topology file or its meta.yaml"
        )
    return tuple(Host(name, port, tuple(found)) for (name, port), found in by_host.items())


def _data_dir(server: _Section, defaults: _Section, user: str, port: int) -> Path:
    """Return an instance's absolute data directory, by TiUP's rules for default directories."""
    instance_name, global_data_dir = f"tikv-{port}", defaults.text("data_dir") or "data"
    deploy_dir = server.text("deploy_dir") or posixpath.join(
        defaults.text("deploy_dir") or "deploy", instance_name
    )
    data_dir = server.text("data_dir") or (
        posixpath.join(global_data_dir, instance_name)
        if global_data_dir.startswith("/")
        else global_data_dir
    )
    data_dir = data_dir.partition(",")[0].strip()  # TiUP gives TiKV the first of a list.
    # An absolute path replaces everything before it.
    return Path(posixpath.normpath(posixpath.join("/home", user, deploy_dir, data_dir)))


def _servers(spec: dict[str, Any], role: str, path: Path) -> list[_Section]:
    servers = spec.get(role) or []
    if not isinstance(servers, list):
        raise UsageError(f"{path}: {role} must be a list, with entries such as '- host: 10.0.1.1'")
    return [_Section(each, f"{path}: {role}[{index}]") for index, each in enumerate(servers)]


def _mapping(value: object, where: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise UsageError(f"{where} must be a YAML mapping, with lines such as 'key: value'")
    return value


def _address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _is_host(name: str) -> bool:
    try:
        ipaddress.IPv6Address(name)
    except ValueError:
        return len(name) <= 253 and _HOST.fullmatch(name) is not None
    return "%" not in name


class _Section:
    """A mapping of the topology file, whose methods return validated values or raise UsageError."""

    def __init__(self, value: object, where: str) -> None:
        self._entries = _mapping(value or {}, where)
        self.where = where

    def text(self, key: str) -> str:
        """Return the value of `key`, or "" if it is not set."""
        value = self._entries.get(key, "")
        if not isinstance(value, str) or len(value) > _MAX_TEXT or not value.strip().isprintable():
            raise UsageError(f"{self.where}: {key} must be one line of text")
        return value.strip()

    def flag(self, key: str) -> bool:
        """Return the Boolean in `key`, or False if it is not set."""
        text = self.text(key)
        if text.lower() not in _TRUE | _FALSE:
            raise UsageError(f"{self.where}: {key} must be true or false, not {text[:40]!a}")
        return text.lower() in _TRUE

    def port(self, key: str, default: int) -> int:
        """Return the TCP port in `key`, or `default` if it is not set."""
        text = self.text(key) or "0"
        if not re.fullmatch(r"[0-9]{1,5}", text) or int(text) > 65535:
            raise UsageError(f"{self.where}: {key} {text[:40]!a} is not a port from 1 to 65535")
        return int(text) or default

    def host(self, preferred_key: str = "host") -> str:
        """Return the host name in `preferred_key`, or in `host` if that key is not set."""
        name = (self.text(preferred_key) or self.text("host")).strip("[]")
        if not _is_host(name):
            raise UsageError(
                f"{self.where}: host {name[:80]!a} is not a host name or IP address; write one "
                "without a port or user"
            )
        return name
