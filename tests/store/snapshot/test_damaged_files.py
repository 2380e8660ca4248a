"""Salvaging snapshot files that have I/O errors."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.codec.crc32c import crc32c
from bkctl.errors import StorageError, StoreReadError
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.damaged_files import heal
from bkctl.store.titan.blob_file import FOOTER_MAGIC, MAGIC
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta


def blob_file(records: bytes) -> bytes:
    footer = bytes(20) + FOOTER_MAGIC.to_bytes(8, "little")
    return struct.pack("<II", MAGIC, 1) + records + footer + struct.pack("<I", crc32c(footer))


class OneBlob:
    """A fake store snapshot that has only one blob file."""

    def __init__(self, db_dir: Path, content: bytes) -> None:
        self.source = self.db_dir = db_dir
        self.blob_files = (BlobFileMeta(7, len(content), 0),)
        (db_dir / FOLDER).mkdir()
        self.path = db_dir / FOLDER / self.blob_files[0].name
        self.path.write_bytes(content)

    def live_files(self) -> tuple[LiveFile, ...]:
        return ()

    def open_copy(self, path: Path) -> FileReader:
        return FileReader(path)

    def drop_files(self, files: Iterable[LiveFile]) -> None:
        raise AssertionError(files)

    def replace_file(self, name: str, pieces: Iterable[bytes]) -> None:
        whole = b"".join(pieces)
        (self.db_dir / name).write_bytes(whole)


def test_unreadable_pages_of_a_blob_file_become_zeros(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = blob_file(bytes(range(1, 251)) * 10_000)
    view = OneBlob(tmp_path, content)
    bad = 1_300_000
    read_at = FileReader.read_at

    def bad_disk(self: FileReader, offset: int, length: int) -> bytes:
        if offset <= bad < offset + length:
            raise StorageError(f"{view.path}: cannot be read: input/output error")
        return read_at(self, offset, length)

    with monkeypatch.context() as patch:
        patch.setattr(FileReader, "read_at", bad_disk)
        assert heal(view) == ()
    start = bad // 4096 * 4096
    found = view.path.read_bytes()
    assert found == content[:start] + bytes(4096) + content[start + 4096 :]


@pytest.mark.parametrize("kind", ["sst", "blob"])
def test_an_io_error_names_the_file_of_the_store(kind, tmp_path):
    view = OneBlob(tmp_path, blob_file(b"value"))
    view.source, view.lost = Path("/tikv/db"), {}
    if kind == "sst":
        view.live_files = lambda: [SimpleNamespace(name=f"000008.{kind}")]

    def bad_disk(path):
        raise StoreReadError(f"{path}: cannot be read (Input/output error)")

    view.open_copy = bad_disk
    with pytest.raises(StoreReadError, match=rf"^/tikv/db/\S+\.{kind}: cannot be read"):
        heal(view)


def test_a_readable_blob_file_is_unchanged(tmp_path: Path) -> None:
    content = blob_file(b"value" * 1000)
    view = OneBlob(tmp_path, content)
    before = view.path.stat().st_ino
    heal(view)
    assert (view.path.stat().st_ino, view.path.read_bytes()) == (before, content)
