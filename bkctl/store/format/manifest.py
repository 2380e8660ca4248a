"""Parse and validate a RocksDB MANIFEST, which lists the database's SST and WAL files.

RocksDB treats a truncated MANIFEST as complete, and silently shows an older state with less data.
Every record is therefore checked here before RocksDB opens the database.

The file is a log (`bkctl.codec.log`) whose records are version edits, sequences of (varint tag,
fields):

    1 comparator str     2 log number     3 next file number    4 last sequence
    5 cursor (level, str)  6 deleted file (level, number)       9 previous log   10 min log to keep
    7, 100, 102, 103 new file: level, number, [path id: 102], size, smallest str, largest str,
        [smallest and largest sequence: from 100], [103: (tag, str)* until tag 1]
        in 103, tag 3 is the min log to keep (8, LE), which RocksDB 6.29 records nowhere else
    200 column family id   201 family added str   202 family dropped   203 max family id
    300 records left in an atomic group          8192 and up: str, may be ignored, of these:
    8196, 8199 (in a str) a log: number, [2, synced size], 1
    8197, 8200 (in a str) no more logs before: number
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from operator import attrgetter
from pathlib import Path

from msgspec import Struct, field

from bkctl.codec.log import read_records, split_into_blocks
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError, SourceError
from bkctl.store.format.version_state import FAMILY, Edits, Span

# A MANIFEST also implies which WAL files must exist, and with which write they start.
#
# RocksDB starts a MANIFEST when it opens a store, and again when one has grown large. It contains:
#
#     initial state   the files and, per column family, the first WAL with unflushed records
#     an open         the WAL is flushed per column family; each then records a WAL number that is
#                     one above the newest WAL's, and that no WAL file has
#     flushes         each records the WAL started for it, and the oldest WAL that is still needed
#
# A number assigned before the MANIFEST was started may be any of these. A WAL with a later number
# did exist, and must exist until a later edit releases it.

LOG_NUMBER, NEXT_FILE, MIN_LOG_TO_KEEP = 2, 3, 10
"""Tags of a version edit's numbers."""


class LogHistory(Struct, frozen=True):
    """What a MANIFEST says about write-ahead log (WAL) files; used to detect missing WAL files.

    - `next_file`: RocksDB's next file number when the MANIFEST was created.
    - `start_sequence`: RocksDB's last sequence number when the MANIFEST was created.
    - `flushed_to`: WAL files created after the MANIFEST hold only sequence numbers above this one.
    - `named`: the numbers of the WAL files that were created after the MANIFEST, are mentioned in
      it, and are still needed.
    - `kept_from`: the number of the oldest WAL file that RocksDB needs, or 0 if not recorded.
    """

    next_file: int = 0
    start_sequence: int = 0
    flushed_to: int = 0
    named: frozenset[int] = frozenset()
    kept_from: int = 0


class HistoryBuilder:
    """Builds a summary (LogHistory) of the WAL files that a MANIFEST's version edits mention."""

    def __init__(self) -> None:
        self._next_file = self._start_sequence = self._flushed_to = 0
        self._named: set[int] = set()
        self._records_min_log = self._is_min_log_in_file = False

    def add(self, numbers: Mapping[int, int], last_sequence: int, *, is_in_file: bool) -> None:
        """Take note of the WAL files that one version edit of the MANIFEST mentions.

        `numbers` holds the edit's numeric fields by tag, such as LOG_NUMBER. `last_sequence` is the
        database's last sequence number after the edit. `is_in_file` says that only a new file's
        entry has the edit's MIN_LOG_TO_KEEP.
        """
        if MIN_LOG_TO_KEEP in numbers:
            self._records_min_log, self._is_min_log_in_file = True, is_in_file
        elif self._is_min_log_in_file and LOG_NUMBER in numbers:
            # A flush that writes no file may release WAL files, but has no entry to record that in.
            self._records_min_log = False
        # The edits that describe a MANIFEST's initial state have no next file number.
        if not self._next_file:
            self._next_file = numbers.get(NEXT_FILE, 0)
            self._start_sequence = self._flushed_to = last_sequence
            return
        for tag in (LOG_NUMBER, MIN_LOG_TO_KEEP):
            if numbers.get(tag, 0) >= self._next_file:
                self._named.add(numbers[tag])
            elif tag in numbers and not self._named:
                self._flushed_to = last_sequence

    def history(self, oldest: int, last_sequence: int) -> LogHistory:
        """Return the summary of which WAL files must exist according to the MANIFEST.

        `oldest` is the number of the oldest WAL file that is still needed, and `last_sequence` is
        the database's last sequence number.
        """
        if not self._records_min_log:
            # Older RocksDB versions delete WAL files that a fully flushed column family still
            # names.
            return LogHistory(self._next_file, self._start_sequence, last_sequence)
        named = frozenset(number for number in self._named if number >= oldest)
        return LogHistory(self._next_file, self._start_sequence, self._flushed_to, named, oldest)


