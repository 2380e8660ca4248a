"""The fake PD's HTTP API: schedulers, settings and the Region map.

Like PD, it serves HTTP and gRPC on one port. `Front` distinguishes them by the first bytes.
"""

from __future__ import annotations

import json
import socket
import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

from tests.support.fake_cluster.pd_config import Rejected, put_resource_group, put_rule_groups
from tests.support.fake_cluster.placement import CLUSTER_ID, Placement
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.state import State, Store

_GRPC_BEGINS = b"PRI"
_PIECE = 1 << 16
_MOST_REGIONS = 10_240


class WebServer:
    """Serves HTTP on a port of its own, in threads."""

    def __init__(self, state: State, placement: Placement) -> None:
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                status = 200
                try:
                    answer = answer_http(state, placement, self.command, self.path, body)
                except LookupError:
                    self.send_error(404)
                    return
                except Rejected as rejected:
                    status, answer = rejected.status, str(rejected)
                content = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            do_POST = do_PUT = do_DELETE = do_GET

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self._server.server_address[1]
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()

    def stop(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class Front:
    """A proxy that forwards gRPC connections to one port, and all others to another.

    With `tls`, the proxy terminates TLS.
    """

    def __init__(self, grpc_port: int, http_port: int, tls: ssl.SSLContext | None = None) -> None:
        self._grpc_port = grpc_port
        self._http_port = http_port
        self._tls = tls
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._thread = threading.Thread(target=self._accept)
        self._thread.start()

    def cut(self) -> None:
        """Break all open connections, but keep accepting new ones."""
        with self._lock:
            for side in self._open:
                _shut(side)

    def stop(self) -> None:
        """Stop accepting connections, and break the open ones."""
        _shut(self._listener)
        self._listener.close()
        self._thread.join()
        self.cut()

    def _accept(self) -> None:
        while True:
            try:
                client, _address = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        try:
            if self._tls:
                client = self._tls.wrap_socket(client, server_side=True)
            first = client.recv(_PIECE)
            port = self._grpc_port if first.startswith(_GRPC_BEGINS) else self._http_port
            server = socket.create_connection(("127.0.0.1", port))
            for side in (client, server):
                # Otherwise, each small packet would wait 40 ms for a delayed acknowledgement.
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except OSError:
            client.close()
            return
        with self._lock:
            self._open |= {client, server}
        back = threading.Thread(target=_pump, args=(server, client, b""), daemon=True)
        back.start()
        _pump(client, server, first)
        back.join()
        with self._lock:
            self._open -= {client, server}
        client.close()
        server.close()


def _pump(source: socket.socket, target: socket.socket, piece: bytes) -> None:
    """Forward `piece` and further bytes until either socket closes, then shut down both."""
    try:
        while piece or (piece := source.recv(_PIECE)):
            target.sendall(piece)
            piece = b""
    except OSError:
        pass
    _shut(target)
    _shut(source)


def _shut(side: socket.socket) -> None:
    with suppress(OSError):
        side.shutdown(socket.SHUT_RDWR)


def answer_http(state: State, placement: Placement, method: str, url: str, body: bytes) -> object:
    """Return the JSON response to an HTTP request; raise LookupError for an unknown path."""
    address = urlsplit(url)
    path = address.path.removeprefix("/pd/api/v1/").rstrip("/")
    query = {
        name: values[0] for name, values in parse_qs(address.query, encoding="latin-1").items()
    }
    with state.lock:
        if path.startswith(("/resource-manager/", "/pd/api/v2/")) and state.is_before(6, 6):
            raise LookupError(path)
        if path == "/pd/api/v2/keyspaces":
            return _keyspaces(placement, int(query["page_token"]), int(query["limit"]))
        if path == "cluster":
            return {"id": CLUSTER_ID}
        if method == "GET":
            return _get(state, placement, path, query)
        if path in placement.failing_paths:
            raise Rejected(500, "etcdserver: request timed out")
        if path == "/resource-manager/api/v1/config/group":
            return put_resource_group(state, placement, method, json.loads(body))
        if path == "config/placement-rule":
            return put_rule_groups(state, placement, json.loads(body), "partial" in query)
        return _post(placement, method, path, query, json.loads(body or b"null"))


def _keyspaces(placement: Placement, start: int, limit: int) -> object:
    ids = sorted(each for each in placement.keyspaces if each >= start)
    found = [{"id": each, "name": placement.keyspaces[each], "state": "ENABLED"} for each in ids]
    token = str(ids[limit]) if len(ids) > limit else ""
    return {"keyspaces": found[:limit] or None, "next_page_token": token}


def _get(state: State, placement: Placement, path: str, query: dict[str, str]) -> object:
    if path == "schedulers":
        if query.get("status") == "paused":
            return sorted(placement.paused)
        return list(placement.schedulers)
    if path == "/resource-manager/api/v1/config/groups":
        return list(placement.resource_groups.values())
    if path == "config":
        schedule = placement.settings | placement.changed
        return {"schedule": schedule, "cluster-version": state.version}
    if path == "config/schedule":
        return placement.settings | placement.changed
    if path == "config/replicate":
        return {"enable-placement-rules": str(placement.placement_rules_enabled).lower()}
    if path == "config/cluster-version":
        return state.version
    if path == "config/region-label/rules":
        return list(placement.rules.values())
    if path == "version":
        return {"version": f"v{state.version}"}
    if path == "gc/safepoint":
        services = [{"service_id": each} for each in placement.service_safe_points]
        return {"gc_safe_point": placement.safe_point, "service_gc_safe_points": services}
    if path == "stores":
        return {"stores": [_store(state, store) for store in state.stores.values()]}
    if path == "regions":
        return _regions(list(state.regions))
    if path == "regions/key":
        start = query.get("key", "").encode("latin-1")
        limit = min(int(query.get("limit", "16")), _MOST_REGIONS)
        return _regions(state.regions.scan(start, b"", limit))
    raise LookupError(path)


def _store(state: State, store: Store) -> object:
    labels = [{"key": "engine", "value": "tiflash"}] if store.is_tiflash else []
    leaders = sum(region.leader.store_id == store.id for region in state.regions)
    replicas = sum(peer.store_id == store.id for region in state.regions for peer in region.peers)
    return {
        "store": {
            "id": store.id,
            "address": store.address,
            "state_name": store.state_name,
            "labels": labels,
            "last_heartbeat": time.time_ns() if store.is_running else 0,
        },
        "status": {"leader_count": leaders, "region_count": replicas},
    }


def _post(
    placement: Placement, method: str, path: str, query: dict[str, str], body: object
) -> object:
    area, _, name = path.rpartition("/")
    if area == "schedulers" and name in placement.schedulers and isinstance(body, dict):
        placement.paused.pop(name, None)
        if body["delay"]:
            placement.paused[name] = int(body["delay"])
        return "Pause or resume the scheduler successfully."
    if path == "config" and isinstance(body, dict):
        values = {key.removeprefix("schedule."): value for key, value in body.items()}
        if "ttlSecond" not in query:
            placement.settings.update(values)
        elif int(query["ttlSecond"]):
            placement.changed.update(_parsed(values))
        else:
            placement.changed = {k: v for k, v in placement.changed.items() if k not in values}
        return "The config is updated."
    if area == "config/region-label" and name == "rule" and isinstance(body, dict):
        placement.rules[str(body["id"])] = body
        return "Update region label rule successfully."
    if area == "config/region-label/rule" and method == "DELETE":
        placement.rules.pop(unquote(name), None)
        return "Delete region label rule successfully."
    raise LookupError(path)


def _parsed(values: dict[str, object]) -> dict[str, object]:
    """Return the temporary settings that take effect; PD cannot parse large JSON numbers again."""
    return {
        name: int(value) if isinstance(value, str) and value.isdecimal() else value
        for name, value in values.items()
        if not isinstance(value, int) or value < 1_000_000
    }


def _regions(regions: list[Region]) -> object:
    """Return Regions in PD's JSON format."""
    return {"count": len(regions), "regions": [_region(region) for region in regions]}


def _region(region: Region) -> object:
    peers = [
        {"id": peer.id, "store_id": peer.store_id, "role_name": "Voter"} for peer in region.peers
    ]
    return {
        "id": region.id,
        "start_key": region.start.hex().upper(),
        "end_key": region.end.hex().upper(),
        "epoch": {"conf_ver": region.conf_ver, "version": region.version},
        "peers": peers,
        "leader": peers[region.peers.index(region.leader)],
    }
