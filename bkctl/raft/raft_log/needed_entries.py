"""Narrows a Raft Engine log's index to the needed entries, and copies those of a running store.

An idle Region's last entry may be in any file, but it is applied, and only its term is needed. What
remains is about as large as the writes that the KV store snapshot lacks. A running store recycles
its files, which destroys their content, so these entries are copied when the log is opened.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from array import array
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bkctl.errors import CorruptionError
from bkctl.process.folders import temp_file_errors
from bkctl.raft.raft_log.batches.batch import encode_entries
from bkctl.raft.raft_log.batches.batch_blocks import BatchBlocks
from bkctl.raft.raft_log.batches.region_index import RegionTable, pack_place
from bkctl.raft.raft_log.files.log_file import FileId, LogFile, PlainFile, Queue
from bkctl.raft.raft_log.log import parse_entry, parse_state

_SLOT = _UNSIGNED = 0
_ID = FileId(Queue.APPEND, 0)


class Applied(NamedTuple):
    """The index and the term of a Region's last applied entry; the term is 0 if unknown."""

    log_index: int
    term: int


def drop_applied(
    tables: Mapping[int, RegionTable],
    blocks: BatchBlocks,
    keep_from: Mapping[int, int],
    applied_terms: Mapping[int, int],
    *,
    is_live: bool,
) -> dict[int, Applied]:
    """Remove applied Raft entries from the log index `tables`, which is keyed by Region ID.

    Return the index and term of the last applied entry of each trimmed Region. `blocks` reads
    entries, and `PinnedRaftLog.read` describes `keep_from` and `applied_terms`.

    A Region is trimmed only if its log holds that entry as committed and readable, so that every
    inconsistency is still found when the log is used. If a running store (`is_live`) has since
    compacted the entry, the following entry is checked instead.
    """
    applied: dict[int, Applied] = {}
    unknown: list[tuple[int, int, int]] = []
    for region_id, term in applied_terms.items():
        table, index = tables.get(region_id), keep_from[region_id]
        if table is None:
            continue
        is_compacted = is_live and table.first == index + 1
        if not _holds_committed(table, region_id, index + is_compacted):
            continue
        if term or is_compacted:
            applied[region_id] = Applied(index, term)
        else:
            unknown.append((next(table.runs(index, index + 1))[2], region_id, index))
    for place, region_id, index in sorted(unknown):
        with contextlib.suppress(CorruptionError):
            entry = parse_entry(blocks.entry(place, region_id, index), region_id, index, "")
            applied[region_id] = Applied(index, entry.term)
    for region_id, (index, _) in applied.items():
        tables[region_id].forget(index + 1)
    return applied


def _holds_committed(table: RegionTable, region_id: int, index: int) -> bool:
    if table.raft_state is None or not table.first <= index < table.end:
        return False
    try:
        state = parse_state(table.raft_state, region_id, Path())
    except CorruptionError:
        return False
    return index <= min(state.hard_state.commit, state.last_index)


def copy_entries(
    tables: Mapping[int, RegionTable], blocks: BatchBlocks, folder: Path
) -> tuple[LogFile, BatchBlocks]:
    """Copy the entries in `tables` to a temporary file in `folder`; return it and its reader.

    `blocks` reads the originals. The tables are updated to point into the copy, which disappears
    when it is closed. Raise StorageError if it cannot be written, and CorruptionError if a batch is
    no longer valid.
    """
    old = np.concatenate([np.zeros(0, np.uint64), *(t.places for t in tables.values())])
    new = np.zeros(len(old), np.uint64)
    runs = np.fromiter(_runs(tables), np.dtype((np.uint64, 3)), len(old))
    with temp_file_errors(folder):
        descriptor, name = tempfile.mkstemp(prefix="raft-", dir=folder)
        with open(descriptor, "wb") as copy, contextlib.ExitStack() as on_failure:
            reader = on_failure.enter_context(contextlib.closing(PlainFile(Path(name))))
            os.unlink(name)
            size = 0
            # In the order of the files, so that each batch is read once, and the oldest first.
            for run in np.argsort(old):
                place, (region_id, first, end) = int(old[run]), runs[run].tolist()
                entries = [blocks.entry(place, region_id, index) for index in range(first, end)]
                new[run] = pack_place(_SLOT, size)
                size += copy.write(encode_entries(region_id, first, entries))
            copy.flush()
            on_failure.pop_all()
    done = 0
    for table in tables.values():
        table.places = array("Q", new[done : done + len(table.places)].tobytes())
        done += len(table.places)
    file = LogFile(_ID, folder / "copy of the raft log", reader, size)
    return file, BatchBlocks({_SLOT: (file, _UNSIGNED)})


def _runs(tables: Mapping[int, RegionTable]) -> Iterator[tuple[int, int, int]]:
    """Yield (Region ID, first index, end index) for each run of entries in one log batch."""
    for region_id, table in tables.items():
        if table.places:
            bounds = [table.first, *table.starts[1:], table.end]
            for first, end in pairwise(bounds):
                yield region_id, first, end
