"""Decode the flushes, compactions and WAL records among many version edits at once, with NumPy.

These make up nearly all of an old MANIFEST. Each step decodes one field of every edit. Any other
edit, and any invalid one, is left to `version_edit.decode_edit`.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from bkctl.codec.strings import distinct
from bkctl.store.format.record_chunks import PADDING, Offsets, RecordChunk, at_every_offset, slices
from bkctl.store.format.version_edit import (
    DELETED_FILE,
    END_OF_FILE_FIELDS,
    FAMILY_ID,
    FILE_FIELD_REQUIRED,
    FILE_MIN_LOG,
    FILE_WITH_FIELDS,
    LAST_SEQUENCE,
    LOG_NUMBER,
    MAX_FAMILY,
    MIN_LOG_TO_KEEP,
    NEXT_FILE,
    PREVIOUS_LOG,
    WAL_ADDITION_2,
    WAL_DELETION_2,
    VersionEdit,
)

_MAXIMA = (NEXT_FILE, LAST_SEQUENCE, MAX_FAMILY, MIN_LOG_TO_KEEP)
_NUMBERS = (*_MAXIMA, LOG_NUMBER, PREVIOUS_LOG, FAMILY_ID)
_SYNCED_SIZE, _END_OF_WAL_FIELDS, _MIN_LOG_SIZE = 2, 1, 8
# With fewer edits than this, decoding them one by one is faster than a step.
_FEW_EDITS = 32
_CONTINUES, _DIGITS = 0x8080808080808080 - (1 << 64), 0x7F7F7F7F7F7F7F7F
# A position beyond any chunk, which marks an edit as undecodable.
_INVALID = 1 << 40


class EditColumns(Struct, frozen=True):
    """Consecutive MANIFEST version edits, decoded in bulk.

    - `shapes`: for each edit, its column family ID and its numbers of deleted and added files. The
      ID is -1 if the edit must be applied by itself; the other fields then leave it out.
    - `deleted`, `added`, `entries`: the files in order, with the encoded entry of each added one.
    - `summary`: an edit with all tracked WAL files and single sequences, and the highest numbers.
    - `log_numbers`: the highest LOG_NUMBER by column family ID.
    - `logs`: all values of LOG_NUMBER and MIN_LOG_TO_KEEP.
    """

    shapes: tuple[list[int], list[int], list[int]]
    deleted: list[int]
    added: list[int]
    entries: list[bytes]
    summary: VersionEdit
    log_numbers: dict[int, int]
    logs: list[int]


class _Rows:
    """A table of numbers decoded from MANIFEST edits; the first column is the edit's index."""

    def __init__(self, width: int) -> None:
        self._parts = [np.empty((width, 0), np.int64)]

    def add(self, *columns: Offsets) -> None:
        self._parts.append(np.stack(columns))

    def of(self, is_wanted: NDArray[np.bool_]) -> Offsets:
        """Return the table's rows for the edits that the mask `is_wanted` selects, in edit order.

        Element `i` of the result is column `i` of the table.
        """
        rows = np.concatenate(self._parts, axis=1)
        rows = rows[:, is_wanted[rows[0]]]
        return np.asarray(rows[:, np.argsort(rows[0], kind="stable")], np.int64)


def decode_edits(chunk: RecordChunk) -> EditColumns:
    """Decode the records of a chunk of a MANIFEST."""
    fields = _EditFields(chunk)
    is_usual, numbers, count = fields.decode(), fields.numbers, len(chunk.starts)
    deletions = np.bincount(fields.deleted.of(is_usual)[0], minlength=count)
    additions = np.bincount(fields.added.of(is_usual)[0], minlength=count)
    # The key ranges of ingested and of dropped files are needed.
    is_usual &= ((deletions > 0) == (additions > 0)) | (
        (additions > 0) & (numbers[LOG_NUMBER] >= 0)
    )
    # Which WAL files must exist depends on the order of these edits.
    for tag in (LOG_NUMBER, MIN_LOG_TO_KEEP):
        is_usual[np.flatnonzero(numbers[tag] >= 0)[-1:]] = False
    families = np.maximum(numbers[FAMILY_ID], 0)
    _, added, starts, ends, sequences = fields.added.of(is_usual)
    _, tracked, sizes = fields.tracked.of(is_usual)
    highest = {tag: int(numbers[tag][is_usual].max(initial=-1)) for tag in _MAXIMA}
    summary = VersionEdit(
        numbers={tag: number for tag, number in highest.items() if number >= 0},
        single_sequences=sequences[sequences >= 0].tolist(),
        tracked=list(zip(tracked.tolist(), sizes.tolist(), strict=True)),
        logs_before=int(fields.released.of(is_usual)[1].max(initial=0)),
    )
    has_log = is_usual & (numbers[LOG_NUMBER] >= 0)
    logs, owners = numbers[LOG_NUMBER][has_log], families[has_log]
    return EditColumns(
        (np.where(is_usual, families, -1).tolist(), deletions.tolist(), additions.tolist()),
        fields.deleted.of(is_usual)[1].tolist(),
        added.tolist(),
        list(slices(chunk.data, starts, ends)),
        summary,
        {each: int(logs[owners == each].max()) for each in sorted(set(owners.tolist()))},
        sorted({*logs.tolist(), *numbers[MIN_LOG_TO_KEEP][is_usual].tolist()}),
    )


