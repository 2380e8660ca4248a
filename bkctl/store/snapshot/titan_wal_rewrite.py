"""Rewrite a snapshot's WAL files so that RocksDB accepts Titan's blob indexes in them.

`bkctl.store.titan.log_entries` explains the change. Only the private copies are written.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bkctl.codec.log import write_records
from bkctl.errors import CorruptionError
from bkctl.process.folders import temp_file_errors
from bkctl.store.format.wal_reader import read_batches
from bkctl.store.titan.log_entries import with_marked_indexes
from bkctl.store.titan.manifest import FOLDER


def mark_blob_indexes(db_dir: Path, source: Path) -> None:
    """Rewrite the references to Titan blob files in a snapshot's WAL, to prepare it for replay.

    Do nothing if the snapshot `db_dir` has no titandb directory. The WAL files must be validated
    and not open in RocksDB. `source` is the store's directory, for messages. Raise CorruptionError,
    naming the file, or StorageError if there is no space.
    """
    if not (db_dir / FOLDER).is_dir():
        return
    for log in sorted(db_dir.glob("*.log")):
        number = int(log.stem)
        with _naming(source / log.name):
            if all(with_marked_indexes(batch) is None for batch in read_batches(log, number)):
                continue
            rewritten = log.with_suffix(".marked")
            batches = read_batches(log, number)
            with temp_file_errors(db_dir):
                with rewritten.open("xb") as out:
                    out.writelines(write_records(with_marked_indexes(b) or b for b in batches))
                rewritten.replace(log)


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Prefix any CorruptionError raised within the block with `path`."""
    try:
        yield
    except CorruptionError as e:
        raise CorruptionError(f"{path}: {e}") from None
