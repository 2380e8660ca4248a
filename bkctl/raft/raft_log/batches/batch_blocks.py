"""Reads individual Raft entries from the log batches that an index refers to."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping

from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.batches.batch import (
    CHECKSUM_SIZE,
    ENTRIES,
    HEADER,
    BatchHeader,
    BatchSpan,
    Item,
    check_sums,
    plain_entries,
    read_header,
    read_items,
    read_spans,
)
from bkctl.raft.raft_log.batches.region_index import split_place
from bkctl.raft.raft_log.files.log_file import LogFile

_CACHE_BYTES = 16 << 20
_ITEM_BYTES = 300


class Block:
    """One decompressed Raft Engine log batch, from which individual Raft entries can be read."""

    def __init__(self, plain: bytes, items: list[Item]) -> None:
        self._plain = plain
        # Each Region's entry items, each after the item at whose last entry it starts.
        self._items: dict[int, list[Item]] = {}
        previous = None
        for item in items:
            if item.kind == ENTRIES and item.entry_count:
                own = self._items.setdefault(item.region_id, [])
                if previous is not None and previous.region_id != item.region_id:
                    own.append(previous)
                own.append(item)
                previous = item
        self._spans: dict[int, list[BatchSpan]] = {}
        # An upper estimate of the memory used, in bytes.
        self.size = len(plain) + _ITEM_BYTES * len(items) + sum(len(i.value) for i in items) * 8

    def entry(self, region_id: int, index: int) -> bytes | None:
        """Return the bytes of a Region's Raft entry, or None if this log batch does not hold it.

        Raise CorruptionError if the batch's entry offsets are invalid.
        """
        spans = self._spans.get(region_id)
        if spans is None:
            spans = read_spans(self._items.get(region_id, ()), region_id, len(self._plain))
            self._spans[region_id] = spans
        for first, bounds in reversed(spans):
            place = index - first
            if 0 <= place < len(bounds) - 1:
                return self._plain[bounds[place] : bounds[place + 1]]
        return None


class BatchBlocks:
    """Reads and caches the log batches of a list of Raft Engine files.

    A batch is addressed by its `place`, an integer that packs its file's slot and its byte offset.
    """

    def __init__(self, files: Mapping[int, tuple[LogFile, int]]) -> None:
        """Prepare to read log batches from a list of Raft Engine files.

        `files` maps a file's slot (`pack_place`) to the file and its signature, the value that Raft
        Engine XORs into the file's checksums.
        """
        self._files = files
        self._cache: OrderedDict[int, Block] = OrderedDict()
        self._cached = 0

    def where(self, place: int) -> str:
        """Return the file path and offset of a log batch as text for an error message.

        `place` is the batch's location, packed into one integer by `pack_place`.
        """
        slot, offset = split_place(place)
        return f"{self._files[slot][0].path}: the log batch at offset {offset}"

    def entry(self, place: int, region_id: int, index: int) -> bytes:
        """Return the bytes of a Raft entry; raise CorruptionError if the batch does not hold it."""
        block = self.block(place)
        try:
            data = block.entry(region_id, index)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.where(place)} is invalid: {e}; the Raft log is corrupt"
            ) from None
        if data is None:
            raise CorruptionError(
                f"{self.where(place)}: Raft log entry {index} of Region {region_id} is missing"
            )
        return data

    def block(self, place: int) -> Block:
        """Read and decompress one Raft Engine log batch, or return it from the cache.

        `place` is the batch's file and offset, packed into one integer by `pack_place`. Raise
        CorruptionError if the batch has become corrupt since the log was opened.
        """
        cached = self._cache.get(place)
        if cached is not None:
            self._cache.move_to_end(place)
            return cached
        stored, header = self._stored(place)
        try:
            items = read_items(stored[header.items_at : -CHECKSUM_SIZE])
            block = Block(plain_entries(memoryview(stored), header), items)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.where(place)} is invalid: {e}; the Raft log is corrupt"
            ) from None
        self._cache[place] = block
        self._cached += block.size
        while self._cached > _CACHE_BYTES and len(self._cache) > 1:
            self._cached -= self._cache.popitem(last=False)[1].size
        return block

    def _stored(self, place: int) -> tuple[bytes, BatchHeader]:
        """Read and verify one Raft Engine log batch, and return its stored bytes and parsed header.

        Raise CorruptionError if the batch is corrupt.
        """
        slot, offset = split_place(place)
        file, signature = self._files[slot]
        try:
            header = read_header(file.read_at(offset, HEADER.size))
            if header.size > file.size - offset:
                raise CorruptionError("the Raft log batch is truncated")
            data = file.read_at(offset, header.size)
            check_sums(memoryview(data), header, signature)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.where(place)} is corrupt: {e}, although it was valid when the Raft log "
                "was opened"
            ) from None
        return data, header
