"""Parse and validate a RocksDB MANIFEST, which lists the database's SST and WAL files.

RocksDB treats a truncated MANIFEST as complete, and silently shows an older state with less data.
Every record is therefore checked here before RocksDB opens the database.

The file is a log (`bkctl.codec.log`) whose records are version edits (`version_edit`).
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.codec.log import read_records, split_into_blocks
from bkctl.errors import CorruptionError, SourceError
from bkctl.store.format.version_edit import (
    FAMILY_ID,
    GROUP_LEFT,
    LAST_SEQUENCE,
    LOG_NUMBER,
    MAX_FAMILY,
    MIN_LOG_TO_KEEP,
    NEXT_FILE,
    VersionEdit,
    decode_edit,
    decode_file,
)
from bkctl.store.format.version_state import FAMILY, VALUE_FAMILY, Edits, Span

if TYPE_CHECKING:
    from bkctl.store.format.record_chunks import RecordChunk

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

    @property
    def is_started(self) -> bool:
        """Whether any version edit so far mentions a WAL file created after the MANIFEST.

        From then on, the caller may use the faster `add_numbers` instead of `add`, except for the
        last edit with a LOG_NUMBER and the last edit with a MIN_LOG_TO_KEEP.
        """
        return bool(self._named)

    def add_numbers(self, logs: Iterable[int]) -> None:
        """Take note of the LOG_NUMBER and MIN_LOG_TO_KEEP values of many edits."""
        self._named.update(number for number in logs if number >= self._next_file)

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
    smallest_sequence: int = 0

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


class Reservation(Struct, frozen=True):
    """The `count` sequence numbers that an ingestion may have reserved, but gave to no file.

    The RocksDB of TiKV 8.5.8 reserves one for each file, so that writes can go on meanwhile. The
    MANIFEST tells only that they are not below `last_sequence`, and older than the WAL `next_file`.
    """

    count: int
    last_sequence: int
    next_file: int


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
    - `next_file`: a number above that of every file that the database has ever had.
    - `reservations`: the sequence numbers that ingestions may have left unused.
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
    next_file: int = 0
    reservations: tuple[Reservation, ...] = ()


def read_manifest(
    content: bytes | Iterable[bytes], path: Path, *, torn_tail_ok: bool = False
) -> ManifestState:
    """Return the state described by a MANIFEST, given as bytes or as a sequence of blocks.

    `path` is shown in errors. Raise CorruptionError for a corrupt or invalid record. Raise
    TornTailError for a truncated final record, unless `torn_tail_ok` is set. Raise SourceError for
    a record that has a valid checksum but an unsupported field.
    """
    builder = VersionSet()
    blocks = split_into_blocks(content) if isinstance(content, bytes) else content
    for record in read_records(blocks, path, torn_tail_ok=torn_tail_ok):
        try:
            builder.apply(record)
        except (CorruptionError, SourceError) as e:
            raise type(e)(f"{path}: {e}") from None
    return builder.state()


class FamilyVersion(Struct):
    """A column family with the encoded MANIFEST entry of each live file, by file number."""

    name: str
    comparator: bytes | None = None
    log_number: int | None = None
    files: dict[int, bytes] = field(default_factory=dict)


class VersionSet:
    """Follows a database's state through the version edits of its MANIFEST.

    - `families`: the column families by ID.
    - `counters`: the highest NEXT_FILE, LAST_SEQUENCE and MAX_FAMILY, where any edit has them.
    """

    def __init__(self) -> None:
        self.families = {0: FamilyVersion("default")}
        self.counters: dict[int, int] = {}
        self._min_log_to_keep = 0
        self._group: list[VersionEdit] = []
        self._known: set[int] = set()
        self._ingested: set[int] = set()
        self._reservations: list[Reservation] = []
        self._tracked: dict[int, int] = {}
        self._logs = HistoryBuilder()
        self._logs_deleted_before = 0
        self._edits = Edits()
        self._changed: set[int] | None = None

    def apply(self, record: bytes) -> None:
        """Apply the next record of the MANIFEST; raise the errors of `decode_edit`."""
        edit = decode_edit(record)
        self._edits.add(record, self._moves(edit, FAMILY), self._moves(edit, VALUE_FAMILY))
        left = edit.numbers.get(GROUP_LEFT)
        if left is None:
            self._apply(edit)
            return
        # An atomic group takes effect only when its last edit has been read.
        self._group.append(edit)
        if left == 0:
            group, self._group = self._group, []
            for member in group:
                self._apply(member)

    def apply_chunk(self, chunk: RecordChunk) -> None:
        """Apply consecutive records like `apply`, but several times faster."""
        # Imported late because they load NumPy.
        from bkctl.store.format.edit_columns import decode_edits
        from bkctl.store.format.record_chunks import slices

        records, done = iter(slices(chunk.data, chunk.starts, chunk.ends)), 0
        while not self._logs.is_started and done < len(chunk.starts):
            self.apply(next(records))
            done += 1
        if done == len(chunk.starts):
            return
        chunk = replace(
            chunk,
            starts=chunk.starts[done:],
            ends=chunk.ends[done:],
            file_ends=chunk.file_ends[done:],
        )
        edits = decode_edits(chunk)
        deleted, added = iter(edits.deleted), zip(edits.added, edits.entries, strict=True)
        for record, family_id, deletions, additions in zip(records, *edits.shapes, strict=True):
            if family_id < 0:
                self.apply(record)
                continue
            self._edits.add(record, ())
            if deletions or additions:
                self._change_files(family_id, islice(deleted, deletions), islice(added, additions))
        self._known.update(edits.added)
        if self._changed is not None:
            self._changed.update(edits.deleted, edits.added)
        self._logs.add_numbers(edits.logs)
        self._note_numbers(edits.summary)
        for family_id, number in edits.log_numbers.items():
            if (family := self.families.get(family_id)) is not None:
                family.log_number = max(family.log_number or 0, number)

    def _moves(self, edit: VersionEdit, name: str) -> list[Span]:
        """Return the key ranges of the files that a version edit ingests into a column family.

        For the write CF, dropped files count too. The result is empty for a flush or a compaction.
        """
        if not edit.moves_files:
            return []
        family = self.families.get(edit.numbers.get(FAMILY_ID, 0))
        if family is None or family.name != name:
            return []
        dropped = edit.deleted if name == FAMILY else ()
        gone = (family.files[number] for number in dropped if number in family.files)
        moved = map(decode_file, (*edit.new_files.values(), *gone))
        return [(file.smallest_key, file.largest_key) for file in moved]

    def _apply(self, edit: VersionEdit) -> None:
        numbers = edit.numbers
        self._change_family(numbers.get(FAMILY_ID, 0), edit)
        self._known.update(edit.new_files)
        self._note_numbers(edit)
        last_sequence = self.counters.get(LAST_SEQUENCE, 0)
        self._logs.add(numbers, last_sequence, is_in_file=edit.is_min_log_in_file)
        if edit.moves_files and (
            unused := len(edit.new_files) - len({*edit.single_sequences} - {0})
        ):
            place = numbers.get(LAST_SEQUENCE, 0), numbers.get(NEXT_FILE, 0)
            self._reservations.append(Reservation(unused, *place))

    def _note_numbers(self, edit: VersionEdit) -> None:
        """Record a version edit's counters, tracked WAL sizes and ingested sequence numbers.

        These fields give the same result in whichever order the edits are applied.
        """
        numbers = edit.numbers
        self._ingested.update(edit.single_sequences)
        for number, size in edit.tracked:
            self._tracked[number] = max(size, self._tracked.get(number, 0))
        if edit.logs_before > self._logs_deleted_before:
            self._logs_deleted_before = edit.logs_before
        for tag in (NEXT_FILE, LAST_SEQUENCE, MAX_FAMILY):
            if numbers.get(tag, -1) > self.counters.get(tag, -1):
                self.counters[tag] = numbers[tag]
        if numbers.get(MIN_LOG_TO_KEEP, 0) > self._min_log_to_keep:
            self._min_log_to_keep = numbers[MIN_LOG_TO_KEEP]

    def _change_family(self, family_id: int, edit: VersionEdit) -> None:
        if edit.added_family is not None:
            self.families[family_id] = FamilyVersion(edit.added_family)
        family = self._change_files(family_id, edit.deleted, edit.new_files.items())
        if edit.dropped:
            del self.families[family_id]
        if self._changed is not None:
            self._changed.update(edit.deleted, edit.new_files, family.files if edit.dropped else ())
        if edit.comparator is not None:
            family.comparator = edit.comparator
        if LOG_NUMBER in edit.numbers:
            family.log_number = max(family.log_number or 0, edit.numbers[LOG_NUMBER])

    def _change_files(
        self, family_id: int, deleted: Iterable[int], added: Iterable[tuple[int, bytes]]
    ) -> FamilyVersion:
        family = self.families.get(family_id)
        if family is None:
            raise CorruptionError(
                f"the MANIFEST is corrupt: it changes column family {family_id}, which it does "
                "not list"
            )
        for number in deleted:
            if family.files.pop(number, None) is None:
                raise CorruptionError(
                    f"the MANIFEST is corrupt: it deletes {number:06}.sst, which it does not list"
                )
        family.files.update(added)
        return family

    @property
    def min_log_number(self) -> int:
        """The number of the oldest WAL file that may hold unflushed records."""
        # A fully flushed column family releases WAL files before it records a newer number.
        named = min((family.log_number or 0 for family in self.families.values()), default=0)
        return max(named, self._min_log_to_keep)

    def take_changes(self) -> dict[int, LiveFile | None]:
        """Return the SST files added or deleted since the last call, by number; None if deleted.

        The first call returns all live files. Later calls cost only as much as the changes.
        """
        changed, self._changed = self._changed, set()
        if changed is None:
            return {file.number: file for file in self._live_files()}
        found: dict[int, LiveFile | None] = dict.fromkeys(changed)
        for family_id, family in self.families.items():
            for number in changed:
                if (entry := family.files.get(number)) is not None:
                    found[number] = live_file(entry, family_id, family.name)
        return found

    def _live_files(self) -> tuple[LiveFile, ...]:
        return tuple(
            live_file(entry, family_id, family.name)
            for family_id, family in self.families.items()
            for entry in family.files.values()
        )

    def state(self) -> ManifestState:
        """Return the state after the edits that have been applied."""
        before = max(self._logs_deleted_before, self.min_log_number)
        last_sequence = self.counters.get(LAST_SEQUENCE, 0)
        return ManifestState(
            live_files=self._live_files(),
            families=tuple(family.name for family in self.families.values()),
            min_log_number=self.min_log_number,
            last_sequence=last_sequence,
            known_numbers=frozenset(self._known),
            ingested=frozenset(self._ingested),
            tracked_logs=tuple(
                TrackedLog(number, size)
                for number, size in sorted(self._tracked.items())
                if number >= before
            ),
            log_history=self._logs.history(before, last_sequence),
            family_logs=tuple(
                ColumnFamily(number, family.name, family.log_number or 0)
                for number, family in self.families.items()
            ),
            edits=self._edits,
            next_file=max(self.counters.get(NEXT_FILE, 0), max(self._known, default=0) + 1),
            reservations=tuple(self._reservations),
        )


def live_file(entry: bytes, family_id: int, family: str) -> LiveFile:
    """Decode the MANIFEST entry of an SST file."""
    file = decode_file(entry)
    return LiveFile(
        file.number,
        family,
        file.level,
        file.size,
        file.smallest_key,
        file.largest_key,
        file.largest_sequence,
        family_id,
        file.smallest_sequence or 0,
    )
