"""Replays the WAL of a Raft log's RocksDB in its snapshot, without starting a subprocess.

The Raft log is read in a subprocess, which cannot start another one.

A running store deletes applied entries every few seconds, so it may delete some that the earlier
snapshot of the KV store still needs. Those deletions are disabled in the snapshot's copy of the
WAL. One WAL record can hold the writes of several threads, and it deletes an entry for one of these
reasons (`rocksdb` shows the keys):

    the Region's log is cleared    the record also deletes the Region's RaftLocalState
    a new leader replaces entries  the record also writes an earlier entry of the Region
    the log is compacted           otherwise; the entry is committed, so it is safe to keep

Source: TiKV's components/engine_rocks/src/raft_engine.rs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from bkctl.codec.log import write_records
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError
from bkctl.process.folders import temp_file_errors
from bkctl.store.datadir.snapshot_files import OWN, SnapshotFiles, is_encrypted_snapshot
from bkctl.store.db.database import Database
from bkctl.store.format.wal_files import matching_files
from bkctl.store.format.wal_reader import read_batches
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.wal_replay import FLUSH_BUFFER, flush_logs_in_process

_HEADER_SIZE = 12
_DELETE, _PUT = 0, 1
_KEY = re.compile(rb"\x01\x02(.{8})(?:\x01(.{8})|\x02)", re.DOTALL)
# The tag, the key length and the key prefix of an entry's deletion.
_ENTRY_DELETION = b"\x00\x13\x01\x02"
_CHUNK_BYTES = 3 * FLUSH_BUFFER // 4


def replay_wal(view: StoreSnapshot, keep_from: Mapping[int, int]) -> Database:
    """Replay the WAL of a Raft log's snapshot, and return the open database.

    `keep_from` maps a Region ID to the first Raft index that is needed.
    """
    logs = sorted(matching_files(view.db_dir, "*.log"), key=lambda log: int(log.stem))
    if view.is_live:
        for log in logs:
            if any(_compactions(batch, keep_from) for batch in _batches(view, log)):
                kept = (_without_compactions(batch, keep_from) for batch in _batches(view, log))
                view.replace_file(log.name, write_records(kept))
    if is_encrypted_snapshot(view.db_dir):
        return _replay_encrypted(view, logs)
    if logs:
        flush_logs_in_process(view.db_dir, view.source)
    return Database(view.db_dir, view.source)


def _replay_encrypted(view: StoreSnapshot, logs: list[Path]) -> Database:
    # Imported late, because only an encrypted store needs them.
    from bkctl.store.db.encrypted_database import EncryptedDatabase
    from bkctl.store.scan.table_cache import Tables
    from bkctl.store.snapshot.encrypted_writer import EncryptedWriter, log_pieces

    db_dir, source = view.db_dir, view.source
    files = SnapshotFiles(db_dir)
    writer = EncryptedWriter(db_dir, files.keys, files.keys[OWN].cipher, view.state, view.manifest)
    replayed = [
        writer.replay(piece, lambda folder: flush_logs_in_process(folder, source))
        for piece in log_pieces(
            ((int(log.stem), _batches(view, log)) for log in logs), _CHUNK_BYTES
        )
    ]
    if logs:
        last_sequence = max([view.state.last_sequence, *(last for _, last in replayed)])
        writer.add([file for added, _ in replayed for file in added], last_sequence)
    with temp_file_errors(db_dir):
        for log in logs:
            log.unlink()
    return EncryptedDatabase(db_dir, source, Tables(db_dir, files))


def _batches(view: StoreSnapshot, log: Path) -> Iterator[bytes]:
    try:
        yield from read_batches(log, int(log.stem), view.open_copy)
    except CorruptionError as e:
        raise CorruptionError(f"{view.source / log.name}: {e}") from None


def _without_compactions(batch: bytes, keep_from: Mapping[int, int]) -> bytes:
    """Return a write batch in which the deletions of needed Raft entries have no effect.

    Their keys are changed to unused keys, which preserves the sequence numbers.
    """
    changed = bytearray(batch)
    for key_at in _compactions(batch, keep_from):
        changed[key_at] = 0
    return bytes(changed)


def _compactions(batch: bytes, keep_from: Mapping[int, int]) -> list[int]:
    """Find the deletes in a WAL write batch by which log compaction removes needed Raft entries.

    Return the offsets of their keys in `batch`. `keep_from` maps a Region ID to the first Raft
    index that is needed.
    """
    if _ENTRY_DELETION not in batch:
        return []
    deleted: list[tuple[int, int, int]] = []
    # By Region ID, the index from which entries are deleted for another reason.
    replaced_from: dict[int, int] = {}
    pos = _HEADER_SIZE
    while pos < len(batch):
        tag = batch[pos]
        if tag not in (_DELETE, _PUT):
            return []
        size, key_at = decode_uvarint(batch, pos + 1)
        pos = key_at + size
        key = _KEY.fullmatch(batch, key_at, pos)
        if tag == _PUT:
            size, pos = decode_uvarint(batch, pos)
            pos += size
        if key is None or (tag == _PUT and key[2] is None):
            continue
        region_id, index = int.from_bytes(key[1], "big"), int.from_bytes(key[2] or b"", "big")
        if tag == _DELETE and key[2] is not None:
            deleted.append((region_id, index, key_at))
        else:
            replaced_from[region_id] = min(index, replaced_from.get(region_id, index))
    return [
        key_at
        for region_id, index, key_at in deleted
        if keep_from.get(region_id, index + 1) <= index < replaced_from.get(region_id, index + 1)
    ]
