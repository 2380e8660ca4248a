"""Find the key ranges of a `--part` backup that `--filter` limits to some tables.

TiDB's meta keys can be on any stores. Each store therefore backs up its share of them first. When
all of them are in the backup, a store reads the schemas from there and records the key ranges of
the selected tables for the other stores and for `bkctl seal`.
"""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.backup.parts.finished_ranges import StoreCheckpoint
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.request import BackupRequest
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.repository.read.table_key_ranges import keys_to_back_up
from bkctl.source.model.range_progress import keys_span
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import META, META_END

META_KEYS = KeySet((KeyRange(META, META_END),))


def record_table_keys(
    request: BackupRequest, folder: PartsFolder, finished: Sequence[StoreCheckpoint]
) -> KeySet | None:
    """Record and return the keys that `--filter` selects, or None if meta keys are still missing.

    Raise UsageError if the filter matches no table.
    """
    assert request.tables is not None
    meta = KeySet.of([KeyRange(*keys_span(META_KEYS.ranges[0], False))])
    if meta - KeySet.of(KeyRange(*each.span) for each in finished):
        return None
    files = [file for each in finished for file in each.record.files]
    schemas = SchemaReader(BackupSnapshot(folder.backup_dir, files, request.cipher).pairs)
    keys = keys_to_back_up(schemas, request.tables)
    folder.write_table_keys(keys)
    return keys
