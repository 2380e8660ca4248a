from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

import pytest
from msgspec import structs

from bkctl.errors import StorageError
from bkctl.storage.azure.backend import AzureStorage
from bkctl.storage.base import AlreadyExistsError, TransientError
from bkctl.storage.limit import RateLimit, TokenBucket
from bkctl.storage.retry import RetryStorage
from bkctl.storage.url import parse_storage
from tests.storage.clouds import Endpoints, url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.hierarchical import AzureFolders
from tests.storage.servers import Clock, Fault, FaultProxy, Request, first

pytestmark = pytest.mark.xdist_group("object-stores")

CHUNK = 256 << 10


@pytest.fixture(scope="module")
def server(endpoints: Endpoints) -> str:
    return endpoints["azblob"]


@pytest.fixture
def proxy(server: str) -> Iterator[FaultProxy]:
    with FaultProxy(server).running() as proxy:
        yield proxy


@pytest.fixture
def storage(proxy: FaultProxy) -> Iterator[AzureStorage]:
    with open_azure(proxy) as storage:
        yield storage


def open_azure(proxy: FaultProxy, options: str = "") -> AzureStorage:
    options = f"&timeout=5&chunk-size={CHUNK}{options}"
    return AzureStorage(parse_storage(url_of("azblob", proxy.endpoint, uuid4().hex, options)))


def file_of(tmp_path: Path, content: bytes) -> Path:
    path = tmp_path / uuid4().hex
    path.write_bytes(content)
    return path


def is_second_block(request: Request) -> bool:
    # Ids are base64, of what ends with the block's number.
    is_block = parse_qs(urlsplit(request.target).query).get("comp") == ["block"]
    return is_block and b64encode(b"00001").decode()[:-1] in request.target


def is_completion(request: Request) -> bool:
    return "comp=blocklist" in request.target


@pytest.mark.parametrize(
    "fault", [Fault.STATUS_503, Fault.CUT_REQUEST, Fault.LOST_ANSWER, Fault.DAMAGED_REQUEST]
)
def test_an_interrupted_upload_resumes_at_its_current_block(
    storage: AzureStorage, proxy: FaultProxy, tmp_path: Path, fault: Fault
) -> None:
    content = os.urandom(2 * CHUNK + 99)
    path = file_of(tmp_path, content)
    proxy.plan = first(fault, 1, is_second_block)
    with pytest.raises(TransientError, match=r"x: cannot be uploaded") as e:
        storage.save_file("x", path)
    assert e.value.progressed
    assert path.exists()
    assert storage.stat("x") is None
    before = proxy.requests["PUT"]
    storage.save_file("x", path)
    assert proxy.requests["PUT"] - before == 3
    assert storage.read("x") == content


@pytest.mark.parametrize("fault", [Fault.STATUS_503, Fault.LOST_ANSWER, Fault.CUT_REQUEST])
def test_a_completion_without_a_response_is_repeated(
    storage: AzureStorage, proxy: FaultProxy, tmp_path: Path, fault: Fault
) -> None:
    content = os.urandom(CHUNK + 99)
    path = file_of(tmp_path, content)
    proxy.plan = first(fault, 1, is_completion)
    with pytest.raises(TransientError):
        storage.save_file("x", path)
    storage.save_file("x", path)
    assert storage.read("x") == content
    assert not path.exists()


def test_an_upload_restarts_if_its_blocks_are_lost(
    storage: AzureStorage, proxy: FaultProxy, tmp_path: Path
) -> None:
    content = os.urandom(CHUNK + 99)
    path = file_of(tmp_path, content)
    proxy.plan = first(Fault.STATUS_503, 1, is_completion)
    with pytest.raises(TransientError):
        storage.save_file("x", path)
    plain = proxy.forward
    body = b"<Error><Code>InvalidBlockList</Code><Message>No such block.</Message></Error>"
    refusal = Answer(400, {"Content-Type": "application/xml"}, body)
    proxy.forward = (  # type: ignore[method-assign]
        lambda request: refusal if is_completion(request) else plain(request)
    )
    with pytest.raises(TransientError, match="the service lost part of the upload") as e:
        storage.save_file("x", path)
    assert not e.value.progressed
    proxy.forward = plain  # type: ignore[method-assign]
    storage.save_file("x", path)
    assert storage.read("x") == content


@pytest.mark.parametrize("exclusive", [True, False])
def test_a_corrupt_upload_is_refused_and_can_be_retried(
    storage: AzureStorage, proxy: FaultProxy, exclusive: bool
) -> None:
    put = storage.create if exclusive else storage.write
    proxy.plan = first(Fault.DAMAGED_REQUEST, 1, lambda request: request.method == "PUT")
    with pytest.raises(TransientError, match=r"x: cannot be written .*MD5"):
        put("x", b"content")
    assert storage.stat("x") is None
    put("x", b"content")


