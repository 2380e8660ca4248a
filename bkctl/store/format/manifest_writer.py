"""Generate a MANIFEST without its history, with SST files removed or added, or with no files.

See `bkctl.store.format.version_edit` for the format. Only private copies are ever written.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path

from bkctl.codec.log import read_records, write_records
from bkctl.codec.varint import encode_uvarint
from bkctl.store.format.manifest import ColumnFamily, LiveFile, ManifestState, VersionSet
from bkctl.store.format.version_edit import MIN_LOG_TO_KEEP, internal_bounds

_FAMILY_ID = encode_uvarint(200)
_DELETED_FILE = encode_uvarint(6)
_LAST_SEQUENCE = encode_uvarint(4)
_NEW_FILE = encode_uvarint(100)
_NEW_FILE_WITH_FIELDS, _EPOCH_FIELD, _END_OF_FIELDS = map(encode_uvarint, (103, 13, 1))
_COMPARATOR = encode_uvarint(1)
_LOG_NUMBER = encode_uvarint(2)
_NEXT_FILE = encode_uvarint(3)
_FAMILY_NAME = encode_uvarint(201)
_MAX_FAMILY = encode_uvarint(203)
_LOGS_DELETED = encode_uvarint(8200)
_BYTEWISE = b"leveldb.BytewiseComparator"
# The internal key trailers (sequence number and type) that sort first and last for a user key.
_FIRST_TRAILER, _LAST_TRAILER = b"\x01" + b"\xff" * 7, bytes(8)
_FILES_PER_EDIT = 1024
# RocksDB counts a column family's flushes and ingestions as epochs, and never gets this far.
_LATE_EPOCH = 1 << 60


def without_history(versions: VersionSet) -> Iterator[bytes]:
    """Yield a MANIFEST that has only the current state of `versions`, and tracks no WAL files.

    The entries of the files are kept as they are. A number that the original lacks is left out
    here too, so that RocksDB still refuses an incomplete MANIFEST.
    """
    return write_records(_current_state(versions))


def _current_state(versions: VersionSet) -> Iterator[bytes]:
    for family_id, family in versions.families.items():
        selected = _FAMILY_ID + encode_uvarint(family_id)
        comparator = b"" if family.comparator is None else _COMPARATOR + _text(family.comparator)
        added = _FAMILY_NAME + _text(family.name.encode()) if family_id else b""
        yield selected + comparator + added
        entries = list(family.files.values())
        for first in range(0, len(entries), _FILES_PER_EDIT):
            yield selected + b"".join(entries[first : first + _FILES_PER_EDIT])
        if family.log_number is not None:
            yield selected + _LOG_NUMBER + encode_uvarint(family.log_number)
    numbers = {MIN_LOG_TO_KEEP: versions.min_log_number, **versions.counters}
    yield b"".join(encode_uvarint(tag) + encode_uvarint(each) for tag, each in numbers.items())


def without_files(
    blocks: Iterable[bytes], path: Path, files: Iterable[LiveFile]
) -> Iterator[bytes]:
    """Yield the bytes of a copy of a MANIFEST from which the SST `files` are removed.

    `blocks` is the content of the original MANIFEST. A truncated final record is dropped, as
    RocksDB would do. Raise CorruptionError, naming `path`, for other corruption.
    """
    records = read_records(blocks, path, torn_tail_ok=True)
    yield from write_records(chain(records, _deletions(files)))


def with_sizes(
    blocks: Iterable[bytes], path: Path, sizes: Mapping[LiveFile, int]
) -> Iterator[bytes]:
    """Yield a copy of a MANIFEST in which SST files that were rewritten have their new `sizes`.

    Their entries keep the exact key bounds, and lose the fields that identify the old content.
    """
    versions = VersionSet()
    for record in read_records(blocks, path, torn_tail_ok=True):
        versions.apply(record)
    for file, size in sizes.items():
        entries = versions.families[file.family_id].files
        entries[file.number] = _entry(file, size, *internal_bounds(entries[file.number]))
    return without_history(versions)


def with_old_files(
    blocks: Iterable[bytes], path: Path, files: Sequence[LiveFile], state: ManifestState
) -> Iterator[bytes]:
    """Yield the bytes of a copy of a MANIFEST to which the existing SST `files` are added.

    `blocks`, `path` and `state` are the original's content, path and parsed state. The next file
    number and the last sequence number are raised to cover the added files.
    """
    return _with_additions(blocks, path, map(_addition, files), files, state)


def with_newest_files(
    blocks: Iterable[bytes], path: Path, files: Sequence[LiveFile], state: ManifestState
) -> Iterator[bytes]:
    """Do as `with_old_files` does, but put the level 0 `files` above all others, as a flush does.

    Of two such files, the one with the higher number is the newer one.
    """
    additions = (_addition(file, _LATE_EPOCH + file.number) for file in files)
    return _with_additions(blocks, path, additions, files, state)


def _with_additions(
    blocks: Iterable[bytes],
    path: Path,
    additions: Iterable[bytes],
    files: Sequence[LiveFile],
    state: ManifestState,
) -> Iterator[bytes]:
    next_file = max(state.next_file, *(file.number + 1 for file in files))
    last_sequence = max(state.last_sequence, *(file.largest_sequence for file in files))
    ends = _NEXT_FILE + encode_uvarint(next_file) + _LAST_SEQUENCE + encode_uvarint(last_sequence)
    records = read_records(blocks, path, torn_tail_ok=True)
    return write_records(chain(records, additions, [ends]))


def with_files(
    blocks: Iterable[bytes],
    path: Path,
    files: Iterable[LiveFile],
    state: ManifestState,
    next_log: int,
) -> Iterator[bytes]:
    """Yield the bytes of a new MANIFEST: the original one plus the SST files created by WAL replay.

    - `blocks`, `path`: the content of the original MANIFEST, and its path for error messages.
    - `files`: the level 0 SST files to add. Their key bounds may be approximate.
    - `state`: the parsed MANIFEST, which supplies the column families and last sequence number.
    - `next_log`: the number of the first WAL file that has not been replayed. Older WAL files are
      marked obsolete.
    """
    ends = chain([_release_wals_edit(state, next_log)], _log_numbers(state, next_log))
    records = read_records(blocks, path, torn_tail_ok=True)
    yield from write_records(chain(records, map(_addition, files), ends))


def _release_wals_edit(state: ManifestState, next_log: int) -> bytes:
    """Encode a MANIFEST edit that marks WAL files numbered below `next_log` as obsolete.

    The edit also records the last sequence number of `state`.
    """
    last = _LAST_SEQUENCE + encode_uvarint(state.last_sequence)
    return last + _LOGS_DELETED + _text(encode_uvarint(next_log))


def _log_numbers(state: ManifestState, next_log: int) -> Iterator[bytes]:
    number = _LOG_NUMBER + encode_uvarint(next_log)
    for family in state.family_logs:
        yield _FAMILY_ID + encode_uvarint(family.id) + number


def empty_manifest(state: ManifestState, next_file: int) -> Iterator[bytes]:
    """Yield a MANIFEST with the column families of `state` and no files, for WAL replay.

    New files are numbered from `next_file`. Keys use the bytewise comparator.
    """
    return write_records(_families(state, next_file))


def whole_manifest(state: ManifestState, next_file: int) -> Iterator[bytes]:
    """Yield a MANIFEST with the column families and SST files of `state`."""
    return write_records(chain(_families(state, next_file), map(_addition, state.live_files)))


def _families(state: ManifestState, next_file: int) -> list[bytes]:
    last = max(family.id for family in state.family_logs)
    edits = [_family(family) for family in sorted(state.family_logs, key=lambda family: family.id)]
    ends = [(_NEXT_FILE, next_file), (_LAST_SEQUENCE, state.last_sequence), (_MAX_FAMILY, last)]
    edits[0] += b"".join(tag + encode_uvarint(number) for tag, number in ends)
    return edits


def _family(family: ColumnFamily) -> bytes:
    edit = [_COMPARATOR, _text(_BYTEWISE), _LOG_NUMBER, encode_uvarint(family.log_number)]
    if family.id:
        edit += [_FAMILY_ID, encode_uvarint(family.id), _FAMILY_NAME, _text(family.name.encode())]
    return b"".join(edit)


def _text(text: bytes) -> bytes:
    return encode_uvarint(len(text)) + text


def _addition(file: LiveFile, epoch: int = 0) -> bytes:
    bounds = file.smallest_key + _FIRST_TRAILER, file.largest_key + _LAST_TRAILER
    entry = _entry(file, file.size, *bounds)
    if epoch:
        fields = _EPOCH_FIELD + _text(encode_uvarint(epoch)) + _END_OF_FIELDS
        entry = _NEW_FILE_WITH_FIELDS + entry.removeprefix(_NEW_FILE) + fields
    return _FAMILY_ID + encode_uvarint(file.family_id) + entry


def _entry(file: LiveFile, size: int, smallest: bytes, largest: bytes) -> bytes:
    entry = [_NEW_FILE, *map(encode_uvarint, (file.level, file.number, size))]
    entry += (_text(smallest), _text(largest))
    entry += map(encode_uvarint, (file.smallest_sequence, file.largest_sequence))
    return b"".join(entry)


def _deletions(files: Iterable[LiveFile]) -> Iterator[bytes]:
    by_family: dict[int, list[LiveFile]] = {}
    for file in files:
        by_family.setdefault(file.family_id, []).append(file)
    for family_id, deleted in by_family.items():
        for first in range(0, len(deleted), _FILES_PER_EDIT):
            yield _deletion(family_id, deleted[first : first + _FILES_PER_EDIT])


def _deletion(family_id: int, files: Iterable[LiveFile]) -> bytes:
    edit = [_FAMILY_ID, encode_uvarint(family_id)]
    for file in files:
        edit += (_DELETED_FILE, encode_uvarint(file.level), encode_uvarint(file.number))
    return b"".join(edit)
