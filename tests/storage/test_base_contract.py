"""Test that every implementation of Storage meets the same contract."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest

from bkctl.errors import StorageError
from bkctl.storage.base import AlreadyExistsError, ChangedError, NotFoundError, Storage
from bkctl.storage.metrics import Metrics, MetricsStorage
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.storage.hierarchical import AzureFolders, GoogleFolders
from tests.storage.lacking import LACKING

pytestmark = pytest.mark.xdist_group("object-stores")

CHUNK = 5 << 20
TREES = {"gcs-tree": GoogleFolders, "azblob-tree": AzureFolders}


@pytest.fixture(
    params=["local", *CLOUDS, "minio", "gcs-counted", *(f"s3-{name}" for name in LACKING), *TREES]
)
def storage(
    request: pytest.FixtureRequest, endpoints: Endpoints, tmp_path: Path
) -> Iterator[Storage]:
    kind, _, special = str(request.param).partition("-")
    with ExitStack() as stack:
        url = str(tmp_path / "root")
        if kind != "local":
            endpoint = endpoints[kind]
            if special in LACKING:
                endpoint = stack.enter_context(LACKING[special](endpoint).running()).endpoint
            elif request.param in TREES:
                endpoint = stack.enter_context(TREES[request.param](endpoint).running()).endpoint
            url = url_of(kind, endpoint, uuid4().hex, f"&chunk-size={CHUNK}")
        metrics = Metrics() if special == "counted" else None
        opened = stack.enter_context(open_storage(parse_storage(url), metrics))
        if special in LACKING:
            # Who claims a name beside others comes again, and the pauses are made for networks.
            retrying = vars(opened)["_inner"]
            retrying.sleep = lambda seconds: threading.Event().wait(seconds / 200)
        yield opened


def names(storage: Storage, prefix: str = "", after: str = "") -> list[str]:
    return [info.name for info in storage.list(prefix, after)]


def file_of(tmp_path: Path, content: bytes) -> Path:
    path = tmp_path / uuid4().hex
    path.write_bytes(content)
    return path


@pytest.mark.thorough
def test_an_object_can_be_written_read_and_replaced(storage: Storage) -> None:
    for content in (b"one", b"second", b""):
        storage.write("a/b", content)
        assert storage.read("a/b") == content
        info = storage.stat("a/b")
        assert info is not None
        assert (info.name, info.size) == ("a/b", len(content))
        assert info.modified > 1.7e9
    assert names(storage) == ["a/b"]


def test_no_socket_timeout_covers_an_entire_large_object(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The timeout of `sendall` limits the whole call, however steadily the bytes flow."""
    sizes, send, writer = [0], socket.socket.sendall, threading.current_thread()

    def measured(self: socket.socket, data: bytes) -> None:
        if threading.current_thread() is writer:
            sizes.append(len(data))
        send(self, data)

    monkeypatch.setattr(socket.socket, "sendall", measured)
    content = os.urandom(2 << 20)
    storage.write("report.json", content)
    assert max(sizes) <= 1 << 20
    assert storage.read("report.json") == content


def test_a_missing_object_is_reported_as_missing(storage: Storage) -> None:
    assert storage.stat("none") is None
    for read in (storage.read, storage.open):
        with pytest.raises(NotFoundError, match="none: no such object"):
            read("none")
    storage.delete("none")
    assert names(storage, "none") == []
    assert storage.list_folders("none") == ()


