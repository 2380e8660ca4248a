"""Choose the backups that a log backup is checked against, and the keys that are compared."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.errors import UsageError
from bkctl.keys import KeySet
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.base import usable_bases
from bkctl.pitr.replay.backup import LOGGED_KEYS, check_base
from bkctl.pitr.replay.comparing.backup_pair import is_same_site
from bkctl.pitr.replay.comparing.comparison import split_by_files
from bkctl.pitr.replay.comparing.replayed_base import ReplayedBase
from bkctl.pitr.replay.gaps import GapFinder
from bkctl.pitr.replay.logged_tables import LogBaseChain
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.value_cursor import ChainValues
from bkctl.storage.base import Storage
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import META_KEYS
from bkctl.verify.against.segments import ComparedRange

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


def later_backups(catalog: Catalog, log: LogBackup) -> list[BackupSummary]:
    """Return the backups that a replay of the log backup can be compared with, best first.

    The best is the newest backup of the entire cluster that ends within the log's time range. A
    backup that ends after the log is included only if the log reaches its recovery point.
    """
    end_ts = log.range.end_ts
    found = (each for each in usable_bases(catalog, log) if each.facts.reach <= end_ts)
    return sorted(
        found,
        key=lambda each: (
            each.facts.scope.is_unlimited,
            (each.facts.end_ts or 0) <= end_ts,
            each.as_of,
            each.created,
        ),
        reverse=True,
    )


def bases_before(
    catalog: Catalog, log: LogBackup, ts: int, later: BackupSummary | None
) -> list[BackupSummary]:
    """Return the backups onto which the log backup can be replayed up to `ts`, best first.

    They end within the log's time range and before `ts`. The best is the newest intact backup that
    covers the keys of the backup `later`, or the entire cluster if `later` is None.
    """

    def has_all_keys(backup: BackupSummary) -> bool:
        facts = backup.facts
        if later is None:
            return facts.scope.is_unlimited
        is_other_store = facts.store_id and later.facts.store_id not in (None, facts.store_id)
        return not is_other_store and (facts.scope.is_unlimited or _is_alike(backup, later))

    found = (each for each in usable_bases(catalog, log) if (each.facts.end_ts or 0) < ts)
    return sorted(
        (each for each in found if later is None or is_same_site(each, later)),
        key=lambda each: (has_all_keys(each), not catalog.chains.problem(each), each.facts.end_ts),
        reverse=True,
    )


def _is_alike(one: BackupSummary, other: BackupSummary) -> bool:
    ours, theirs = one.facts.scope, other.facts.scope
    if ours.tables is None or theirs.tables is None:
        return ours == theirs
    ids = ours.tables.physical_ids, theirs.tables.physical_ids
    return ours.tables.database_keys == theirs.tables.database_keys and bool(ids[0] & ids[1])


def open_backups(
    storage: Storage, catalog: Catalog, backup: BackupSummary, cipher: Cipher | None
) -> ChainReader:
    """Open the chain of `backup`. Raise UsageError if a base backup or the key is missing."""
    chain = load_chain(storage, catalog.chains.chain_of(backup))
    chain.check_key(cipher)
    return ChainReader(chain, cipher)


class Replayed(ReplayedBase):
    """A base backup and the log after it, with what a restore knows of them. It must be closed.

    Raise UsageError if a restore would not accept the base.
    """

    def __init__(
        self,
        storage: Storage,
        base: ChainReader,
        log: LogBackup,
        end_ts: int,
        work_dir: Path | None,
    ) -> None:
        check_base(base, log, end_ts)
        super().__init__(base, log.needed_through(end_ts), end_ts, work_dir)
        self._storage, self._values = storage, ChainValues(storage, base)

    def close(self) -> None:
        self._values.close()

    @cached_property
    def base_tables(self) -> list[TableInfo]:
        return self.br_tables or self.base.tables()

    @cached_property
    def gaps(self) -> GapFinder:
        """The gaps in the log's data that a restore would detect by itself."""
        base = LogBaseChain(
            self._storage, self.base, self._values, lambda _: self.tables, self.br_tables
        )
        return GapFinder(self.log, base)

    def expected(self, tables: Sequence[TableInfo]) -> KeySet:
        """Return the keys that a restore from the base backup and the log must get right.

        `tables` are the tables of the later backup or store. If there are none, the data is not
        TiDB's, and the result is all keys that both the base and a log backup cover.
        """
        in_base = self.base.coverage.complete_keys
        if not tables:
            return LOGGED_KEYS & in_base
        wanted, known = keys_of_ids(id for each in tables for id in each.physical_ids), in_base
        if wanted - in_base:
            ids = (id for each in tables if not each.database.is_system for id in each.physical_ids)
            known |= self.gaps.new_keys(in_base) | keys_of_ids(filter(self.is_newer_than_br, ids))
        return (wanted & known) | META_KEYS


def split_keys(keys: KeySet, files: Iterable[BackupFile], jobs: int) -> Iterator[ComparedRange]:
    """Split `keys` into key ranges for `jobs` workers, each with a similar share of `files`."""
    for own, group in split_by_files(keys, files, jobs):
        yield ComparedRange(own.start_key, own.end_key, tuple(group))


def require_overlap(keys: KeySet, base: ChainReader, later: str) -> None:
    """Raise UsageError if `keys`, which `base` and `later` have in common, are only meta keys."""
    if not keys - META_KEYS:
        raise UsageError(f"backup {base.backups[-1]} and {later} have no table in common")
