"""Reconstructs a store's Region records and apply states as they were before a gap in its WAL."""

from __future__ import annotations

from pathlib import Path

from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.stored_replicas import APPLY_START, RAFT
from bkctl.store.datadir.snapshot_files import SnapshotFiles
from bkctl.store.db.encrypted_database import EncryptedDatabase
from bkctl.store.format.wal_batch import apply_batch
from bkctl.store.format.wal_files import matching_files
from bkctl.store.format.wal_reader import read_batches
from bkctl.store.format.wal_salvage import GapStart
from bkctl.store.scan.table_cache import Tables

_RECORDS_END = b"\x01\x04"
_TAKEN = 1024


def records_before(db_dir: Path, source: Path, gap: GapStart) -> dict[bytes, bytes]:
    """Return the records of the `raft` column family that are known to precede a gap in the WAL.

    The WAL of the store snapshot in `db_dir` must not have been replayed yet. `source` is the
    store's directory, for messages. Raise CorruptionError if a file is corrupt.
    """
    files = SnapshotFiles(db_dir)
    tables = Tables(db_dir, files)
    # This class reads SST files without RocksDB, which would replay the entire WAL.
    database = EncryptedDatabase(db_dir, source, tables)
    try:
        state = tables.state()
        family = next((each for each in state.family_logs if each.name == RAFT), None)
        if family is None:
            raise CorruptionError(f"{source}: the store has no column family {RAFT!a}")
        flushed = max((file.largest_sequence for file in tables.files()[RAFT]), default=0)
        records: dict[bytes, bytes] = {}
        first_log = 0
        if family.log_number <= gap.log and not 0 < gap.sequence <= flushed:
            first_log = family.log_number
            scan = database.scan(RAFT, APPLY_START, _RECORDS_END)
            while found := scan.take(_TAKEN):
                records.update(found)
    finally:
        database.close()
    for number, path in sorted((int(path.stem), path) for path in matching_files(db_dir, "*.log")):
        if first_log <= number <= gap.log:
            batches = read_batches(path, number, lambda copy: files.open(copy.name))
            for position, batch in enumerate(batches):
                if number == gap.log and position == gap.batches:
                    break
                apply_batch(batch, family.id, records)
    return records
