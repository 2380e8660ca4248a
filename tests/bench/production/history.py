"""Encode the version edits of a store that has flushed and compacted for a long time.

The edits are those of TiKV 8.5's RocksDB; `bkctl.store.format.manifest` describes their format.
Each WAL file ends with the flush of one column family. The raft CF grows slowly, so it is flushed
only when the WAL reaches its limit, and keeps all WAL files until then.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence

from msgspec import Struct

from bkctl.codec.varint import encode_uvarint
from bkctl.store.build.create import TIKV_FAMILIES
from tests.bench.production.sst_files import BOTTOM, SstFile

FLUSH_ORDER = ("default", "write", "lock")
"""The column families whose flushes started the newest WAL files, newest first."""
OPTIONS_NUMBER, MANIFEST_NUMBER = 7, 1_000_000

_COMPARATOR = b"\x01\x1aleveldb.BytewiseComparator"
_WAL_ADDITION, _WAL_DELETION, _FAMILY, _FAMILY_NAME, _MAX_FAMILY = map(
    encode_uvarint, (8199, 8200, 200, 201, 203)
)
_FLUSHES_PER_COMPACTION, _MOST_COMPACTED = 2, 8
_FIRST_SECOND = 1_759_000_000


class Wal(Struct, frozen=True):
    """A WAL file: its size, and the sequence number of its last write."""

    size: int
    last_sequence: int


def flushed_after(wals: int, place: int) -> str:
    """Return the column family that is flushed when the WAL file with index `place` is closed.

    `wals` is the number of live WAL files.
    """
    return FLUSH_ORDER[(wals - 2 - place) % len(FLUSH_ORDER)]


class ManifestHistory:
    """Generates a long history of MANIFEST version edits that results in the SST `files`.

    Generating the edits assigns the files' numbers. `wal_numbers` are the numbers of the live WAL
    files.
    """

    def __init__(self, files: Sequence[SstFile], rng: random.Random) -> None:
        self._rng = rng
        self._bottom, self._above = (
            {
                family: [
                    f for f in files if f.family == family and (f.level == BOTTOM) == is_bottom
                ]
                for family in TIKV_FAMILIES
            }
            for is_bottom in (True, False)
        )
        self._level_0: dict[str, list[int]] = {family: [] for family in TIKV_FAMILIES}
        self._flushed = dict.fromkeys(TIKV_FAMILIES, 0)
        self._logs = dict.fromkeys(TIKV_FAMILIES, MANIFEST_NUMBER - 1)
        self._next_file, self._sequence = MANIFEST_NUMBER + 1, 0
        self.wal_numbers = [MANIFEST_NUMBER - 1]

    def edits(self, size: int, first_sequence: int, wals: Sequence[Wal]) -> Iterator[bytes]:
        """Yield encoded MANIFEST version edits that total about `size` bytes.

        The writes in the live WAL files `wals` start after the sequence number `first_sequence`.
        """
        per_wal = wals[0].last_sequence - first_sequence
        # Each WAL file adds more than 100 bytes of edits.
        self._sequence = first_sequence - per_wal * (size // 100)
        self._flushed = dict.fromkeys(TIKV_FAMILIES, self._sequence)
        for edit in self._initial_state():
            size -= len(edit) + 7
            yield edit
        count = 0
        while size > 0:
            count += 1
            family = "raft" if count % len(wals) == 0 else FLUSH_ORDER[count % len(FLUSH_ORDER)]
            for edit in self._switch(Wal(wals[0].size, self._sequence + per_wal), family):
                size -= len(edit) + 7
                yield edit
        yield from self._switch(Wal(wals[0].size, first_sequence), *TIKV_FAMILIES)
        yield from self._compaction("raft", self._bottom["raft"], self._bottom["raft"])
        for place, wal in enumerate(wals[:-1]):
            yield from self._switch(wal, flushed_after(len(wals), place))
        for family in FLUSH_ORDER:
            yield from self._compaction(family, [], self._above[family])

    def _initial_state(self) -> Iterator[bytes]:
        number = OPTIONS_NUMBER
        for family_id, family in enumerate(TIKV_FAMILIES):
            added = _family(family) + _FAMILY_NAME + _text(family.encode()) if family_id else b""
            yield _COMPARATOR + added
            files = []
            for file in self._bottom[family]:
                number = file.number = number + 1
                files.append(self._new_file(file, 0, 0))
            log = b"\x02" + encode_uvarint(self._logs[family])
            sequence = b"\x04" + encode_uvarint(self._sequence)
            yield log + sequence + b"".join(files) + _family(family)
        yield self._counters() + _MAX_FAMILY + bytes([len(TIKV_FAMILIES) - 1])

    def _switch(self, closed: Wal, *families: str) -> Iterator[bytes]:
        """Encode the MANIFEST edits for switching to a new WAL file and flushing memtables."""
        self._sequence = closed.last_sequence
        tracked = encode_uvarint(self.wal_numbers[-1]) + b"\x02" + encode_uvarint(closed.size)
        self.wal_numbers.append(self._number())
        yield self._counters() + _WAL_ADDITION + _text(tracked + b"\x01")
        for family in families:
            yield from self._flush(family)
            if len(self._level_0[family]) >= _FLUSHES_PER_COMPACTION:
                files = self._bottom[family]
                first = self._rng.randrange(len(files)) if files else 0
                chosen = files[first : first + self._rng.randint(1, _MOST_COMPACTED)]
                yield from self._compaction(family, chosen, chosen)

    def _flush(self, family: str) -> Iterator[bytes]:
        files = self._bottom[family] or self._bottom["write"]
        size = self._rng.randrange(1 << 20, 32 << 20)
        low, high = files[0], files[-1]
        file = SstFile(low.path, family, 0, size, low.largest, high.largest, self._number())
        added = self._new_file(file, self._flushed[family] + 1, self._sequence)
        self._level_0[family].append(file.number)
        self._flushed[family], self._logs[family] = self._sequence, self.wal_numbers[-1]
        log = b"\x02" + encode_uvarint(self._logs[family])
        yield log + self._counters() + added + _family(family)
        oldest = min(self._logs.values())
        if oldest == self.wal_numbers[0]:
            yield self._counters()
            return
        del self.wal_numbers[: self.wal_numbers.index(oldest)]
        kept = encode_uvarint(oldest)
        yield self._counters() + b"\x0a" + kept + _WAL_DELETION + _text(kept)

    def _compaction(
        self, family: str, inputs: Sequence[SstFile], outputs: Sequence[SstFile]
    ) -> Iterator[bytes]:
        """Encode a compaction that replaces the level-0 files and `inputs` with `outputs`.

        The output files get new file numbers.
        """
        deleted = [(0, number) for number in self._level_0[family]]
        deleted += [(file.level, file.number) for file in inputs]
        self._level_0[family] = []
        fields = [bytes([6, level]) + encode_uvarint(number) for level, number in deleted]
        for file in outputs:
            file.number = self._number()
            sequence = 0 if file.level == BOTTOM else self._flushed[family]
            fields.append(self._new_file(file, sequence, sequence))
        if fields:
            yield self._counters() + b"".join(fields) + _family(family)

    def _new_file(self, file: SstFile, first: int, last: int) -> bytes:
        """Encode the MANIFEST record of a new SST file with sequence numbers `first` to `last`.

        The record includes the file's times, epoch number and unique ID.
        """
        second = _text(encode_uvarint(_FIRST_SECOND + self._next_file))
        return b"".join(
            (
                bytes([103, file.level]),
                encode_uvarint(file.number),
                encode_uvarint(file.size),
                _text(file.smallest + (last << 8 | 1).to_bytes(8, "little")),
                _text(file.largest + (first << 8 | 1).to_bytes(8, "little")),
                encode_uvarint(first),
                encode_uvarint(last),
                b"\x05" + second + b"\x06" + second,
                b"\x0d" + _text(encode_uvarint(file.number if file.level != BOTTOM else 1)),
                b"\x07\x00\x08\x07Unknown",
                # RocksDB checks a unique ID against the file, unless it is zero.
                b"\x0c\x10" + bytes(16) + b"\x01",
            )
        )

    def _counters(self) -> bytes:
        return b"\x09\x00\x03%b\x04%b" % (
            encode_uvarint(self._next_file),
            encode_uvarint(self._sequence),
        )

    def _number(self) -> int:
        self._next_file += 1
        return self._next_file - 1


def _family(family: str) -> bytes:
    family_id = TIKV_FAMILIES.index(family)
    return _FAMILY + bytes([family_id]) if family_id else b""


def _text(text: bytes) -> bytes:
    return encode_uvarint(len(text)) + text
