"""Read the valid write batches of corrupt WAL files, and find the first point of loss.

A write batch is valid if all of its fragments have correct checksums and follow one another. After
an unreadable fragment, reading continues at the next offset that holds a valid one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct

from bkctl.codec.log import (
    BLOCK_SIZE,
    FIRST,
    FULL,
    HEADER_SIZE,
    LAST,
    SET_COMPRESSION,
    BrokenLogError,
    read_blocks,
    read_part,
)
from bkctl.sst.format.file_reader import SstSource
from bkctl.store.format.manifest import ManifestState
from bkctl.store.format.wal_reader import ZSTD, batch_numbers, candidate_offsets, decompress

_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_SKIPPED = 0


class GapStart(Struct, frozen=True):
    """The point up to which a store's WAL is known to be complete.

    That part consists of the files numbered below `log`, and the first `batches` write batches of
    the file `log`. `sequence` is the sequence number that follows it, or 0 if it has no writes.
    """

    log: int
    batches: int = 0
    sequence: int = 0


def valid_batches(file: SstSource, number: int) -> Iterator[bytes]:
    """Yield the decompressed write batches of a WAL file, and skip all corrupt ones."""
    parts: list[bytes] = []
    may_be_compressed = False
    for position, (kind, payload) in enumerate(_fragments(file, number)):
        if kind == _SKIPPED:
            parts = []
            # The first record says whether the file is compressed.
            may_be_compressed |= position == 0
        elif kind == SET_COMPRESSION:
            may_be_compressed = payload[:1] == ZSTD
        elif kind in (FULL, FIRST):
            parts = [payload]
        elif kind <= LAST and parts:
            parts.append(payload)
        if kind in (FULL, LAST) and parts:
            batch, parts = b"".join(parts), []
            try:
                if may_be_compressed and batch.startswith(_ZSTD_MAGIC):
                    batch = decompress(batch, 0)
                batch_numbers(batch, 0)
            except BrokenLogError:
                continue  # the sequence numbers of the next batch show the loss
            yield batch


def _fragments(file: SstSource, number: int) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each valid fragment, and _SKIPPED for unreadable bytes."""
    for block in read_blocks(file.read_at, file.size):
        pos = 0
        while pos < len(block) and BLOCK_SIZE - pos >= HEADER_SIZE:
            part = _fragment(block, pos, number)
            if part is None:
                yield _SKIPPED, b""
                later = candidate_offsets(block, pos + 1) if block[pos:].strip(b"\0") else ()
                part = next(filter(None, (_fragment(block, at, number) for at in later)), None)
                if part is None:
                    break
            kind, payload, pos = part
            yield kind, payload


def _fragment(block: bytes, pos: int, number: int) -> tuple[int, bytes, int] | None:
    try:
        return read_part(block, pos, number)
    except BrokenLogError:
        return None


def find_gap(logs: Iterable[tuple[int, bool, Iterable[bytes]]], state: ManifestState) -> GapStart:
    """Return the earliest point at which writes may be missing from a damaged WAL.

    For each file, oldest first, `logs` has its number, whether its first write batch is valid, and
    its valid batches. If the sequence numbers have no gap, the result is the end of the WAL.
    """
    complete = GapStart(state.min_log_number)
    oldest = max(state.min_log_number, state.log_history.kept_from)
    for number, has_start, batches in logs:
        for position, batch in enumerate(batches, 1):
            sequence, count = batch_numbers(batch, 0)
            if complete.batches:
                missing = range(complete.sequence, sequence)
                if not all(each in state.ingested for each in missing):
                    return complete
            elif sequence > 1 and not (has_start and number <= oldest):
                return complete
            complete = GapStart(number, position, sequence + count)
    return complete
