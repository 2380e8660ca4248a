"""Tests finding the end of a Raft Engine file, and distinguishing a torn tail from corruption."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.errors import CorruptionError, SourceError
from bkctl.raft.raft_log.batches import batch_search as search
from bkctl.raft.raft_log.files import file_scan as walk
from bkctl.raft.raft_log.files.file_scan import Walk
from bkctl.raft.raft_log.files.log_file import FileId, LogFile, PlainFile, Queue
from tests.raft.raft_log.writer import Batch, FileWriter
from tests.support.raft.log_files import open_log

HEADER_V1, HEADER_V2 = 61, 69


def make(number: int) -> Batch:
    return Batch().entries(number, 1, [b"entry %d" % number] * 3).put(number, b"R", b"state")


def file_of(folder: Path, number: int = 3, batches: int = 5, version: int = 2) -> FileWriter:
    file = FileWriter(folder, number, version=version)
    for region_id in range(1, batches + 1):
        file.add(make(region_id), compress=region_id % 2 == 0)
    return file


def regions(path: Path, *, newest: bool = True, point_in_time: bool = False) -> list[int]:
    """The regions whose batches are read, in order."""
    file = open_log(path)
    try:
        found = Walk(file, is_newest=newest, point_in_time=point_in_time)
        return [batch.items[0].region_id for batch in found]
    finally:
        file.reader.close()


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("newest", [True, False])
def test_all_batches_are_read(tmp_path: Path, version: int, newest: bool) -> None:
    path = file_of(tmp_path, version=version).write()
    assert regions(path, newest=newest) == [1, 2, 3, 4, 5]


def test_a_header_alone_is_an_empty_file(tmp_path: Path) -> None:
    assert regions(FileWriter(tmp_path, 1).write(), newest=False) == []


@pytest.mark.parametrize("alignment", [16, 512, 4096])
def test_padding_to_an_alignment_is_skipped(tmp_path: Path, alignment: int) -> None:
    file = FileWriter(tmp_path, 1, alignment=alignment)
    for region_id in range(1, 9):
        file.add(make(region_id))
    assert regions(file.write(), newest=False) == [1, 2, 3, 4, 5, 6, 7, 8]


def test_unaligned_batches_are_read(tmp_path: Path) -> None:
    file = file_of(tmp_path)
    file.content[HEADER_V1:HEADER_V2] = (16).to_bytes(8, "big")
    assert regions(file.write()) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("size", [1, 15, 16, 17, 5000])
def test_preallocated_space_in_the_newest_file_is_not_corruption(tmp_path: Path, size: int) -> None:
    path = file_of(tmp_path).write(bytes(size))
    assert regions(path) == [1, 2, 3, 4, 5]
    with pytest.raises(
        CorruptionError, match=rf"{path.name}: the Raft log is corrupt at offset \d+"
    ):
        regions(path, newest=False)


def test_torn_tail_ends_the_log_at_any_truncation_point(tmp_path: Path) -> None:
    file = file_of(tmp_path)
    end = len(file.content)
    path = file.write()
    for cut in range(file.places[-1], end):
        os.truncate(path, cut)
        assert regions(path) == [1, 2, 3, 4]
        if cut > file.places[-1]:
            with pytest.raises(CorruptionError, match=f"corrupt at offset {file.places[-1]}"):
                regions(path, newest=False)


def test_stale_data_in_a_recycled_file_is_ignored(tmp_path: Path) -> None:
    old = file_of(tmp_path, number=2, batches=40)
    for batches in range(1, 12):
        new = file_of(tmp_path, number=8, batches=batches)
        path = new.write(bytes(old.content[len(new.content) :]))
        assert regions(path) == list(range(1, batches + 1))


def test_stale_batches_are_dismissed_without_a_read_for_each(tmp_path: Path) -> None:
    reads: list[int] = []

    def pread(descriptor: int, length: int, offset: int) -> bytes:
        reads.append(offset)
        return os.pread(descriptor, length, offset)

    old = b"".join(Batch().put(300, b"R", b"%012d" % n).encode(2) for n in range(100))
    # Two bytes after its start, each header looks like that of a batch of 2.6 MB.
    path = FileWriter(tmp_path, 8).write(old + bytes(3 << 20))
    file = LogFile(FileId(Queue.APPEND, 8), path, PlainFile(path, pread), path.stat().st_size)
    assert search.find_batch(file, 1) is None
    file.reader.close()
    assert len(reads) < 10


def test_offset_of_a_torn_tail_is_reported(tmp_path: Path) -> None:
    file = file_of(tmp_path)
    for left, torn_at in ((b"", None), (bytes(9), None), (b"x", len(file.content))):
        found = Walk(open_log(file.write(left)), is_newest=True)
        assert len([*found]) == 5
        assert found.torn_at == torn_at


@pytest.mark.thorough
@pytest.mark.parametrize("version", [1, 2])
def test_invalid_batch_before_valid_ones_is_corruption(tmp_path: Path, version: int) -> None:
    file = file_of(tmp_path, version=version)
    content = bytes(file.content)
    for place in range(file.places[0], file.places[-1]):
        damaged = bytearray(content)
        damaged[place] ^= 0xFF
        file.path.write_bytes(bytes(damaged) + bytes(100))
        first = max(at for at in file.places if at <= place)
        with pytest.raises(CorruptionError, match=rf"offset {first}: .*point-in-time"):
            regions(file.path)
        kept = file.places.index(first)
        assert regions(file.path, point_in_time=True) == list(range(1, kept + 1))
        with pytest.raises(CorruptionError, match=f"corrupt at offset {first}"):
            regions(file.path, newest=False, point_in_time=True)


@pytest.mark.parametrize("version", [1, 2])
def test_a_corrupt_header_never_hides_batches(tmp_path: Path, version: int) -> None:
    file = file_of(tmp_path, version=version)
    content = bytes(file.content)
    for place in range(file.places[0]):
        for flip in (0x01, 0x02, 0x03, 0x80):
            damaged = bytearray(content)
            damaged[place] ^= flip
            file.path.write_bytes(damaged)
            if version == 2 and place >= HEADER_V1 and flip != 0x03:
                # The alignment is another: batches are found all the same.
                assert regions(file.path) == [1, 2, 3, 4, 5]
            elif place == HEADER_V1 - 1 and damaged[place] == 3:
                with pytest.raises(SourceError, match=r"version 3 is not supported .* is damaged"):
                    regions(file.path)
            else:
                with pytest.raises(
                    CorruptionError, match=rf"{file.path.name}: the Raft log is corrupt at"
                ):
                    regions(file.path)


def test_a_new_file_without_its_header_is_empty(tmp_path: Path) -> None:
    whole = bytes(FileWriter(tmp_path, 1).content)
    path = tmp_path / "0000000000000004.raftlog"
    for size in range(HEADER_V2):
        for zeros in (0, 1, 5000):
            path.write_bytes(whole[:size] + bytes(zeros))
            assert regions(path) == []
    path.write_bytes(whole[:30])
    with pytest.raises(CorruptionError, match="header"):
        regions(path, newest=False)


@pytest.mark.parametrize("left", [b"x", bytes(100) + b"x"])
def test_invalid_file_header_is_corruption(tmp_path: Path, left: bytes) -> None:
    path = tmp_path / "0000000000000004.raftlog"
    path.write_bytes(left)
    with pytest.raises(CorruptionError, match=r"offset 0: the file does not start"):
        regions(path)
    assert regions(path, point_in_time=True) == []


def test_malformed_batch_with_valid_checksums_is_corruption(tmp_path: Path) -> None:
    file = file_of(tmp_path)
    batch = Batch()
    batch.items.append(b"\x05\x02\x01\x00")
    path = file.add(batch).write()
    with pytest.raises(CorruptionError, match="has valid checksums but cannot be parsed"):
        regions(path)
    assert regions(path, point_in_time=True) == [1, 2, 3, 4, 5]


@pytest.fixture
def small_windows(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    def set_window(size: int) -> None:
        monkeypatch.setattr(walk, "_WINDOW", size)
        monkeypatch.setattr(walk, "_ZEROS", bytes(size))
        monkeypatch.setattr(search, "_CHUNK", size)
        monkeypatch.setattr(search, "_STREAM", size)

    return set_window


@pytest.mark.thorough
@pytest.mark.parametrize("size", [16, 17, 40, 64, 100, 129])
def test_batches_that_span_or_exceed_the_read_buffer_are_read(
    tmp_path: Path, small_windows: Callable[[int], None], size: int
) -> None:
    small_windows(size)
    file = file_of(tmp_path)
    path = file.write(bytes(300))
    assert regions(path) == [1, 2, 3, 4, 5]
    for place in range(file.places[1], len(file.content)):
        damaged = bytearray(file.content)
        damaged[place] ^= 0xFF
        path.write_bytes(damaged)
        if place >= file.places[-1]:
            assert regions(path) == [1, 2, 3, 4]
        else:
            with pytest.raises(CorruptionError, match="corrupt at offset"):
                regions(path)


def batches_of_all_sizes() -> list[Batch]:
    many = Batch()
    for region_id in range(1, 200):
        many.put(region_id, b"R", b"x" * (region_id % 60)).compact(region_id, 1 << region_id % 60)
    ends = Batch().entries(1 << 60, 1 << 60, [b"x" * 100] * 900).entries(2, 5, [b"", b"y"])
    long = Batch().put(3, b"k" * 700, b"v" * 5000).entries(4, 1, []).delete(4, b"k" * 2000)
    return [many, ends, long.clean(1), Batch().clean(1), Batch().compact(1, 1), make(7)]


@pytest.mark.parametrize("number", range(6))
@pytest.mark.parametrize("signature", [0, 3])
@pytest.mark.parametrize("compress", [False, True])
def test_a_valid_batch_of_any_kind_is_found(
    tmp_path: Path, number: int, signature: int, compress: bool
) -> None:
    sound = batches_of_all_sizes()[number].encode(signature, compress=compress)
    old = [batch.encode(2) for batch in batches_of_all_sizes()]
    file = file_of(tmp_path)
    path = file.write(b"\xff" * 20 + b"".join(old) + sound + bytes(100))
    place = len(file.content) + 20 + sum(map(len, old))
    assert search.find_batch(open_log(path), len(file.content)) == place


def test_valid_batch_is_found_at_any_offset_after_an_invalid_one(
    tmp_path: Path, small_windows: Callable[[int], None]
) -> None:
    small_windows(64)
    file = file_of(tmp_path)
    sound = make(9).encode(file.signature)
    for gap in range(200):
        path = file.write(b"\xff" * 20 + bytes(gap) + sound)
        with pytest.raises(CorruptionError, match=f"follow .at {len(file.content) + 20 + gap}"):
            regions(path)


def seeming_batches(items_of: Callable[[int], bytes]) -> bytes:
    """Return many false log batch headers, each claiming to extend to the end of the data.

    `items_of` returns the bytes that follow a header, given the claimed size of the items.
    """
    made = b""
    for left in range(5000 * 32, 0, -32):
        header = (left << 8).to_bytes(8, "big") + (16).to_bytes(8, "big")
        made += header + items_of(left - 20).ljust(16, b"\xff")
    return made


def one_value(size: int) -> bytes:
    """Return the start of a batch's items: a single put that makes them `size` bytes long."""
    length = size - 9
    number = bytes([length & 0x7F | 0x80, length >> 7 & 0x7F | 0x80, length >> 14])
    return b"\x01\x05\x03\x01\x01R" + number


