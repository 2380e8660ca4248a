"""Find the newest backup that has certain tables."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.process import phases
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain, load_chain
from bkctl.repository.catalog.summary import BackupSummary
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import is_excluded
from bkctl.storage.base import Storage
from bkctl.tidb.table_filter import TableFilter

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher


@phases.phase("the selected backup lacks the table or partition; looking for it in the others")
def newest_with_tables(
    storage: Storage, wanted: TableFilter, store_id: int | None, cipher: Cipher | None
) -> BackupSummary | None:
    """Return the newest usable backup with the `wanted` tables and partitions, or None."""
    chains, loaded = read_catalog(storage, trusts_cache=True).chains, dict[str, LoadedBackup]()
    for backup in chains.newest_first(lambda each: store_id is None or each.is_of(store_id)):
        phases.waiting()
        if backup.facts.mode == "raw" or chains.problem(backup):
            continue
        chain = chains.chain_of(backup)
        loaded = {each.name: loaded[each.name] for each in chain if each.name in loaded}
        # A backup that is corrupt, or has another key, is of no use to the same command.
        with suppress(UsageError, CorruptionError, DamagedBackupError):
            new = load_chain(storage, [each for each in chain if each.name not in loaded])
            loaded |= {each.name: each for each in new.backups}
            reader = ChainReader(
                LoadedChain(storage, [loaded[e.name] for e in chain], chain), cipher
            )
            tables = (
                e for e in reader.tables(wanted) if not is_excluded(e, reader.coverage.excluded)
            )
            if [each.selected_ids(wanted) for each in tables]:
                return backup
    return None