MAX_BYTES = 2 << 30
"""The largest MANIFEST accepted; RocksDB starts a new one at 1 GiB, TiKV at 128 or 256 MiB."""
_SAFE_IGNORE = 1 << 13
_WAL_ADDITION, _WAL_DELETION, _WAL_ADDITION_2, _WAL_DELETION_2 = 8196, 8197, 8199, 8200
_VARINT_TAGS = {2, 3, 4, 9, 10, 203, 300}
_NEW_FILE_TAGS = {7, 100, 102, 103}
_END_OF_FILE_FIELDS, _FILE_MIN_LOG, _FILE_PATH_ID = 1, 3, 65
# The bit that marks a field of a new file that readers must understand.
_FILE_FIELD_REQUIRED = 1 << 6


class LiveFile(Struct, frozen=True):
    """An SST file that the MANIFEST lists as part of the database.

    `size` is in bytes. `smallest_key` and `largest_key` are user keys, and both are inclusive.
    """

    number: int
    family: str
    level: int
    size: int
    smallest_key: bytes
    largest_key: bytes
    largest_sequence: int
    family_id: int = 0

    @property
    def name(self) -> str:
        """The file's name in the database directory."""
        return f"{self.number:06}.sst"


def outline(files: Iterable[LiveFile]) -> int:
    """Return a checksum that identifies a set of SST files by their MANIFEST entries.

    It is a CRC-32 of each file's number, size, last sequence number and key range.
    """
    checksum = 0
    for file in sorted(files, key=attrgetter("number")):
        facts = f"{file.number} {file.size} {file.largest_sequence} ".encode()
        checksum = zlib.crc32(facts + file.smallest_key + file.largest_key, checksum)
    return checksum


class TrackedLog(Struct, frozen=True):
    """A WAL file that the MANIFEST tracks, and the number of its bytes that were synced."""

    number: int
    synced_size: int


class ColumnFamily(Struct, frozen=True):
    """A RocksDB column family, as recorded in the MANIFEST.

    Its unflushed records are in the WAL files numbered `log_number` or higher.
    """

    id: int
    name: str
    log_number: int


class ManifestState(Struct, frozen=True):
    """The database state that results from applying all version edits of a MANIFEST.

    - `live_files`: the SST files that make up the database.
    - `families`: the names of the column families.
    - `min_log_number`: the number of the oldest WAL file that may hold unflushed records.
    - `last_sequence`: the last sequence number that the MANIFEST records.
    - `known_numbers`: the numbers of all live and deleted SST files.
    - `ingested`: the sequence number of each SST file whose records all share one number, as is
      the case for ingested files.
    - `tracked_logs`: the WAL files whose synced size the MANIFEST records.
    - `log_history`: the facts from which missing WAL files are detected.
    - `family_logs`: the ID, name and oldest needed WAL file of each column family.
    - `edits`: the history of version edits, from which an incremental backup detects changes.
    """

    live_files: tuple[LiveFile, ...]
    families: tuple[str, ...]
    min_log_number: int
    last_sequence: int
    known_numbers: frozenset[int]
    ingested: frozenset[int] = frozenset()
    tracked_logs: tuple[TrackedLog, ...] = ()
    log_history: LogHistory = LogHistory()
    family_logs: tuple[ColumnFamily, ...] = ()
    edits: Edits = field(default_factory=Edits)