def test_search_stops_after_too_many_batch_candidates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each candidate costs a checksum of the rest of the file."""
    monkeypatch.setattr(search, "_SPARE_WORK", 0)
    file = file_of(tmp_path)
    path = file.write(b"\xff" * 16 + seeming_batches(one_value))
    with pytest.raises(CorruptionError, match="corrupt"):
        regions(path)


@pytest.mark.parametrize(
    "items",
    [
        "00 05 02 01",  # no items
        "7f 05 02 01",  # more of them than there is room for, near the end
        "01 05 04",  # an unknown item
        "01 05 02 03",  # an unknown command
        "01 05 02 01",  # and bytes behind it
        "01 05 01 02 07 05 04",  # an entry that ends before it begins
        "01 ffffffffffffffffffff",  # no number
        "01 05 03 01 01 52 ffffff7f",  # a value of more than there is
    ],
)
def test_data_with_only_plausible_headers_is_treated_as_stale(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, items: str
) -> None:
    monkeypatch.setattr(search, "_SPARE_WORK", 0)
    monkeypatch.setattr(search, "_CANDIDATE_COST", 0)
    file = file_of(tmp_path)
    path = file.write(b"\xff" * 16 + seeming_batches(lambda _: bytes.fromhex(items)))
    assert regions(path) == [1, 2, 3, 4, 5]


def test_growing_file_is_read_up_to_its_size_at_opening(tmp_path: Path) -> None:
    file = file_of(tmp_path)
    path = file.write(bytes(5000))
    log = open_log(path)
    until = Walk(log, is_newest=True).written_until()
    assert until == len(file.content)
    for region_id in (6, 7):
        file.add(make(region_id))
    path.write_bytes(bytes(file.content) + bytes(4000))
    found = Walk(log, is_newest=True, until=until)
    assert [batch.items[0].region_id for batch in found] == [1, 2, 3, 4, 5]
    assert found.torn_at is None


def test_batch_being_written_is_read_once_it_is_complete(tmp_path: Path) -> None:
    """The reader sees half a batch and then a later batch, so it reads the first again."""
    file = file_of(tmp_path)
    half = len(file.content) - 20
    content = bytes(file.add(make(6)).content)

    class Growing(PlainFile):
        def read_at(self, offset: int, size: int) -> bytes:
            data = super().read_at(offset, size)
            if size > HEADER_V2:
                path.write_bytes(content)
            return data

    path = file.path
    path.write_bytes(content[:half] + bytes(len(content) - half))
    log = open_log(path)
    log.reader.close()
    log = replace(log, reader=Growing(path))
    assert [batch.items[0].region_id for batch in Walk(log, is_newest=True)] == [1, 2, 3, 4, 5, 6]


def test_file_that_the_store_closes_during_the_scan_is_read_to_its_end(tmp_path: Path) -> None:
    path = file_of(tmp_path).write(bytes(5000))
    log = open_log(path)
    os.truncate(path, path.stat().st_size - 5000)
    assert len([*Walk(log, is_newest=True)]) == 5