@pytest.mark.parametrize("size", [0, 99, 100, 101, 5000])
def test_an_object_opened_with_a_prefetched_end_reads_normally(storage: Storage, size: int) -> None:
    content = os.urandom(size)
    storage.write("a/b", content)
    with storage.open_end("a/b", 100) as reader:
        assert reader.size == size
        for offset, length in ((0, size), (size // 2, 7), (size - min(size, 100), 50), (size, 1)):
            assert reader.read_at(offset, length) == content[offset : offset + length]
    storage.delete("a/b")
    with pytest.raises(NotFoundError, match="a/b: no such object"):
        storage.open_end("a/b", 100)


def test_create_refuses_a_name_that_is_taken_and_keeps_its_content(storage: Storage) -> None:
    storage.create("a/lock", b"first")
    with pytest.raises(AlreadyExistsError, match="a/lock: already exists"):
        storage.create("a/lock", b"second")
    with pytest.raises(AlreadyExistsError):
        storage.create("a/lock", b"first")
    assert storage.read("a/lock") == b"first"


@pytest.mark.thorough
def test_exactly_one_thread_wins_a_concurrent_create(storage: Storage) -> None:
    barrier = threading.Barrier(6)
    won: list[bytes] = []

    def contend(content: bytes) -> None:
        barrier.wait()
        try:
            storage.create("a/lock", content)
        except AlreadyExistsError:
            return
        won.append(content)

    threads = [threading.Thread(target=contend, args=(b"%d" % i,)) for i in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(won) == 1
    assert storage.read("a/lock") == won[0]


@pytest.mark.thorough
def test_an_exchange_replaces_or_removes_only_the_expected_content(storage: Storage) -> None:
    storage.create("a/lock", b"first")
    storage.exchange("a/lock", b"first", b"second, longer")
    assert storage.read("a/lock") == b"second, longer"
    for old in (b"first", b"second, shorter", b"", b"second, longer and longer"):
        for new in (b"third", None):
            with pytest.raises(ChangedError, match="a/lock: changed since it was last read"):
                storage.exchange("a/lock", old, new)
    assert storage.read("a/lock") == b"second, longer"
    storage.exchange("a/lock", b"second, longer", None)
    assert storage.stat("a/lock") is None
    for new in (b"third", None):
        with pytest.raises(ChangedError):
            storage.exchange("a/lock", b"second, longer", new)
        with pytest.raises(ChangedError):
            storage.exchange("none", b"", new)
    assert names(storage) == []


@pytest.mark.thorough
def test_exactly_one_thread_wins_a_concurrent_exchange(storage: Storage) -> None:
    storage.create("a/lock", b"left behind")
    for turn in range(5):
        barrier = threading.Barrier(6)
        before = storage.read("a/lock")
        won: list[bytes] = []

        def contend(
            content: bytes,
            barrier: threading.Barrier = barrier,
            before: bytes = before,
            won: list[bytes] = won,
        ) -> None:
            barrier.wait()
            try:
                storage.exchange("a/lock", before, content)
            except ChangedError:
                return
            won.append(content)

        threads = [
            threading.Thread(target=contend, args=(b"%d of %d" % (i, turn),)) for i in range(6)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(won) == 1
        assert storage.read("a/lock") == won[0]


def test_an_oversized_object_is_refused_and_not_truncated(storage: Storage) -> None:
    storage.write("x", b"12345")
    assert storage.read("x", 5) == b"12345"
    with pytest.raises(StorageError, match="has 5 bytes where at most 4"):
        storage.read("x", 4)


@pytest.mark.thorough
def test_files_are_saved_together(storage: Storage, tmp_path: Path) -> None:
    contents = {f"{i}.sst": os.urandom(i * 1000) for i in range(20)}
    paths = {name: file_of(tmp_path, content) for name, content in contents.items()}
    storage.save_files("b", paths)
    assert {name: storage.read(f"b/{name}") for name in contents} == contents
    assert names(storage) == sorted(f"b/{name}" for name in contents)
    assert not any(path.exists() for path in paths.values())
    with pytest.raises(StorageError, match=r"b/x: .*No such file"):
        storage.save_files("b", {"x": tmp_path / "none"})


def test_any_part_of_an_object_can_be_read(storage: Storage) -> None:
    content = bytes(range(256)) * 40
    storage.write("x", content)
    with storage.open("x") as reader:
        assert reader.size == len(content)
        for offset, length in ((0, 10), (250, 20), (10235, 100), (0, 1 << 40), (99999, 1), (5, 0)):
            assert reader.read_at(offset, length) == content[offset : offset + length]
        for offset, length in ((-1, 1), (0, -1)):
            with pytest.raises(ValueError, match="neither may be negative"):
                reader.read_at(offset, length)
    storage.write("empty", b"")
    with storage.open("empty") as reader:
        assert (reader.size, reader.read_at(0, 10)) == (0, b"")


@pytest.mark.thorough
def test_listings_are_sorted_by_name_and_limited_to_their_directory(storage: Storage) -> None:
    for name in ("b/2", "a/1", "b-c/3", "b/x/4", "5", "bb/6", "ä/7"):
        storage.write(name, name.encode())
    everything = sorted(["b/2", "a/1", "b-c/3", "b/x/4", "5", "bb/6", "ä/7"])
    assert names(storage) == everything
    assert names(storage, "b") == names(storage, "b/") == ["b/2", "b/x/4"]
    assert names(storage, "b", after="b/2") == ["b/x/4"]
    for name in everything:
        assert names(storage, after=name) == [other for other in everything if other > name]
    assert storage.list_folders() == ("a", "b", "b-c", "bb", "ä")
    assert storage.list_folders("b") == ("x",)
    assert (storage.list_names("b"), storage.list_names("none")) == (("2", "x"), ())
    assert [info.size for info in storage.list("b")] == [3, 5]


def test_deleting_an_object_also_removes_its_empty_directory(storage: Storage) -> None:
    storage.write("a/b", b"1")
    storage.write("c", b"1")
    storage.delete("a/b")
    assert storage.stat("a/b") is None
    assert storage.list_folders() == ()
    assert names(storage) == ["c"]


@pytest.mark.thorough
@pytest.mark.parametrize("size", [0, 1, 1 << 20, CHUNK, CHUNK + 1, 2 * CHUNK + 4321])
def test_saving_a_file_stores_it_and_removes_the_local_file(
    storage: Storage, tmp_path: Path, size: int
) -> None:
    content = os.urandom(size)
    path = file_of(tmp_path, content)
    storage.save_file("b/x.sst", path)
    assert not path.exists()
    assert storage.read("b/x.sst") == content
    with storage.open("b/x.sst") as reader:
        assert reader.read_at(size // 2, 100) == content[size // 2 :][:100]
    storage.save_file("b/x.sst", file_of(tmp_path, b"replaced"))
    assert storage.read("b/x.sst") == b"replaced"
    assert names(storage) == ["b/x.sst"]


def test_a_missing_file_cannot_be_saved(storage: Storage, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match=r"x: .*missing"):
        storage.save_file("x", tmp_path / "missing")
    assert storage.stat("x") is None


def test_staged_files_are_not_objects_and_can_be_discarded(storage: Storage) -> None:
    staging = storage.staging_dir("b")
    if staging is not None:
        (staging / "left").write_bytes(b"1")
    storage.write("b/x", b"1")
    storage.discard_staging("b")
    assert names(storage) == ["b/x"]


def test_names_are_checked_by_every_method(storage: Storage, tmp_path: Path) -> None:
    path = file_of(tmp_path, b"")
    for name in ("../x", "/x", "a//b", "a\nb"):
        for attempt in (
            lambda name=name: storage.stat(name),
            lambda name=name: storage.read(name),
            lambda name=name: storage.open(name),
            lambda name=name: storage.delete(name),
            lambda name=name: storage.write(name, b""),
            lambda name=name: storage.create(name, b""),
            lambda name=name: storage.exchange(name, b"", None),
            lambda name=name: storage.save_file(name, path),
            lambda name=name: names(storage, name),
            lambda name=name: storage.list_folders(name),
        ):
            with pytest.raises(StorageError, match="invalid object name"):
                attempt()
    assert path.exists()


def test_a_storage_may_be_closed_twice(storage: Storage) -> None:
    storage.write("x", b"")
    storage.close()
    storage.close()


def test_each_counter_sees_every_download(storage: Storage) -> None:
    counters = Metrics(), Metrics()
    both = MetricsStorage(MetricsStorage(storage, counters[0]), counters[1])
    storage.write("file", bytes(1000))
    with both.open("file") as reader:
        reader.read_at(0, 1000)
    assert [sum(e.bytes_received for e in each.snapshot()) for each in counters] == [1000] * 2
