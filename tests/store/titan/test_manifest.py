"""Titan's MANIFEST determines the live blob files, and invalid edits are rejected."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.log import TornTailError, split_into_blocks
from bkctl.errors import CorruptionError
from bkctl.store.titan.manifest import BlobFileMeta, read_titan_manifest
from tests.store.titan.blob_writer import deleted, log, next_file, string, varint

PATH = Path("titandb/MANIFEST-000001")


def added(tag: int, number: int, *numbers: int, keys: tuple[bytes, ...] = ()) -> bytes:
    return b"".join(map(varint, (tag, number, *numbers))) + b"".join(map(string, keys))


def read(*edits: bytes) -> tuple[BlobFileMeta, ...]:
    return read_titan_manifest(split_into_blocks(log(edits)), PATH)


def test_all_formats_of_added_files_are_listed() -> None:
    found = read(
        next_file(9, family=2) + added(11, 3, 1000),
        next_file(9) + added(13, 5, 2000, 7, 6, keys=(b"a", b"m")),
        next_file(10) + added(14, 8, 3000, 7, 6, 4096, keys=(b"b", b"n" * 300)),
    )
    assert found == (
        BlobFileMeta(3, 1000, 2),
        BlobFileMeta(5, 2000, 0, b"a", b"m"),
        BlobFileMeta(8, 3000, 0, b"b", b"n" * 300),
    )
    assert [file.name for file in found] == ["000003.blob", "000005.blob", "000008.blob"]


def test_deleted_files_are_not_listed_in_any_edit_order() -> None:
    found = read(next_file(9) + added(11, 3, 10) + added(11, 4, 10), deleted(3), next_file(9))
    assert [file.number for file in found] == [4]


def test_edits_that_span_many_blocks_are_read() -> None:
    keys = b"k" * 5000, b"l" * 5000
    edits = [next_file(i + 1) + added(14, i, 100, 1, 0, 0, keys=keys) for i in range(40)]
    assert [file.number for file in read(*edits)] == list(range(40))


@pytest.mark.parametrize(
    ("edits", "told"),
    [
        ([added(11, 3, 10)], "next file number"),
        ([], "next file number"),
        ([next_file(9), next_file(8)], "the next file number decreases from 9 to 8"),
        ([next_file(9), deleted(4)], "blob file 4 is deleted, but was never added"),
        ([next_file(9) + added(14, 3, 10, 1, 0, 0, keys=(b"a",)) + varint(50)], "is truncated"),
        ([next_file(9) + added(11, 3)], "a varint is truncated"),
    ],
)
def test_invalid_edits_are_rejected(edits: list[bytes], told: str) -> None:
    with pytest.raises(CorruptionError, match=rf"^titandb/MANIFEST-000001: .*{told}"):
        read(*edits)


def test_a_torn_tail_is_reported_or_dropped() -> None:
    content = log([next_file(9) + added(11, 3, 10), next_file(9) + added(11, 4, 10)])
    for cut in (1, 6, 9):
        blocks = list(split_into_blocks(content[:-cut]))
        with pytest.raises(TornTailError, match="MANIFEST-000001: ends in the middle"):
            read_titan_manifest(blocks, PATH)
        (file,) = read_titan_manifest(blocks, PATH, torn_tail_ok=True)
        assert file.number == 3