def read_manifest(
    content: bytes | Iterable[bytes], path: Path, *, torn_tail_ok: bool = False
) -> ManifestState:
    """Return the state described by a MANIFEST, given as bytes or as a sequence of blocks.

    `path` is shown in errors. Raise CorruptionError for a corrupt or invalid record. Raise
    TornTailError for a truncated final record, unless `torn_tail_ok` is set. Raise SourceError for
    a record that has a valid checksum but an unsupported field.
    """
    builder = _StateBuilder()
    blocks = split_into_blocks(content) if isinstance(content, bytes) else content
    for record in read_records(blocks, path, torn_tail_ok=torn_tail_ok):
        try:
            builder.apply(record)
        except (CorruptionError, SourceError) as e:
            raise type(e)(f"{path}: {e}") from None
    return builder.state()


class _Family(Struct):
    name: str
    log_number: int = 0
    files: dict[int, LiveFile] = field(default_factory=dict)


class _StateBuilder:
    """Builds a ManifestState by applying version edits in order."""

    def __init__(self) -> None:
        self._families = {0: _Family("default")}
        self._last_sequence = 0
        self._min_log_to_keep = 0
        self._group: list[bytes] = []
        self._known: set[int] = set()
        self._ingested: set[int] = set()
        self._tracked: dict[int, int] = {}
        self._logs = HistoryBuilder()
        self._logs_deleted_before = 0
        self._edits = Edits()

    def apply(self, record: bytes) -> None:
        edit = _Edit.parse(record)
        self._edits.add(record, *self._moves(edit))
        if edit.group_left is not None:
            # An atomic group takes effect only when its last edit has been read.
            self._group.append(record)
            if edit.group_left == 0:
                group, self._group = self._group, []
                for member in group:
                    self._apply(_Edit.parse(member))
            return
        self._apply(edit)

    def _moves(self, edit: _Edit) -> tuple[list[Span], list[Span]]:
        """Return the key ranges of the write CF files that a version edit ingests or drops.

        The result is (ingested ranges, dropped ranges). Both are empty for a flush or a compaction.
        """
        family = self._families.get(edit.family_id)
        if family is None or family.name != FAMILY or bool(edit.deleted) == bool(edit.new_files):
            return [], []
        if edit.new_files:
            # Unlike an ingestion, a flush records the number of the next WAL.
            is_flush = LOG_NUMBER in edit.numbers
            return [] if is_flush else [(file[3], file[4]) for file in edit.new_files], []
        gone = [family.files[number] for number in edit.deleted if number in family.files]
        return [], [(file.smallest_key, file.largest_key) for file in gone]

    def _apply(self, edit: _Edit) -> None:
        if edit.added_family is not None:
            self._families[edit.family_id] = _Family(edit.added_family)
        if edit.dropped:
            self._families.pop(edit.family_id, None)
        family = self._families.get(edit.family_id)
        self._known.update(edit.deleted)
        self._known.update(new_file[0] for new_file in edit.new_files)
        self._ingested.update(edit.single_sequences)
        for number, size in edit.tracked:
            self._tracked[number] = max(size, self._tracked.get(number, 0))
        self._logs_deleted_before = max(self._logs_deleted_before, edit.logs_before)
        self._last_sequence = max(self._last_sequence, edit.numbers.get(4, 0))
        if family is not None:
            for number in edit.deleted:
                family.files.pop(number, None)
            for number, level, size, smallest, largest, sequence in edit.new_files:
                family.files[number] = LiveFile(
                    number,
                    family.name,
                    level,
                    size,
                    smallest,
                    largest,
                    sequence,
                    edit.family_id,
                )
            family.log_number = max(family.log_number, edit.numbers.get(LOG_NUMBER, 0))
        self._min_log_to_keep = max(self._min_log_to_keep, edit.numbers.get(MIN_LOG_TO_KEEP, 0))
        self._logs.add(edit.numbers, self._last_sequence, is_in_file=edit.is_min_log_in_file)

    def state(self) -> ManifestState:
        # A fully flushed column family releases WAL files before it records a newer number.
        named = min((family.log_number for family in self._families.values()), default=0)
        min_log_number = max(named, self._min_log_to_keep)
        before = max(self._logs_deleted_before, min_log_number)
        return ManifestState(
            live_files=tuple(
                file for family in self._families.values() for file in family.files.values()
            ),
            families=tuple(family.name for family in self._families.values()),
            min_log_number=min_log_number,
            last_sequence=self._last_sequence,
            known_numbers=frozenset(self._known),
            ingested=frozenset(self._ingested),
            tracked_logs=tuple(
                TrackedLog(number, size)
                for number, size in sorted(self._tracked.items())
                if number >= before
            ),
            log_history=self._logs.history(before, self._last_sequence),
            family_logs=tuple(
                ColumnFamily(number, family.name, family.log_number)
                for number, family in self._families.items()
            ),
            edits=self._edits,
        )


