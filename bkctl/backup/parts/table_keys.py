"""Find the key ranges of a `--part` backup that `--filter` limits to some tables.

TiDB's meta keys can be on any stores. Each store therefore backs up its share of them first. When
all of them are in the backup, a store reads the schemas from there and from the base backups, and
records the key ranges of the selected tables for the other stores and for `bkctl seal`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from bkctl.backup.parts.finished_ranges import StoreCheckpoint
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.state import BackupSetup
from bkctl.errors import UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.regions.spans import keys_span
from bkctl.repository.read.backup_reader import BackupSnapshot, pairs_of_chain
from bkctl.repository.read.file_index import ChainFiles
from bkctl.repository.read.table_key_ranges import keys_to_back_up
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import META_KEYS


def record_table_keys(
    setup: BackupSetup, folder: PartsFolder, finished: Sequence[StoreCheckpoint]
) -> KeySet | None:
    """Record and return the keys that `--filter` selects, or None if meta keys are still missing.

    Raise UsageError if the filter matches no table.
    """
    request = setup.request
    assert request.tables is not None
    meta = KeySet.of([KeyRange(*keys_span(META_KEYS.ranges[0], False))])
    if meta - KeySet.of(KeyRange(*each.span) for each in finished):
        return None
    files = [file for each in finished for file in each.record.files]
    layers = [(BackupSnapshot(folder.backup_dir, files, request.cipher), META_KEYS)]
    if (chain := setup.base.chain) is not None:
        in_full = (each.record for each in finished if each.record.is_in_full)
        needed = META_KEYS - KeySet.of(KeyRange(each.start_key, each.end_key) for each in in_full)
        for each in ChainFiles(setup.storage, chain.backups).newest_first(
            needed & chain.complete_keys
        ):
            folder_of_base = each.directory(setup.storage)
            layers.insert(
                0, (BackupSnapshot(folder_of_base, each.files, request.cipher), each.usable)
            )
    elif setup.scope.start_ts:
        raise UsageError(
            "cannot find the tables that --filter selects: with --part, an incremental backup "
            "needs the schemas in its base backup, and no backup of these tables ends at "
            "--start-ts; use --incremental instead"
        )
    keys = keys_to_back_up(SchemaReader(partial(pairs_of_chain, layers)), request.tables)
    folder.write_table_keys(keys)
    return keys
