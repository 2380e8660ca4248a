"""Tests the encrypted temporary files, and a storage that shows them as a backup."""

import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.errors import StorageError
from bkctl.storage.scratch import (
    creating_scratch,
    open_scratch,
    read_scratch,
    scratch_cipher,
    write_scratch,
)
from bkctl.storage.url import open_storage, parse_storage

CONTENT = random.Random(1).randbytes(1000)


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("size", [0, 1, 16, 1000])
def test_any_part_reads_back(tmp_path: Path, is_encrypted: bool, size: int) -> None:
    cipher, content, draw = scratch_cipher(is_encrypted), CONTENT[:size], random.Random(size)
    with creating_scratch(tmp_path / "file", cipher) as write:
        for at in range(0, size, 7):
            write(content[at : at + 7])
    assert read_scratch(tmp_path / "file", cipher) == content
    assert ((tmp_path / "file").read_bytes() == content) != is_encrypted
    with open_scratch(tmp_path / "file", cipher) as reader:
        for _ in range(50):
            at, length = draw.randrange(size + 40), draw.randrange(size + 40)
            assert reader.read_at(at, length) == content[at : at + length]


def test_a_rewritten_file_gets_another_key_stream(tmp_path: Path) -> None:
    cipher, heads = scratch_cipher(True), {CONTENT[:16]}
    for _ in range(2):
        write_scratch(tmp_path / "file", CONTENT, cipher)
        heads.add((tmp_path / "file").read_bytes()[:16])
    assert len(heads) == 3


def test_an_overlay_shows_the_contents(tmp_path: Path) -> None:
    cipher, folder = scratch_cipher(True), tmp_path / "work/log"
    folder.mkdir(parents=True)
    write_scratch(folder / "file", CONTENT, cipher)
    spec = parse_storage(str(tmp_path / "repository"))
    assert not spec.has_key
    spec = replace(spec, overlay=str(folder), overlay_cipher=cipher)
    assert spec.has_key
    with open_storage(spec) as storage:
        assert storage.read("log/file", len(CONTENT)) == CONTENT
        with pytest.raises(StorageError):
            storage.read("log/file", len(CONTENT) - 1)
        assert [each.size for each in (storage.stat("log/file"), *storage.list("log"))] == [
            1000
        ] * 2
        assert storage.stat("log/other") is None
        with storage.open_end("log/file", 10, 1000) as reader:
            assert reader.read_at(990, 100) == CONTENT[990:]
