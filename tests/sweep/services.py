"""Serve a bucket or a fake cluster from another process, and fail chosen requests there."""

import json
import multiprocessing
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote, unquote

from tests.sweep.oracle import digest

REQUEST = "request"


class Service:
    """Records the requests of a command, and decides which of them fail.

    `has_files` says whether the command's file calls differ from those of other scenarios.
    """

    has_files = True

    def __init__(self, stack):
        self.stack, self._lock = stack, threading.Lock()
        self._fault, self._calls, self._matches = {}, [], 0
        self._has_ended = threading.Event()

    def reset(self):
        """Return to the state after the setup."""

    def begin(self, command, fault):
        """Prepare for a run, and return its command with the service's address."""
        self._fault, self._calls, self._matches = fault, [], 0
        self._has_ended = threading.Event()
        return command

    def end(self):
        """Return the requests that have failed, or all of them if no fault was chosen."""
        self._has_ended.set()
        return self._calls

    def state(self):
        return {}

    def decide(self, name):
        """Return how a request fails: "refused", "lost" after it is applied, or ""."""
        fault = self._fault
        with self._lock:
            self._matches += name == fault.get("path")
            past = self._matches - fault.get("nth", 0)
            fails = name == fault.get("path") and 0 <= past < (fault["times"] or past + 1)
            if fails or "call" not in fault:
                self._calls.append([REQUEST, name, "", ""])
        if fails and fault.get("hang"):
            Path("../calls").write_text(f"{REQUEST}\t{name}\t\t\n")
            self._has_ended.wait()
        return fault["how"] if fails else ""


class Bucket(Service):
    """The GCS emulator, which holds the directory `repo` while a command runs."""

    has_files = False

    def __init__(self, stack):
        import urllib3

        from tests.storage.gcs_sessions import GcsSessions
        from tests.storage.servers import Fault, FaultProxy, gcs_server

        super().__init__(stack)
        faults = {"refused": Fault.STATUS_503, "lost": Fault.LOST_ANSWER}
        endpoint = stack.enter_context(gcs_server())
        proxy = FaultProxy(endpoint, lambda e: faults.get(self.decide(_name(e))), GcsSessions())
        self._url = f"gcs://bucket/repo?endpoint={stack.enter_context(proxy.running()).endpoint}"
        self._http, self._objects = urllib3.connection_from_url(endpoint), {}

    def _ask(self, method, path, body=None):
        answer = self._http.request(method, path, body=body)
        assert answer.status < 300, (path, answer.data)
        return answer.data

    def begin(self, command, fault):
        files = {str(e): e.read_bytes() for e in Path("repo").rglob("*") if e.is_file()}
        for name in self._objects.keys() - files.keys():
            self._ask("DELETE", f"/storage/v1/b/bucket/o/{quote(name, '')}")
        for name, data in sorted(files.items()):
            if self._objects.get(name) != data:
                query = f"uploadType=media&name={quote(name, '')}"
                self._ask("POST", f"/upload/storage/v1/b/bucket/o?{query}", data)
        return super().begin(command, fault).replace("--storage repo", f"--storage {self._url}")

    def end(self):
        shutil.rmtree("repo")
        self._objects = {}
        for each in json.loads(self._ask("GET", "/storage/v1/b/bucket/o")).get("items", ()):
            name = each["name"]
            data = self._ask("GET", f"/download/storage/v1/b/bucket/o/{quote(name, '')}?alt=media")
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_bytes(data)
            self._objects[name] = data
        return super().end()


def _name(request):
    """Return a request's method and object, without random parts."""
    text = unquote(request.target) + " " + request.body[:400].decode("latin-1")
    named = re.search(r"repo/[\w./-]*", text)
    return f"{request.method} " + re.sub(r"[0-9a-f]{8,}", "N", named[0] if named else "")


class _FakeCluster(Service):
    def __init__(self, stack):
        import grpc

        from tests.support.fake_cluster import cluster, web

        super().__init__(stack)
        answer_http, decide = web.answer_http, self.decide

        def failing_http(state, placement, method, url, body):
            how = decide(f"{method} " + re.sub(r"[0-9a-f-]{8,}", "N", url.partition("?")[0]))
            answer = None if how == "refused" else answer_http(state, placement, method, url, body)
            if how:
                raise web.Rejected(503, "unavailable")
            return answer

        class Failing(grpc.ServerInterceptor):
            def intercept_service(self, continuation, details):
                handler, how = continuation(details), decide(details.method)
                return _failing(handler, how) if handler and how else handler

        web.answer_http = failing_http
        cluster._server = lambda: grpc.server(
            ThreadPoolExecutor(32), interceptors=[Failing()], options=cluster._OPTIONS
        )
        self.cluster = None

    def start(self, **options):
        from tests.support.fake_cluster.cluster import Cluster

        self.cluster = self.stack.enter_context(Cluster(Path("live"), stores=1, **options))

    def begin(self, command, fault):
        return f"{super().begin(command, fault)} --pd {self.cluster.pd_address}"

    def state(self):
        # A safe point that is no longer renewed must expire within minutes.
        points = self.cluster.placement.service_safe_points.values()
        return {"harm": list(self.cluster.findings), "gc": [e for _, e in points if e > 300]}


def _failing(handler, how):
    import grpc

    kinds = "unary_unary", "unary_stream", "stream_unary", "stream_stream"
    kind = next(each for each in kinds if getattr(handler, each))

    def serve(request, context):
        if how == "lost":
            answer = getattr(handler, kind)(request, context)
            if handler.response_streaming:
                next(answer, None)
        context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")

    return handler._replace(**{kind: serve})


class RunningCluster(_FakeCluster):
    """A cluster whose one store has the scenario's data."""

    def reset(self):
        from tests.support.source.running_stores import write_raft_logs

        if self.cluster is None:
            shutil.copytree("store/db", "live/store-1")
            self.start(has_raft=True)
            write_raft_logs(self.cluster)


class EmptyCluster(_FakeCluster):
    """A new cluster for each restore."""

    def reset(self):
        self.stack.close()
        shutil.rmtree("live", ignore_errors=True)
        Path("live").mkdir()
        self.start()

    def begin(self, command, fault):
        # bkctl waits up to 25 s for a lock to expire, but the sweep shortens its waits.
        if self.cluster.locks():
            self.cluster.advance(20)
        return super().begin(command, fault)

    def state(self):
        # A failed commit of the restore's mark leaves a lock, which the next run must resolve.
        locks = self.cluster.locks()
        found = sorted(locks), self.cluster.contents(ignored=[e.start_ts for e in locks.values()])
        return super().state() | {"cluster": digest(repr(found).encode())}


@contextmanager
def serving(kind):
    """Run a service in a child process, and yield a function that calls its methods."""
    if kind is None:
        own = Service(None)
        yield lambda method, *arguments: getattr(own, method)(*arguments)
        return
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=_serve, args=(kind, theirs))
    process.start()
    theirs.close()
    # The forks that become bkctl would take the service for their own child, and end it.
    multiprocessing.process._children.discard(process)

    def call(*message):
        ours.send(message)
        return ours.recv()

    try:
        yield call
    finally:
        ours.send(None)
        process.join()


def _serve(kind, connection):
    with ExitStack() as stack:
        service = kind(stack)
        for method, *arguments in iter(connection.recv, None):
            connection.send(getattr(service, method)(*arguments))