@pytest.mark.parametrize("size", [7, CHUNK + 99])
def test_a_corrupt_download_is_detected(
    storage: AzureStorage, proxy: FaultProxy, tmp_path: Path, size: int
) -> None:
    content = os.urandom(size)
    storage.save_file("x", file_of(tmp_path, content))
    proxy.plan = first(Fault.DAMAGED_ANSWER, 1, lambda request: request.method == "GET")
    with pytest.raises(TransientError, match="corrupted during download"):
        storage.read("x")
    assert storage.read("x") == content


def test_a_truncated_response_is_retried_only_by_the_retry_policy(
    storage: AzureStorage, proxy: FaultProxy
) -> None:
    storage.write("x", b"content")
    proxy.plan = first(Fault.CUT_ANSWER, 1, lambda request: request.method == "GET")
    with pytest.raises(TransientError, match="x: cannot be read"):
        storage.read("x")
    assert proxy.requests["GET"] == 1
    assert storage.read("x") == b"content"


def test_a_create_whose_response_was_lost_succeeds(
    storage: AzureStorage, proxy: FaultProxy
) -> None:
    clock = Clock()
    retrying = RetryStorage(storage, clock=clock, sleep=clock.sleep)
    proxy.plan = first(Fault.LOST_ANSWER, 1, lambda request: request.method == "PUT")
    retrying.create("claim", b"mine")
    with pytest.raises(AlreadyExistsError):
        retrying.create("claim", b"mine")
    assert len(clock.slept) == 1


def test_a_reader_stays_with_the_version_it_opened(storage: AzureStorage) -> None:
    storage.write("x", b"first")
    with storage.open("x") as reader:
        storage.write("x", b"other")
        with pytest.raises(StorageError, match="no such object"):
            reader.read_at(0, 5)


def test_an_interrupted_listing_resumes_at_its_current_page(
    proxy: FaultProxy, storage: AzureStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = [f"a/{number}" for number in range(7)]
    for name in expected:
        storage.write(name, b"")
    in_twos = partial(storage._client.list_blobs, results_per_page=2)
    monkeypatch.setattr(storage._client, "list_blobs", in_twos)
    clock = Clock()
    retrying = RetryStorage(storage, clock=clock, sleep=clock.sleep)
    proxy.plan = first(Fault.STATUS_503, 2, lambda request: "marker=" in request.target)
    assert [info.name for info in retrying.list("a")] == expected
    # Four pages, two of them asked for again.
    assert proxy.requests["GET"] == 4 + 2
    assert storage.list_folders() == ("a",)


def test_directory_trees_are_listed_in_name_order(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with AzureFolders(server).running() as proxy, open_azure(proxy) as storage:
        expected = ["a-2/1", "a-2/2", "a.b", "a/1", "a/b/1", "a/b/2", "a0"]
        for name in reversed(expected):
            storage.write(name, b"")
        assert [info.name for info in storage.list()] == expected
        in_threes = partial(storage._client.list_blobs, results_per_page=3)
        monkeypatch.setattr(storage._client, "list_blobs", in_threes)
        assert [info.name for info in storage.list()] == expected
        assert [info.name for info in storage.list(after="a.b")] == expected[3:]
        assert storage.list_folders() == ("a", "a-2")
        assert storage.stat("a") is None


def test_only_data_files_use_the_requested_access_tier(proxy: FaultProxy, tmp_path: Path) -> None:
    seen: list[Request] = []
    proxy.plan = seen.append
    with open_azure(proxy, "&access-tier=cool") as storage:
        storage.write("x", b"1")
        storage.save_file("y", file_of(tmp_path, bytes(CHUNK + 1)))
        storage.save_file("small/x", file_of(tmp_path, b"2"))
    made = [r for r in seen if r.target.endswith("/x") or is_completion(r)]
    assert [r.headers.get("x-ms-access-tier") for r in made] == [None, "Cool", "Cool"]


def test_uploads_obey_the_rate_limit_within_a_file(
    proxy: FaultProxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken: list[int] = []
    monkeypatch.setattr(TokenBucket, "take", lambda self, nbytes: taken.append(nbytes))
    url = url_of("azblob", proxy.endpoint, uuid4().hex, f"&chunk-size={CHUNK}")
    spec = structs.replace(parse_storage(url), rate_limit=RateLimit(1, tmp_path / "rate"))
    content = os.urandom(CHUNK + 100_000)
    with AzureStorage(spec) as storage:
        storage.save_file("x", file_of(tmp_path, content))
        assert sum(taken) == len(content)
        assert max(taken) <= 65536
        assert storage.read("x") == content