class _Edit(Struct):
    family_id: int = 0
    added_family: str | None = None
    dropped: bool = False
    group_left: int | None = None
    numbers: dict[int, int] = field(default_factory=dict)
    deleted: list[int] = field(default_factory=list)
    new_files: list[tuple[int, int, int, bytes, bytes, int]] = field(default_factory=list)
    single_sequences: list[int] = field(default_factory=list)
    tracked: list[tuple[int, int]] = field(default_factory=list)
    logs_before: int = 0
    is_min_log_in_file: bool = False

    @classmethod
    def parse(cls, record: bytes) -> _Edit:
        edit, pos = cls(), 0
        while pos < len(record):
            tag, pos = decode_uvarint(record, pos)
            pos = edit._field(record, tag, pos)
        return edit

    def _field(self, record: bytes, tag: int, pos: int) -> int:
        if tag in _VARINT_TAGS:
            value, pos = decode_uvarint(record, pos)
            if tag == 300:
                self.group_left = value
            self.numbers[tag] = value
        elif tag == 200:
            self.family_id, pos = decode_uvarint(record, pos)
        elif tag == 201:
            name, pos = _string(record, pos)
            self.added_family = name.decode("utf-8", "replace")
        elif tag == 202:
            self.dropped = True
        elif tag == 5:
            _, pos = decode_uvarint(record, pos)
            _, pos = _string(record, pos)
        elif tag == 6:
            _, pos = decode_uvarint(record, pos)
            number, pos = decode_uvarint(record, pos)
            self.deleted.append(number)
        elif tag in _NEW_FILE_TAGS:
            pos = self._new_file(record, tag, pos)
        elif tag in (_WAL_ADDITION, _WAL_DELETION):
            pos = self._log_edit(record, tag, pos)
        elif tag == 1 or tag & _SAFE_IGNORE:
            content, pos = _string(record, pos)
            if tag in (_WAL_ADDITION_2, _WAL_DELETION_2):
                self._log_edit(content, tag, 0)
        else:
            raise _unsupported(f"version edit with tag {tag}")
        return pos

    def _log_edit(self, record: bytes, tag: int, pos: int) -> int:
        number, pos = decode_uvarint(record, pos)
        if tag in (_WAL_DELETION, _WAL_DELETION_2):
            self.logs_before = max(self.logs_before, number)
            return pos
        size = 0
        while (custom := decode_uvarint(record, pos))[0] != 1:
            if custom[0] != 2:
                raise _unsupported(f"WAL entry with field {custom[0]}")
            size, pos = decode_uvarint(record, custom[1])
        self.tracked.append((number, size))
        return custom[1]

    def _new_file(self, record: bytes, tag: int, pos: int) -> int:
        level, pos = decode_uvarint(record, pos)
        number, pos = decode_uvarint(record, pos)
        if tag == 102:
            _, pos = decode_uvarint(record, pos)
        size, pos = decode_uvarint(record, pos)
        smallest, pos = _string(record, pos)
        largest, pos = _string(record, pos)
        sequence = 0
        if tag != 7:
            smallest_sequence, pos = decode_uvarint(record, pos)
            sequence, pos = decode_uvarint(record, pos)
            if smallest_sequence == sequence:
                self.single_sequences.append(sequence)
        while tag == 103:
            custom, pos = decode_uvarint(record, pos)
            if custom == _END_OF_FILE_FIELDS:
                break
            if custom & _FILE_FIELD_REQUIRED and custom != _FILE_PATH_ID:
                raise _unsupported(f"file entry with field {custom}")
            content, pos = _string(record, pos)
            if custom == _FILE_MIN_LOG and MIN_LOG_TO_KEEP not in self.numbers:
                self.numbers[MIN_LOG_TO_KEEP] = int.from_bytes(content, "little")
                self.is_min_log_in_file = True
        self.new_files.append((number, level, size, smallest[:-8], largest[:-8], sequence))
        return pos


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
