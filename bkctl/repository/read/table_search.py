"""Search the backups for certain tables, and read a backup's DDL history."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from bkctl.errors import CorruptionError, DamagedBackupError, UsageError, problem_of
from bkctl.process import phases
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain, load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import is_excluded
from bkctl.storage.base import Storage
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

HISTORY_TABLE = "mysql.tidb_ddl_history"


class TableSearch:
    """Reads the `wanted` tables of a repository's backups, from the newest to the oldest.

    `unreadable` maps the name of each backup that was skipped for a fault to (its end, the fault).
    """

    def __init__(
        self, storage: Storage, wanted: TableFilter, store_id: int | None, cipher: Cipher | None
    ) -> None:
        self._storage, self._wanted, self._cipher = storage, wanted, cipher
        self._chains = read_catalog(storage, trusts_cache=True).chains
        self._backups = self._chains.newest_first(
            lambda each: each.facts.mode != "raw" and (store_id is None or each.is_of(store_id))
        )
        self.unreadable: dict[str, tuple[int, str]] = {}

    def chains(self, at: int | None = None) -> Iterator[tuple[ChainReader, list[TableInfo]]]:
        """Yield each chain that ends by `at` with its tables, unless its filter excluded any."""
        loaded = dict[str, LoadedBackup]()
        for backup in self._backups:
            phases.waiting()
            end_ts = backup.facts.end_ts or 0
            if at is not None and end_ts > at:
                continue
            if problem := self._chains.problem(backup):
                self.unreadable[backup.name] = end_ts, str(problem)
                continue
            chain = self._chains.chain_of(backup)
            loaded = {each.name: loaded[each.name] for each in chain if each.name in loaded}
            try:
                new = load_chain(self._storage, [e for e in chain if e.name not in loaded])
                loaded |= {each.name: each for each in new.backups}
                layers = [loaded[each.name] for each in chain]
                reader = ChainReader(LoadedChain(self._storage, layers, chain), self._cipher)
                tables = reader.tables(self._wanted)
                is_whole = not any(is_excluded(e, reader.coverage.excluded) for e in tables)
            except (UsageError, CorruptionError, DamagedBackupError) as e:
                self.unreadable[backup.name] = end_ts, problem_of(e)
                continue
            if is_whole:
                yield reader, tables

    def has_partitions(self, tables: list[TableInfo]) -> bool:
        """Return whether there are `tables`, and each has all of the wanted partitions."""
        names = ({each.name.lower() for each in table.partitions} for table in tables)
        return bool(tables) and all(each.issuperset(self._wanted.partitions) for each in names)

    def newest(self) -> ChainReader | None:
        """Return the newest readable chain with the wanted tables and partitions, or None."""
        return next((chain for chain, found in self.chains() if self.has_partitions(found)), None)


def jobs_in_history_table(chain: ChainReader) -> Iterator[bytes]:
    """Yield the JSON of the jobs in TiDB's DDL history table by ID, if the chain has that table."""
    from bkctl.tidb.row.decode import text_in_row

    for table in chain.tables(TableFilter.parse([HISTORY_TABLE])):
        column, rows = table.column_id("job_meta"), TablePart(table.id)
        yield from filter(
            None, (text_in_row(e, column) for _, e in chain.pairs(rows.prefix, rows.end))
        )
