"""Reads the provably valid parts of a corrupt Raft log.

An unreadable batch may have added, replaced or committed entries of any Region. Two parts of the
log remain usable:

    before the first gap   an earlier state of the log, whose committed entries are final
    after the last gap     the current log of each Region whose Raft state and needed entries are
                           all in this part
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct, msgpack

from bkctl.errors import CorruptionError, SourceError, StoreReadError
from bkctl.raft.raft_log.batches.batch import HEADER, read_header
from bkctl.raft.raft_log.batches.batch_blocks import BatchBlocks
from bkctl.raft.raft_log.batches.batch_replay import BatchReplay
from bkctl.raft.raft_log.batches.batch_search import checksum, find_batch
from bkctl.raft.raft_log.batches.region_index import PackedTable, RegionTable, pack_place
from bkctl.raft.raft_log.engine import PinnedRaftEngine, RaftEngineLog
from bkctl.raft.raft_log.files.file_scan import FoundBatch, Walk
from bkctl.raft.raft_log.files.log_file import MAX_HEADER_SIZE, FileFormat, LogFile, Queue
from bkctl.raft.raft_log.log import PinnedRaftLog, RaftLog, parse_state
from bkctl.raft.raft_log.unsupported import UnsupportedLogError

_FIRST_INDEX = 6
"""The index of the first entry in the log of a new Region."""

_Tables = dict[int, RegionTable]


class SalvagedLog(Struct, frozen=True):
    """The usable part of a Raft log.

    `damage` describes the corruption, or is "" if there is none. `complete` has the IDs of the
    Regions that the corruption provably does not affect.
    """

    log: RaftLog
    damage: str = ""
    complete: frozenset[int] = frozenset()


class _KeptSalvage(Struct, frozen=True):
    """The usable part of a corrupt Raft Engine log, in the form that later snapshots share."""

    tables: dict[int, PackedTable]
    signatures: list[int]
    damage: str
    complete: frozenset[int]


def lost_log(path: Path, damage: str) -> SalvagedLog:
    """Return an empty stand-in for the Raft log at `path`, of which nothing can be read."""
    return SalvagedLog(RaftEngineLog(path, {}, BatchBlocks({}), ()), damage)


def salvage_log(pinned: PinnedRaftLog, keep_from: Mapping[int, int], path: Path) -> SalvagedLog:
    """Read a Raft log that may be corrupt, including compacted entries that are still on disk.

    `keep_from` maps a Region ID to the first Raft index that is needed.
    """
    try:
        if isinstance(pinned, PinnedRaftEngine):
            return _salvage_engine(pinned, keep_from, path)
        return SalvagedLog(pinned.read(keep_from))
    except (CorruptionError, SourceError, StoreReadError) as e:
        return lost_log(path, str(e))


def _salvage_engine(
    pinned: PinnedRaftEngine, keep_from: Mapping[int, int], path: Path
) -> SalvagedLog:
    entry = pinned.cache_entry(msgpack.encode(sorted(keep_from.items())))
    if entry is None or (kept := entry.find(_KeptSalvage)) is None:
        try:
            return SalvagedLog(pinned.read(keep_from, rescues=True))
        except (CorruptionError, UnsupportedLogError) as e:
            damage = e.problem
        kept = _salvage_around_gaps(pinned, keep_from, path, damage)
        if entry is not None:
            entry.save(kept)
    tables = {number: RegionTable.unpacked(number, each) for number, each in kept.tables.items()}
    blocks = BatchBlocks(dict(enumerate(zip(pinned.files, kept.signatures, strict=True))))
    return SalvagedLog(RaftEngineLog(path, tables, blocks, ()), kept.damage, kept.complete)


def _salvage_around_gaps(
    pinned: PinnedRaftEngine, keep_from: Mapping[int, int], path: Path, damage: str
) -> _KeptSalvage:
    before, after, signatures = _replay_around_gaps(pinned.files, keep_from)
    complete = {
        region_id: table
        for region_id, table in after.items()
        if _is_complete(table, keep_from.get(region_id, 0), region_id, path)
    }
    tables = {region_id: table.packed() for region_id, table in (before | complete).items()}
    return _KeptSalvage(tables, signatures, damage, frozenset(complete))


def _is_complete(table: RegionTable, needed: int, region_id: int, path: Path) -> bool:
    """Return whether `table` has a Region's Raft state, and its log from index `needed` on."""
    if table.raft_state is None or table.first == table.end:
        return False
    last_index = parse_state(table.raft_state, region_id, path).last_index
    return table.first <= max(needed, _FIRST_INDEX) and last_index < table.end


def _replay_around_gaps(
    files: Sequence[LogFile], keep_from: Mapping[int, int]
) -> tuple[_Tables, _Tables, list[int]]:
    """Index the parts of a corrupt Raft Engine log that precede and follow all corruption.

    Return the per-Region indexes of the part before the first corruption, those of the part after
    the last corruption, and the value (signature) XORed into each file's checksums.
    """
    replay = BatchReplay(keep_from, keep_others=0)
    before: _Tables | None = None
    signatures = [0] * len(files)
    for slot, file in enumerate(files):
        is_newest = all(later.id.queue is not file.id.queue for later in files[slot + 1 :])
        for found in _batches(file, is_newest=is_newest):
            if found is not None:
                (offset, items), signatures[slot] = found
                take = replay.append if file.id.queue is Queue.APPEND else replay.rewrite
                try:
                    take(items, pack_place(slot, offset))
                except (CorruptionError, UnsupportedLogError):
                    found = None  # the batch does not continue the log, so others are missing
            if found is None:
                before = replay.finish() if before is None else before
                replay = BatchReplay(keep_from, keep_others=0)
    return before or {}, replay.finish(), signatures


def _batches(file: LogFile, *, is_newest: bool) -> Iterator[tuple[FoundBatch, int] | None]:
    """Yield (log batch, the file's checksum signature) for each valid batch of a Raft Engine file.

    Yield None in place of each unreadable part of the file.
    """
    walk, start = Walk(file, is_newest=is_newest), 0
    while True:
        try:
            for batch in walk:
                start = batch.offset
                yield batch, walk.signature
        except UnsupportedLogError:
            yield None
            if walk.failed_at == 0:
                return  # nothing in a file of an unknown format can be trusted
        except CorruptionError:
            # A rewrite file that is exactly as long as its header has no batches to lose.
            if not (is_newest and file.id.queue is Queue.REWRITE and file.size == MAX_HEADER_SIZE):
                yield None
        else:
            return
        resumed = _resume(file, max(start, walk.failed_at) + 1)
        if resumed is None:
            return
        start = resumed.start
        walk = Walk(file, is_newest=is_newest, resumed=resumed)


def _resume(file: LogFile, start: int) -> FileFormat | None:
    """Find where to continue reading a corrupt Raft Engine file, from the offset `start` on.

    Return a FileFormat whose `start` is the next valid log batch, or None if there is none.
    """
    offset = find_batch(file, start)
    if offset is None:
        return None
    header = read_header(file.read_at(offset, HEADER.size))
    # The file header may be corrupt, so the batch's checksum tells the format version.
    is_signed = checksum(file, offset + header.items_at, offset + header.size) != 0
    return FileFormat(version=2 if is_signed else 1, alignment=0, start=offset)