class _EditFields:
    """Decodes the fields of many MANIFEST version edits at once.

    `numbers` holds the numeric fields, with -1 where an edit lacks the field. The methods that
    decode a field take the indexes of some edits and the field's offset in each, and return the
    offsets after the field.
    """

    def __init__(self, chunk: RecordChunk) -> None:
        self._chunk, self._words = chunk, at_every_offset(chunk.data, "<i8")
        self._last = len(chunk.data) - len(PADDING)
        self.numbers = {tag: np.full(len(chunk.starts), -1) for tag in _NUMBERS}
        self.deleted, self.added = _Rows(2), _Rows(5)
        self.tracked, self.released = _Rows(3), _Rows(2)

    def decode(self) -> NDArray[np.bool_]:
        """Decode the version edits, and return a mask of those that were decoded completely."""
        positions, ends = self._chunk.starts.copy(), self._chunk.ends
        edits = np.flatnonzero(positions < ends)
        while len(edits) >= _FEW_EDITS:
            tags, after = self._varints(positions[edits])
            for tag in distinct(tags)[0].tolist():
                chosen = tags == tag
                positions[edits[chosen]] = self._field(tag, edits[chosen], after[chosen])
            edits = edits[positions[edits] < ends[edits]]
        return np.asarray(positions == ends)

    def _field(self, tag: int, edits: Offsets, pos: Offsets) -> Offsets:
        if tag in _NUMBERS:
            self.numbers[tag][edits], pos = self._varints(pos)
        elif tag == DELETED_FILE:
            numbers, pos = self._varints(self._varints(pos)[1])
            self.deleted.add(edits, numbers)
        elif tag == FILE_WITH_FIELDS:
            pos = self._new_file(edits, pos)
        elif tag in (WAL_ADDITION_2, WAL_DELETION_2):
            pos = self._log(tag, edits, pos)
        else:
            pos = pos + _INVALID
        return pos

    def _new_file(self, edits: Offsets, start: Offsets) -> Offsets:
        numbers, pos = self._varints(self._varints(start)[1])
        pos = self._skip_string(self._skip_string(self._varints(pos)[1]))
        first, pos = self._varints(pos)
        last, pos = self._varints(pos)
        open_ = np.arange(len(edits))
        while len(open_):
            tags, after = self._varints(pos[open_])
            is_last = tags == END_OF_FILE_FIELDS
            pos[open_] = np.where(is_last, after, self._skip_string(after))
            pos[open_[(tags & FILE_FIELD_REQUIRED) > 0]] = _INVALID
            if (has_min_log := tags == FILE_MIN_LOG).any():
                chosen = open_[has_min_log]
                pos[chosen] = self._min_log(edits[chosen], after[has_min_log])
            is_inside = pos[open_] <= self._chunk.ends[edits[open_]]
            open_ = open_[~is_last & is_inside]
        # The entry starts with its tag, which has one byte.
        self.added.add(edits, numbers, start - 1, pos, np.where(first == last, last, -1))
        return pos

    def _min_log(self, edits: Offsets, pos: Offsets) -> Offsets:
        sizes, pos = self._varints(pos)
        values, known = self._words[np.minimum(pos, self._last)], self.numbers[MIN_LOG_TO_KEEP]
        known[edits] = np.where(known[edits] < 0, values, known[edits])
        return np.where((sizes == _MIN_LOG_SIZE) & (values >= 0), pos + sizes, _INVALID)

    def _log(self, tag: int, edits: Offsets, pos: Offsets) -> Offsets:
        lengths, start = self._varints(pos)
        numbers, pos = self._varints(start)
        if tag == WAL_DELETION_2:
            self.released.add(edits, numbers)
        else:
            fields, pos = self._varints(pos)
            has_size = fields == _SYNCED_SIZE
            sizes, after = self._varints(pos)
            next_fields, after = self._varints(after)
            is_whole = np.where(has_size, next_fields, fields) == _END_OF_WAL_FIELDS
            pos = np.where(is_whole, np.where(has_size, after, pos), _INVALID)
            self.tracked.add(edits, numbers, np.where(has_size, sizes, 0))
        return np.where(pos == start + lengths, pos, _INVALID)

    def _skip_string(self, pos: Offsets) -> Offsets:
        lengths, pos = self._varints(pos)
        return pos + lengths

    def _varints(self, pos: Offsets) -> tuple[Offsets, Offsets]:
        """Decode a varint at each offset in `pos`; return the values and the offsets after them.

        A varint of more than 8 bytes gets an end offset that is out of range.
        """
        words = self._words[np.minimum(pos, self._last)]
        if not (words & 0x80).any():
            return words & 0x7F, pos + 1
        stops = ~words & _CONTINUES
        used = stops ^ (stops - 1)  # all bits of the varint's bytes
        sizes = (used & 0x0101010101010101) * 0x0101010101010101 >> 56
        bits = words & used & _DIGITS
        bits = bits & 0x007F007F007F007F | (bits & 0x7F007F007F007F00) >> 1
        bits = bits & 0x00003FFF00003FFF | (bits & 0x3FFF00003FFF0000) >> 2
        bits = bits & 0x000000000FFFFFFF | (bits & 0x0FFFFFFF00000000) >> 4
        return bits, pos + np.where(stops == 0, _INVALID, sizes)
