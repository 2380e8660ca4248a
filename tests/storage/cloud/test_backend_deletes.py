"""Test batch deletion, including objects that the service fails to delete in a batch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from email import message_from_bytes
from uuid import uuid4

import pytest

from bkctl.errors import StorageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.base import Storage
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.hierarchical import AzureFolders, GoogleFolders
from tests.storage.lacking import LackingService
from tests.storage.servers import Clock, Fault, FaultProxy, Request, first

pytestmark = pytest.mark.xdist_group("object-stores")

COUNT = 130
REQUESTS = {"gcs": 2, "s3": 1, "azblob": 1}


class GcsBatches(FaultProxy):
    """A proxy that runs the requests of a batch one by one, as fake-gcs-server ignores them."""

    def forward(self, request: Request) -> Answer:
        if not request.target.startswith("/batch/"):
            return super().forward(request)
        head = f"Content-Type: {request.headers['content-type']}\n\n".encode()
        answers = []
        for part in message_from_bytes(head + request.body).walk():
            if part.get_content_type() == "application/http":
                method, url, _ = str(part.get_payload()).split(None, 2)
                target = url.removeprefix(self.endpoint)
                status = super().forward(Request(method, target, {}, lambda: b"")).status
                answers.append(f"Content-Type: application/http\n\nHTTP/1.1 {status} told\n\n")
        body = "".join(f"--end\n{answer}\n" for answer in answers) + "--end--\n"
        return Answer(200, {"Content-Type": "multipart/mixed; boundary=end"}, body.encode())


def before(endpoint: str, kind: str) -> FaultProxy:
    return (GcsBatches if kind == "gcs" else FaultProxy)(endpoint)


@contextmanager
def asked(proxy: FaultProxy, kind: str) -> Iterator[tuple[FaultProxy, Storage]]:
    """Yield a proxy and a storage that uses it, with retries that do not sleep."""
    with ExitStack() as stack:
        url = url_of(kind, stack.enter_context(proxy.running()).endpoint, uuid4().hex)
        storage = stack.enter_context(open_storage(parse_storage(url)))
        clock = Clock()
        vars(vars(storage)["_inner"]).update(clock=clock, sleep=clock.sleep)
        yield proxy, storage


def filled(storage: Storage, count: int = COUNT) -> list[str]:
    names = [f"b/{number:04}" for number in range(count)]
    for name in names:
        storage.write(name, b"1")
    return names


def left(storage: Storage) -> list[str]:
    return [info.name for info in storage.list()]


@pytest.mark.thorough
@pytest.mark.parametrize("kind", CLOUDS)
def test_hundreds_of_objects_are_deleted_in_one_request(kind: str, endpoints: Endpoints) -> None:
    with asked(before(endpoints[kind], kind), kind) as (proxy, storage):
        names = filled(storage)
        proxy.requests.clear()
        storage.delete_all([*names[1:], "b/never-there"])
        assert sum(proxy.requests.values()) == REQUESTS[kind]
        assert left(storage) == names[:1]


def test_a_gcs_emulator_without_batches_gets_one_request_per_object(endpoints: Endpoints) -> None:
    with open_storage(parse_storage(url_of("gcs", endpoints["gcs"], uuid4().hex))) as storage:
        storage.delete_all(filled(storage, 20))
        assert left(storage) == []


@pytest.mark.parametrize("kind", CLOUDS)
def test_a_batch_whose_response_was_lost_is_sent_again(kind: str, endpoints: Endpoints) -> None:
    with asked(before(endpoints[kind], kind), kind) as (proxy, storage):
        names = filled(storage, 20)
        proxy.plan = first(Fault.LOST_ANSWER, 1, lambda request: request.method == "POST")
        storage.delete_all(names)
        assert proxy.faults[Fault.LOST_ANSWER] == 1
        assert left(storage) == []


@pytest.mark.thorough
def test_a_service_without_batches_gets_one_request_per_object(endpoints: Endpoints) -> None:
    service = LackingService(endpoints["s3"], batches=False)
    with asked(service, "s3") as (_, storage):
        for _ in range(2):
            storage.delete_all(filled(storage, 20))
            assert left(storage) == []
        assert service.lacked["batches"] == 1


def test_objects_that_a_batch_did_not_delete_are_reported_by_name(endpoints: Endpoints) -> None:
    def forward(request: Request) -> Answer:
        if request.method == "POST" and request.target.endswith("?delete"):
            key = request.body.split(b"<Key>")[3].split(b"</Key>")[0]
            error = b"<Error><Key>%b</Key><Code>AccessDenied</Code></Error>" % key
            body = b"<DeleteResult>%b</DeleteResult>" % error
            return Answer(200, {"Content-Type": "application/xml"}, body)
        if request.method == "DELETE":
            body = b"<Error><Code>AccessDenied</Code></Error>"
            return Answer(403, {"Content-Type": "application/xml"}, body)
        return plain(request)

    with asked(FaultProxy(endpoints["s3"]), "s3") as (proxy, storage):
        names = filled(storage, 5)
        plain = proxy.forward
        proxy.forward = forward  # type: ignore[method-assign]
        with pytest.raises(StorageError, match=r"b/0002: cannot be deleted \(permission"):
            storage.delete_all(names)


@pytest.mark.parametrize(("kind", "service"), [("gcs", GoogleFolders), ("azblob", AzureFolders)])
def test_directories_are_removed_with_their_last_object(
    kind: str, service: type[GoogleFolders | AzureFolders], endpoints: Endpoints
) -> None:
    with asked(service(endpoints[kind]), kind) as (proxy, storage):
        for name in ("a/backupmeta", "a/1_2_write.sst", "a/checkpoint/1", "a-2/backupmeta"):
            storage.write(name, b"1")
        top = storage.url.partition("bucket/")[2].partition("?")[0]
        assert left(storage) == [
            "a-2/backupmeta",
            "a/1_2_write.sst",
            "a/backupmeta",
            "a/checkpoint/1",
        ]
        storage.remove_folder("a")
        assert f"{top}/a" in proxy.folders
        BackupDir(storage, "a").delete()
        assert left(storage) == ["a-2/backupmeta"]
        assert {each for each in proxy.folders if each.startswith(top)} == {top, f"{top}/a-2"}


@pytest.mark.parametrize("kind", CLOUDS)
def test_a_flat_namespace_has_no_directories_to_remove(kind: str, endpoints: Endpoints) -> None:
    with asked(before(endpoints[kind], kind), kind) as (_, storage):
        storage.write("a/1", b"1")
        storage.remove_folder("a")
        storage.remove_folder("b")
        assert left(storage) == ["a/1"]
