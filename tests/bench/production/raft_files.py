"""Encode Raft entries, and write Raft Engine's files; see `bkctl.raft.raft_log.batches.batch`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from zlib import crc32

import lz4.block

from bkctl.codec.memcomparable import encode
from bkctl.codec.proto import raft_cmdpb_pb2
from bkctl.codec.varint import encode_uvarint
from bkctl.raft.raft_log.batches.batch import CHECKSUM_SIZE, HEADER, LZ4, NONE
from bkctl.raft.raft_log.files.log_file import MAGIC
from tests.bench.production.stencil import Parts, StencilField, sized
from tests.bench.production.tables import TERM, GeneratedRegion

Batch = tuple[bytes, bytes]
"""The uncompressed entries and the items of a batch."""

# TiKV's defaults.
FILE_SIZE, _COMPRESSED_FROM = 128 << 20, 4 << 10
_REWRITE_BATCH_SIZE = 128 << 10
_FILE_HEADER = MAGIC + (2).to_bytes(8, "big") + bytes(8)
_MOST_REWRITTEN = 30


def request(family: str, key: Parts, value: Parts | None) -> Parts:
    """Encode a put of a Raft command, or a deletion if `value` is None."""
    fields = [] if family == "default" else sized([family.encode()], b"\x0a")
    fields += sized(key, b"\x12")
    if value is None:
        return sized(sized(fields, b"\x08\x04\x2a"), b"\x12")
    return sized(sized(fields + sized(value, b"\x1a"), b"\x08\x03\x22"), b"\x12")


def entry(region: GeneratedRegion, index: bytes | StencilField, command: Parts) -> Parts:
    """Encode a Raft entry. `command` holds the fields of its RaftCmdRequest after the header."""
    meta = region.meta
    header = raft_cmdpb_pb2.RaftRequestHeader(
        region_id=meta.id, peer=meta.peers[0], region_epoch=meta.region_epoch, term=TERM
    )
    data = sized([header.SerializeToString()], b"\x0a") + command
    return [bytes([0x10, TERM, 0x18]), index, *sized(data, b"\x22")]


def entries_item(
    region: GeneratedRegion, first: bytes | StencilField, ends: Sequence[int]
) -> Parts:
    """Encode the Raft Engine log item that indexes consecutive Raft entries of a Region.

    `first` is the first entry's Raft index. `ends` are the entries' end offsets in the batch's
    block of entries.
    """
    head = encode_uvarint(region.meta.id) + b"\x01" + encode_uvarint(len(ends))
    return [head, first, *map(encode_uvarint, ends)]


def state_item(
    region: GeneratedRegion, commit: bytes | StencilField, last: bytes | StencilField
) -> Parts:
    """Encode the Raft Engine log item that sets a Region's commit index and last index."""
    vote = bytes([0x08, TERM, 0x10]) + encode_uvarint(region.meta.peers[0].id)
    state: Parts = [*sized([vote, b"\x18", commit], b"\x0a"), b"\x10", last]
    return sized(state, encode_uvarint(region.meta.id) + b"\x03\x01\x01R")


def compact_item(region: GeneratedRegion, first_kept: StencilField) -> Parts:
    """Encode the command that removes a Region's entries below an index."""
    return [encode_uvarint(region.meta.id) + b"\x02\x02", first_kept]


def first_truncated(region: GeneratedRegion) -> int:
    """Return the Raft index just before a Region's first entry in Raft Engine's rewrite queue."""
    return region.index - 1 - region.index % _MOST_REWRITTEN


def rewritten(regions: Iterable[GeneratedRegion]) -> Iterator[Batch]:
    """Yield the batches of the rewrite queue: the Raft state and the last entries of each Region.

    The entries release pessimistic locks, so they have left no data.
    """
    entries = bytearray()
    items: list[bytes] = []
    for region in regions:
        if len(entries) >= _REWRITE_BATCH_SIZE:
            yield bytes(entries), b"".join([encode_uvarint(len(items)), *items])
            entries, items = bytearray(), []
        first, ends = first_truncated(region) + 1, []
        key = encode(region.key(0) if region.table >= 0 else b"mNextGlobalID")
        command = request("lock", [key], None)
        for index in range(first, region.index + 1):
            entries += _joined(entry(region, encode_uvarint(index), command))
            ends.append(len(entries))
        last = encode_uvarint(region.index)
        items.append(_joined(entries_item(region, encode_uvarint(first), ends)))
        items.append(_joined(state_item(region, last, last)))
    yield bytes(entries), b"".join([encode_uvarint(len(items)), *items])


def stored(batches: Iterable[Batch], number: int) -> Iterator[bytes]:
    """Yield each Raft Engine batch as stored on disk, with header, compression and checksums.

    `number` is the number of the log file, which is mixed into the checksum.
    """
    for plain, items in batches:
        compression, entries = NONE, plain
        if len(plain) >= _COMPRESSED_FROM:
            compression, entries = LZ4, lz4.block.compress(plain)
        if entries:
            entries += crc32(entries).to_bytes(4, "little")
        at = HEADER.size + len(entries)
        header = HEADER.pack((at + len(items) + CHECKSUM_SIZE) << 8 | compression, at)
        yield b"".join((header, entries, items, (crc32(items) ^ number).to_bytes(4, "little")))


def write_queue(folder: Path, suffix: str, number: int, batches: Iterator[Batch]) -> None:
    """Write `batches` to Raft Engine log files that end in `suffix`, numbered from `number`."""
    size = FILE_SIZE
    while size >= FILE_SIZE:
        with (folder / f"{number:016}.{suffix}").open("wb", 1 << 20) as file:
            size = file.write(_FILE_HEADER)
            for batch in stored(batches, number):
                size += file.write(batch)
                if size >= FILE_SIZE:
                    break
        number += 1


def _joined(parts: Parts) -> bytes:
    """Concatenate byte strings; `parts` must not contain any `StencilField` placeholder."""
    return b"".join(part for part in parts if isinstance(part, bytes))
