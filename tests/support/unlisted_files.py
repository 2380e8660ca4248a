"""Take an SST file off a store's MANIFEST in the ways that repair tools do."""

from __future__ import annotations

from pathlib import Path

from bkctl.codec.log import read_records, split_into_blocks, write_records
from bkctl.codec.varint import encode_uvarint
from bkctl.store.format.manifest import LiveFile, VersionSet
from bkctl.store.format.manifest_writer import without_history
from bkctl.store.format.version_edit import (
    DELETED_FILE,
    FAMILY_ID,
    MAX_FAMILY,
    NEXT_FILE,
    decode_edit,
)


def _numbers(*numbers: int) -> bytes:
    return b"".join(map(encode_uvarint, numbers))


def _current(db_dir: Path) -> tuple[Path, list[bytes], VersionSet]:
    path = db_dir / (db_dir / "CURRENT").read_text().strip()
    records, versions = list(read_records(split_into_blocks(path.read_bytes()), path)), VersionSet()
    for record in records:
        versions.apply(record)
    return path, records, versions


def _replace(path: Path, content: bytes) -> None:
    """Write a new file, because the old one may be a hard link into an intact store."""
    path.unlink(missing_ok=True)
    path.write_bytes(content)


def _deletion(file: LiveFile) -> bytes:
    return _numbers(DELETED_FILE, file.level, file.number, FAMILY_ID, file.family_id)


def _start_manifest(db_dir: Path, versions: VersionSet, first_edit: bytes) -> None:
    number = versions.state().next_file + 100
    most = versions.counters.pop(MAX_FAMILY, 0)
    del versions.counters[NEXT_FILE]
    state = read_records(split_into_blocks(b"".join(without_history(versions))), db_dir)
    edit = first_edit + _numbers(NEXT_FILE, number + 1, MAX_FAMILY, most)
    _replace(db_dir / f"MANIFEST-{number:06}", b"".join(write_records([*state, edit])))
    _replace(db_dir / "CURRENT", f"MANIFEST-{number:06}\n".encode())


def live_files(db_dir: Path) -> tuple[LiveFile, ...]:
    return _current(db_dir)[2].state().live_files


def append_edit(db_dir: Path, edit: bytes) -> None:
    path, records, _ = _current(db_dir)
    _replace(path, b"".join(write_records([*records, edit])))


def by_hand(db_dir: Path, file: LiveFile) -> None:
    """Append a MANIFEST edit that deletes `file` and has no other fields."""
    append_edit(db_dir, _deletion(file))


def like_ldb(db_dir: Path, file: LiveFile) -> None:
    """Start a MANIFEST whose only edit deletes the file, as `ldb unsafe_remove_sst_file` does."""
    _start_manifest(db_dir, _current(db_dir)[2], _deletion(file))


def like_rocksdb(db_dir: Path, file: LiveFile) -> None:
    """Append the edit of DeleteFilesInRange, or of a compaction without output."""
    _, records, versions = _current(db_dir)
    assert NEXT_FILE in decode_edit(records[-1]).numbers
    append_edit(db_dir, _deletion(file) + _numbers(NEXT_FILE, versions.counters[NEXT_FILE]))


def without_trace(db_dir: Path, file: LiveFile) -> None:
    """Replace the MANIFEST with one that never mentions the file."""
    path, _, versions = _current(db_dir)
    del versions.families[file.family_id].files[file.number]
    _start_manifest(db_dir, versions, b"")
    path.unlink()


def continue_manifest(db_dir: Path) -> None:
    """Append an edit that shows that RocksDB has created further files."""
    append_edit(db_dir, _numbers(NEXT_FILE, _current(db_dir)[2].counters[NEXT_FILE] + 5))
