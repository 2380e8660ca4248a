"""Decode a version edit, which is one record of a RocksDB MANIFEST.

An edit is a sequence of (varint tag, fields):

    1 comparator str     2 log number     3 next file number    4 last sequence
    5 cursor (level, str)  6 deleted file (level, number)       9 previous log   10 min log to keep
    7, 100, 102, 103 new file: level, number, [path id: 102], size, smallest str, largest str,
        [smallest and largest sequence: from 100], [103: (tag, str)* until tag 1]
        in 103, tag 3 is the min log to keep (8, LE), which RocksDB 6.29 records nowhere else
    200 column family id   201 family added str   202 family dropped   203 max family id
    300 records left in an atomic group          8192 and up: str, may be ignored, of these:
    8196, 8199 (in a str) a log: number, [2, synced size], 1
    8197, 8200 (in a str) no more logs before: number

A file's entry is kept as it is, so that the snapshot's own MANIFEST can have all of its fields.
"""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError, SourceError

COMPARATOR, LOG_NUMBER, NEXT_FILE, LAST_SEQUENCE, DELETED_FILE, MIN_LOG_TO_KEEP = 1, 2, 3, 4, 6, 10
FAMILY_ID, FAMILY_NAME, MAX_FAMILY, GROUP_LEFT = 200, 201, 203, 300
_CURSOR, PREVIOUS_LOG, _FAMILY_DROPPED = 5, 9, 202
_SAFE_IGNORE = 1 << 13
_WAL_ADDITION, _WAL_DELETION, WAL_ADDITION_2, WAL_DELETION_2 = 8196, 8197, 8199, 8200
_VARINT_TAGS = {
    *(LOG_NUMBER, NEXT_FILE, LAST_SEQUENCE, PREVIOUS_LOG, MIN_LOG_TO_KEEP),
    *(FAMILY_ID, MAX_FAMILY, GROUP_LEFT),
}
_FILE_WITHOUT_SEQUENCES, _FILE_WITH_PATH, FILE_WITH_FIELDS = 7, 102, 103
_NEW_FILE_TAGS = {_FILE_WITHOUT_SEQUENCES, 100, _FILE_WITH_PATH, FILE_WITH_FIELDS}
END_OF_FILE_FIELDS, FILE_MIN_LOG, _FILE_PATH_ID = 1, 3, 65
# The bit that marks a field of a new file that readers must understand.
FILE_FIELD_REQUIRED = 1 << 6
_TRAILER_SIZE = 8


class FileEntry(Struct, frozen=True):
    """The decoded entry by which a MANIFEST version edit adds an SST file.

    `end` is the offset after the entry. The keys are user keys. `min_log` is the number of the
    oldest WAL file to keep, if the entry records it.
    """

    level: int
    number: int
    size: int
    smallest_key: bytes
    largest_key: bytes
    smallest_sequence: int | None
    largest_sequence: int
    min_log: int | None
    end: int


class VersionEdit(Struct):
    """A decoded version edit.

    - `numbers`: the numeric fields by tag.
    - `new_files`: the encoded entry of each new file, with its tag, by file number.
    - `single_sequences`: the sequence number of each new file whose records all share one.
    - `tracked`: the number and synced size of WAL files.
    - `logs_before`: the number below which no WAL file is tracked any more.
    - `is_min_log_in_file`: whether only a new file's entry has MIN_LOG_TO_KEEP.
    """

    added_family: str | None = None
    comparator: bytes | None = None
    dropped: bool = False
    numbers: dict[int, int] = field(default_factory=dict)
    deleted: list[int] = field(default_factory=list)
    new_files: dict[int, bytes] = field(default_factory=dict)
    single_sequences: list[int] = field(default_factory=list)
    tracked: list[tuple[int, int]] = field(default_factory=list)
    logs_before: int = 0
    is_min_log_in_file: bool = False

    @property
    def moves_files(self) -> bool:
        """Whether the edit ingests or drops SST files, unlike a flush or a compaction."""
        if self.new_files:
            # Unlike an ingestion, a flush records the number of the next WAL.
            return not self.deleted and LOG_NUMBER not in self.numbers
        return bool(self.deleted)


def decode_edit(record: bytes) -> VersionEdit:
    """Decode a MANIFEST's record.

    Raise CorruptionError if it is invalid, and SourceError if it has an unsupported field.
    """
    edit, pos = VersionEdit(), 0
    while pos < len(record):
        pos = _add_field(edit, record, pos)
    return edit


