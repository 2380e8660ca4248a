"""Tell a snapshot's readers which default CF files a store has ingested since an earlier snapshot.

The snapshot's own MANIFEST has no history, so the snapshot saves this part of it in a separate
file. A MANIFEST lists an ingested file even after a compaction has removed it, but RocksDB starts a
new MANIFEST when it opens a store, and when the old one has grown large.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from operator import itemgetter

from msgspec import Raw, Struct, msgpack

from bkctl.store.format.manifest import LiveFile, ManifestState
from bkctl.store.format.version_state import VALUE_FAMILY, Lineage, Move, Span

FILE_NAME = "INGESTED"
_CHECKSUM_SIZE = 4


class StoreMark(Struct, frozen=True, array_like=True):
    """A position in a store's history.

    - `manifest`, `edits`, `checksum`: the MANIFEST's name, number of edits and their checksum.
    - `sequence`: later records have a higher sequence number, until they reach the last level.
    - `next_file`: later flushes and compactions create files with at least this number.
    """

    manifest: str
    edits: int
    checksum: int
    sequence: int
    next_file: int = 0

    @classmethod
    def of(cls, lineage: Lineage) -> StoreMark:
        """Return the store's MANIFEST position at the time when `lineage` was recorded."""
        return cls(lineage.manifest, lineage.edits, lineage.checksum, lineage.last_sequence)

    def may_have_ingested(self, file: LiveFile) -> bool:
        """Return whether `file` looks like a default CF file ingested after this position."""
        is_single = file.smallest_sequence == file.largest_sequence > self.sequence
        return is_single and file.family == VALUE_FAMILY


class Ingested(Struct, frozen=True):
    """The key ranges of the default CF files ingested since a position (mark) in the MANIFEST.

    - `spans`: disjoint key ranges in order, with inclusive bounds.
    - `is_complete`: whether the MANIFEST reaches back to the mark.
    """

    spans: list[Span]
    is_complete: bool

    def meets(self, lower: bytes, upper: bytes) -> bool:
        """Return whether any ingested SST file overlaps the data key range `[lower, upper)`."""
        place = bisect_left(self.spans, lower, key=itemgetter(1))
        return place < len(self.spans) and self.spans[place][0] < upper


class IngestHistory(Struct, frozen=True):
    """The default CF file ingestions that a store's MANIFEST records up to a snapshot.

    `mark` is the MANIFEST position at the snapshot, and `checksums` has the running checksum after
    each version edit. `moves` is the serialized list of the ingested files' key ranges, and is
    decoded only if it is needed.
    """

    mark: StoreMark
    checksums: bytes
    moves: Raw

    @classmethod
    def of(cls, state: ManifestState, lineage: Lineage) -> IngestHistory:
        """Build the ingestion history from a snapshot's MANIFEST, before its logs are replayed."""
        position = lineage.manifest, lineage.edits, lineage.checksum
        mark = StoreMark(*position, state.last_sequence, state.next_file)
        return cls(mark, state.edits.checksums.tobytes(), Raw(msgpack.encode(state.edits.values)))

    def since(self, earlier: StoreMark, files: Iterable[LiveFile]) -> Ingested:
        """Return the key ranges of the SST files ingested after the MANIFEST position `earlier`.

        `files` are further SST files to count as ingested.
        """
        end = earlier.edits * _CHECKSUM_SIZE
        checksums = memoryview(self.checksums)[max(0, end - _CHECKSUM_SIZE) : end].cast("I")
        is_same = earlier.manifest == self.mark.manifest
        is_complete = is_same and checksums.tolist() == [earlier.checksum]
        moves = msgpack.decode(self.moves, type=list[Move])
        later = (each for each in moves if each.edit > earlier.edits or not is_complete)
        spans: list[Span] = []
        found: list[Move | LiveFile] = [*later, *files]
        for first, last in sorted((each.smallest_key, each.largest_key) for each in found):
            if spans and first <= spans[-1][1]:
                spans[-1] = spans[-1][0], max(last, spans[-1][1])
            else:
                spans.append((first, last))
        return Ingested(spans, is_complete)
