"""Find the data that RocksDB's repair (`ldb repair`) has moved from a store to `db/lost/`.

The repair leaves a valid MANIFEST without those files, so nothing else shows that data is missing.
It also moves the old MANIFESTs there, and the WAL files that it has converted. A file is harmless:

    SST file   if the store has a file of that name and size, if an old MANIFEST had deleted it,
               or if the store has all of its records
    WAL file   unless it is corrupt before its end, since the repair skips such parts silently
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path

from msgspec import Struct, field

from bkctl.codec.log import BLOCK_SIZE, BrokenLogError, read_blocks
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, SourceError, StorageError
from bkctl.sst.check.unindexed import FORMAT_VERSION, Checksums, leading_blocks, plain_block
from bkctl.sst.format.blocks import data_entries
from bkctl.sst.format.compression import Decompressor
from bkctl.sst.format.footer import FOOTER_SIZE
from bkctl.sst.read.reader import RANGE_DELETIONS, SstReader
from bkctl.store.datadir.open_and_link import size_of
from bkctl.store.format.manifest import LiveFile, ManifestState, read_manifest
from bkctl.store.format.wal_reader import Opener, located_batches
from bkctl.store.rescue.directory import MANIFESTS
from bkctl.store.rescue.families import family_of_record
from bkctl.store.rescue.survey import UNREADABLE, numbered, survey_sst
from bkctl.store.scan.decoded_blocks import UnreadableError
from bkctl.store.scan.point_lookup import Lookup
from bkctl.store.scan.table_cache import Tables

WAS_IN_USE = "records that the store was using"
_LOOKUP_BYTES = 4 << 20
_DELETIONS = (0x00, 0x07)
# Each deletion needs its own lookup, so a file with more is not shown to be harmless.
_MOST_DELETIONS = 1000

_Block = tuple[list[bytes], list[bytes], list[int]]
"""The keys, values and trailers of a data block."""


class SetAside(Struct, frozen=True):
    """A file that `ldb repair` moved to `lost/`, and that may have data that the store lacks.

    `listed` describes an SST file, as far as that is possible. `is_bounded` says that its key range
    is known to be complete.
    """

    path: Path
    what: str
    listed: LiveFile | None = None
    is_bounded: bool = False


class _History(Struct):
    """The SST files that the old MANIFESTs in `lost/` mention.

    `listed` has their live files by number, and `known` also has the numbers of deleted files.
    `is_whole` says whether all of these MANIFESTs are valid.
    """

    is_whole: bool
    listed: dict[int, LiveFile] = field(default_factory=dict)
    known: set[int] = field(default_factory=set)


class LostFolder:
    """Checks whether the files that `ldb repair` moved to `lost/` have data that the store lacks.

    `state` is the store's parsed MANIFEST, and `tables` reads the SST files that it lists.
    """

    def __init__(
        self,
        folder: Path,
        opened: Opener,
        state: ManifestState,
        tables: Tables,
        check_cancelled: Callable[[], None],
    ) -> None:
        self._folder, self._opened, self._tables = folder, opened, tables
        self._state, self._check_cancelled = state, check_cancelled

    def ssts(self) -> Iterator[SetAside]:
        """Yield the SST files in `lost/` that may have records that the store lacks."""
        for path, listed in self.unexplained():
            if found := self._examine(path, listed, has_old_state=self._history.is_whole):
                yield found

    def unexplained(self) -> Iterator[tuple[Path, LiveFile | None]]:
        """Yield the SST files in `lost/` that are neither obsolete nor still in the store.

        With each comes its entry in an old MANIFEST, if the store was using it.
        """
        live = {file.number: file.size for file in self._state.live_files}
        for number, path in numbered(self._folder, r"(\d{6,})\.sst").items():
            listed = self._history.listed.get(number)
            was_deleted = listed is None and number in self._history.known
            if not was_deleted and live.get(number) != (listed.size if listed else size_of(path)):
                yield path, listed

    def logs(self) -> Iterator[SetAside]:
        """Yield the WAL files in `lost/` whose corruption made the repair skip some writes."""
        for number, path in numbered(self._folder, r"(\d+)\.log").items():
            self._check_cancelled()
            try:
                with self._opened(path) as file:
                    for _ in located_batches(file, number):
                        pass
            except UNREADABLE:
                yield SetAside(path, "records that cannot be read")
            except BrokenLogError as e:
                # A crash leaves a broken record only in the last block.
                if not e.is_cut and e.offset // BLOCK_SIZE < (size_of(path) - 1) // BLOCK_SIZE:
                    yield SetAside(path, f"a corrupt record at offset {e.offset}")

    @cached_property
    def _history(self) -> _History:
        """The SST files that the old MANIFESTs in `lost/` list; each repair leaves one MANIFEST."""
        paths = numbered(self._folder, MANIFESTS).values()
        history = _History(is_whole=bool(paths))
        for state in map(self._old_state, paths):
            if state is None:
                history.is_whole = False
            else:
                history.listed |= {file.number: file for file in state.live_files}
                history.known.update(state.known_numbers)
        if not history.is_whole:  # The unreadable MANIFEST may have listed any file.
            history.known.clear()
        return history

    def _old_state(self, path: Path) -> ManifestState | None:
        with contextlib.suppress(*UNREADABLE, SourceError), self._opened(path) as file:
            state = read_manifest(read_blocks(file.read_at, file.size), path)
            return state if state.log_history.next_file else None
        return None

    def _examine(
        self, path: Path, listed: LiveFile | None, *, has_old_state: bool
    ) -> SetAside | None:
        """Describe an SST file in `lost/` if it may have data that the store lacks; else None.

        `listed` is the file's entry in an old MANIFEST, if it has one.
        """
        try:
            facts = survey_sst(path, self._opened, self._check_cancelled)
        except UNREADABLE as e:
            if listed is not None:
                return SetAside(path, WAS_IN_USE, listed, is_bounded=True)
            if isinstance(e, StorageError):
                return SetAside(path, "records that cannot be read")
            return self._examine_unindexed(path, has_old_state=has_old_state)
        keys = facts.smallest_key, facts.largest_key
        file = listed or LiveFile(
            facts.number, facts.family, 0, facts.size, *keys, facts.largest_sequence
        )
        what = self._difference(file, self._indexed_blocks(path))
        return SetAside(path, what, file, is_bounded=True) if what else None

    def _examine_unindexed(self, path: Path, *, has_old_state: bool) -> SetAside | None:
        """Describe an SST file in `lost/` if it may have data that the store lacks; else None.

        This handles a file without a readable index, such as one left by a killed flush.
        """
        first, family, last, sequence = b"", "", b"", 0
        for keys, values, trailers in self._leading_blocks(path):
            first, family = first or keys[0], family or family_of_record(keys[0], values[0])
            last, sequence = keys[-1], max(sequence, max(trailers) >> 8)
        size, number = size_of(path), int(path.stem)
        was_listed = number in self._state.known_numbers
        if not family:
            is_leftover = not was_listed and (has_old_state or size < FOOTER_SIZE)
            return None if is_leftover else SetAside(path, "no readable block")
        file = LiveFile(number, family, 0, size, first, last, sequence)
        what = self._difference(file, self._leading_blocks(path))
        return SetAside(path, what, file) if what else None

    def _indexed_blocks(self, path: Path) -> Iterator[_Block]:
        with self._opened(path) as reader:
            sst = SstReader(reader, str(path), ingested=True)
            if RANGE_DELETIONS in sst.meta_blocks:
                raise UnreadableError(
                    f"{path}: cannot compare an SST file that has range deletions"
                )
            for handle in sst.blocks():
                trailers: list[int] = []
                yield *sst.read_entries(handle, trailers), trailers

    def _leading_blocks(self, path: Path) -> Iterator[_Block]:
        codec, last = Decompressor(FORMAT_VERSION), (b"", 0)
        with contextlib.suppress(CorruptionError), self._opened(path) as reader:
            for handle in leading_blocks(reader, Checksums()):
                trailers: list[int] = []
                keys, values = data_entries(plain_block(reader, handle, codec), trailers)
                if not keys or (keys[0], -trailers[0]) <= last:
                    return
                last = keys[-1], -trailers[-1]
                yield keys, values, trailers

    def _difference(self, file: LiveFile, blocks: Iterator[_Block]) -> str:
        """Describe the records of `file` that the store lacks, or return "" if it has them all."""
        lookup = Lookup(self._tables, file.family, file.smallest_key, file.largest_key + b"\0")
        deletions, before = 0, b""
        try:
            for block in blocks:
                self._check_cancelled()
                puts: dict[bytes, bytes] = {}
                for key, value, trailer in zip(*block, strict=True):
                    is_newest, before = key != before, key
                    if is_newest and trailer & 0xFF not in _DELETIONS:
                        puts[key] = value
                    elif is_newest:
                        deletions += 1
                        if deletions > _MOST_DELETIONS or _find(lookup, [key]) is not None:
                            return "deletions that the store may lack"
                if _find(lookup, list(puts)) != list(puts.values()):
                    return "records that the store lacks"
        except (*UNREADABLE, UnreadableError):
            return "records that cannot be compared with the store"
        return ""


def _find(lookup: Lookup, keys: list[bytes]) -> list[bytes] | None:
    """Return the stored values of the sorted `keys`, or None if one of them does not exist."""
    values: list[bytes] = []
    while len(values) < len(keys):
        found = lookup.find(ByteStrings.of(keys[len(values) :]), _LOOKUP_BYTES)
        if found is None:
            return None
        values += found.strings.tolist()
    return values