def _add_field(edit: VersionEdit, record: bytes, start: int) -> int:
    tag, pos = decode_uvarint(record, start)
    if tag in _VARINT_TAGS:
        edit.numbers[tag], pos = decode_uvarint(record, pos)
    elif tag == FAMILY_NAME:
        name, pos = _string(record, pos)
        edit.added_family = name.decode("utf-8", "replace")
    elif tag == _FAMILY_DROPPED:
        edit.dropped = True
    elif tag == _CURSOR:
        _, pos = _string(record, decode_uvarint(record, pos)[1])
    elif tag == DELETED_FILE:
        number, pos = decode_uvarint(record, decode_uvarint(record, pos)[1])
        edit.deleted.append(number)
    elif tag in _NEW_FILE_TAGS:
        file = decode_file(record, start)
        pos = file.end
        edit.new_files[file.number] = record[start:pos]
        if file.smallest_sequence == file.largest_sequence:
            edit.single_sequences.append(file.largest_sequence)
        if file.min_log is not None and MIN_LOG_TO_KEEP not in edit.numbers:
            edit.numbers[MIN_LOG_TO_KEEP], edit.is_min_log_in_file = file.min_log, True
    elif tag in (_WAL_ADDITION, _WAL_DELETION):
        pos = _add_log(edit, record, tag, pos)
    elif tag == COMPARATOR:
        edit.comparator, pos = _string(record, pos)
    elif tag & _SAFE_IGNORE:
        content, pos = _string(record, pos)
        if tag in (WAL_ADDITION_2, WAL_DELETION_2):
            _add_log(edit, content, tag, 0)
    else:
        raise _unsupported(f"version edit with tag {tag}")
    return pos


def _add_log(edit: VersionEdit, record: bytes, tag: int, pos: int) -> int:
    number, pos = decode_uvarint(record, pos)
    if tag in (_WAL_DELETION, WAL_DELETION_2):
        edit.logs_before = max(edit.logs_before, number)
        return pos
    size = 0
    while (custom := decode_uvarint(record, pos))[0] != 1:
        if custom[0] != 2:
            raise _unsupported(f"WAL entry with field {custom[0]}")
        size, pos = decode_uvarint(record, custom[1])
    edit.tracked.append((number, size))
    return custom[1]


def decode_file(record: bytes, pos: int = 0) -> FileEntry:
    """Decode the entry of a new file, whose tag is at `pos`; raise the errors of `decode_edit`."""
    tag, pos = decode_uvarint(record, pos)
    level, pos = decode_uvarint(record, pos)
    number, pos = decode_uvarint(record, pos)
    if tag == _FILE_WITH_PATH:
        _, pos = decode_uvarint(record, pos)
    size, pos = decode_uvarint(record, pos)
    smallest, pos = _string(record, pos)
    largest, pos = _string(record, pos)
    first_sequence, last_sequence, min_log = None, 0, None
    if tag != _FILE_WITHOUT_SEQUENCES:
        first_sequence, pos = decode_uvarint(record, pos)
        last_sequence, pos = decode_uvarint(record, pos)
    while tag == FILE_WITH_FIELDS:
        custom, pos = decode_uvarint(record, pos)
        if custom == END_OF_FILE_FIELDS:
            break
        if custom & FILE_FIELD_REQUIRED and custom != _FILE_PATH_ID:
            raise _unsupported(f"file entry with field {custom}")
        content, pos = _string(record, pos)
        if custom == FILE_MIN_LOG and min_log is None:
            min_log = int.from_bytes(content, "little")
    keys = smallest[:-_TRAILER_SIZE], largest[:-_TRAILER_SIZE]
    return FileEntry(level, number, size, *keys, first_sequence, last_sequence, min_log, pos)


def internal_bounds(entry: bytes) -> tuple[bytes, bytes]:
    """Return the first and last key of a valid file entry, with sequence number and type."""
    tag, pos = decode_uvarint(entry, 0)
    for _ in range(4 if tag == _FILE_WITH_PATH else 3):
        pos = decode_uvarint(entry, pos)[1]
    smallest, pos = _string(entry, pos)
    return smallest, _string(entry, pos)[0]


def _unsupported(what: str) -> SourceError:
    return SourceError(
        f"unsupported MANIFEST {what}: bkctl reads the MANIFESTs of RocksDB 6 to 10 without "
        "RocksDB's own blob files; use a newer bkctl"
    )


def _string(record: bytes, pos: int) -> tuple[bytes, int]:
    length, pos = decode_uvarint(record, pos)
    if pos + length > len(record):
        raise CorruptionError("the file is corrupt: a version edit in the MANIFEST is truncated")
    return record[pos : pos + length], pos + length
