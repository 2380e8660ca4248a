"""Describe a base backup plus a log, which is one side of each comparison of a log."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from msgspec.structs import replace

from bkctl.keys import NO_KEYS, KeySet
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.schemas import has_meta_keys
from bkctl.pitr.replay.comparing.comparison import differing_definitions
from bkctl.pitr.replay.comparing.differences import (
    Certainty,
    DifferingKeyExample,
    GroupDifferences,
    KeyGroup,
    ReplayCounts,
    ReplayFault,
)
from bkctl.pitr.replay.schemas import schemas_after
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import SCHEMA_KEYS, SCHEMAS, SCHEMAS_END


class ReplayedBase:
    """The chain `base`, and the commits of `log` that a restore to `end_ts` applies to it."""

    def __init__(
        self, base: ChainReader, log: LogBackup, end_ts: int, work_dir: Path | None
    ) -> None:
        since = min((ts for ts, _ in base.coverage.through.parts), default=base.end_ts)
        start_ts = min(base.end_ts, max(since, log.range.start_ts))
        self.base, self.log = base, LogWindow(log, start_ts, end_ts, work_dir)

    @cached_property
    def has_meta_keys(self) -> bool:
        """Whether the base has TiDB's meta keys, which br does not back up."""
        return has_meta_keys(self.base)

    @cached_property
    def br_tables(self) -> list[TableInfo]:
        """The tables in the backupmeta of a base without meta keys."""
        return [] if self.has_meta_keys else self.base.tables()

    @cached_property
    def tables(self) -> list[TableInfo]:
        """The tables that a restore would create."""
        log = self.log
        log.log.prefetch(log.start_ts, log.end_ts, SCHEMA_KEYS)
        return list(schemas_after(self.base, self.br_tables, log).all_tables())

    def certainty(self, through: int, unsure: KeySet = NO_KEYS, *, forgets: bool) -> Certainty:
        """Return the limits of a comparison with a backup or store; see `Certainty`."""
        start_ts = self.log.start_ts
        meta_since = start_ts if self.br_tables else 0
        return Certainty(self.log.end_ts, through, unsure, forgets, meta_since, start_ts)

    def is_newer_than_br(self, physical_id: int) -> bool:
        """Return whether a user table is newer than br's base, even if the log lacks its DDL.

        TiDB allocates IDs in ascending order. br's --filter may have excluded a lower one.
        """
        return self._last_br_id is not None and physical_id > self._last_br_id

    @cached_property
    def _last_br_id(self) -> int | None:
        if not self.br_tables or not is_unlimited(self.base):
            return None
        return max((e.id for e in self.br_tables if not e.database.is_system), default=0)

    def add_definitions(
        self,
        counts: ReplayCounts,
        later: Sequence[TableInfo],
        through: int,
        *,
        is_trusted: bool = True,
        lists_all: bool = True,
        seems_unlimited: bool = True,
    ) -> list[TableInfo]:
        """Add the tables whose DDL the log lacks to `counts`, which has the differing keys.

        `later` are the tables of a backup or store with all commits up to `through`. Unless it
        `lists_all` tables, it may lack one because of br's --filter, which br does not record. That
        is only suspected to be a lost DROP, and only if the backup `seems_unlimited`.

        Return the tables that are not judged, because neither of br's backups has them.
        """
        ours, log = [each for each in self.tables if not each.problem], self.log
        # The other side may or may not have the changes after its recovery point.
        newest = replace(log, start_ts=max(through, log.start_ts)).newest(SCHEMAS, SCHEMAS_END)
        recent, unreadable = {e.key for e in newest}, {e.id for e in later if e.problem}
        by_name, in_br = {e.full_name: e.id for e in ours}, {e.id for e in self.br_tables}
        has_schemas = self.has_meta_keys and not SCHEMA_KEYS - self.base.coverage.complete_keys
        replaced, in_neither = set[int | None](), list[TableInfo]()
        for table, fault in differing_definitions(ours, [e for e in later if not e.problem]):
            if table.meta_key in recent or table.id in unreadable:
                continue
            is_proven = is_trusted
            if fault is ReplayFault.MISSING:
                if not (has_schemas or self.is_newer_than_br(table.id)):
                    continue
                replaced.add(by_name.get(table.full_name))  # as after TRUNCATE
            elif fault is ReplayFault.EXTRA and not (lists_all or table.id in replaced):
                if not seems_unlimited:
                    continue
                if self.br_tables and table.id not in in_br:
                    in_neither.append(table)
                    continue
                is_proven = False
            example = DifferingKeyExample(table.meta_key, fault, 0)
            one = GroupDifferences({fault: 1}, [example], is_suspected=not is_proven)
            own = counts.groups.setdefault(KeyGroup(table.id, is_meta=True), one)
            # The definition's last commit may have replaced others that the log lacks too.
            own.is_undated |= is_proven or own is one
        return in_neither


def is_unlimited(reader: ChainReader) -> bool:
    """Return whether nothing shows that a backup has only some keys or tables."""
    return reader.chain.summary(reader.chain.backups[-1]).facts.scope.is_unlimited
