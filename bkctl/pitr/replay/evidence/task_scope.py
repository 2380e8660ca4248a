"""Find out which tables a log backup task observes.

With any `--filter` other than `*.*`, a task observes the meta keys, and the rows of the matching
tables and partitions that existed at its start. It observes no index and no ID that is allocated
later. The log does not record the filter, so a table counts as observed only with a proof: the
task's key ranges in PD, a logged row of that table, or any logged index entry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import islice

from bkctl.codec.tso import compose, physical_ms
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import KeyRange, KeySet
from bkctl.pitr.log.backup import encoded_range
from bkctl.pitr.replay.table_events import TableEvents
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.tidb.schema.meta_reader import ALL_TABLES, TableInfo
from bkctl.tidb.tablecodec import MAX_TABLE_ID, TABLE, TablePart, table_prefix

# TiDB's own tables of DDL jobs have IDs from this range.
_RESERVED = table_prefix(MAX_TABLE_ID - 1001), table_prefix(MAX_TABLE_ID)
# The GC leader renews its lease in mysql.tidb every minute, even if GC is disabled.
_LEASE_MS = 3 * 60_000
_MOST_EXAMINED = 256
_HOUR = compose(3_600_000, 0)
# Where an encoded key has the `_i` of an index entry.
_KIND = slice(10, 12)


class TaskScope:
    """Determines which rows and indexes `log` may lack because of its task's filter.

    `observed` are the task's key ranges if PD still has them. `has_ddl` returns whether a DDL job
    that went through TiDB's job table finished during `log`.
    """

    def __init__(
        self,
        log: LogWindow,
        base: ChainReader,
        events: TableEvents,
        observed: KeySet | None,
        has_ddl: Callable[[], bool],
    ) -> None:
        self._log, self._base, self._events = log, base, events
        self._observed, self._has_ddl = observed, has_ddl

    @cached_property
    def is_complete(self) -> bool:
        """Whether the task is known to observe all tables."""
        if self._observed is not None:
            return self._observed.has(KeyRange(TABLE, b"u"))
        # A task that was started again can have another filter, so nearer evidence comes first.
        return self._has_index_entries or (not self._shows_filter and self._ever_logged_an_index())

    @property
    def is_filtered(self) -> bool:
        """Whether the log backup task is known to have a table filter.

        For a short or idle log, both this and `is_complete` can be False.
        """
        return not self.is_complete and (self._observed is not None or self._shows_filter)

    @cached_property
    def _has_index_entries(self) -> bool:
        prefixes = (table_prefix(each) for table in self._tables() for each in table.physical_ids)
        return any(self._has_keys(each + b"_i", each + b"_j") for each in prefixes)

    def _ever_logged_an_index(self) -> bool:
        """Return whether the log has an index entry at any time, also of an unknown table."""
        log, keys = self._log.log, encoded_range(TABLE, b"u")
        first, last = log.range.start_ts, log.range.end_ts
        # The times around the read usually suffice, and spare the metadata of a long log.
        near = max(first, self._log.start_ts - _HOUR), min(last, self._log.end_ts + _HOUR)
        try:
            return any(
                part.info.start_key[_KIND] == b"_i"
                for times in (near, (first, last))
                for part in log.index.select(*times, *keys, is_write=True, in_order=False)
            )
        except (CorruptionError, DamagedBackupError):
            return False  # A damaged file proves no write.

    @cached_property
    def _shows_filter(self) -> bool:
        log = self._log
        if self._has_ddl() and not self._has_keys(*_RESERVED):
            return True
        is_long = physical_ms(log.end_ts) - physical_ms(log.start_ts) > _LEASE_MS
        if is_long and self._lacks_system_rows and self._has_keys(TABLE, b"u"):
            return True
        return any(map(self._lacks_index_entries, self._tables()))

    def excludes(self, physical_id: int) -> str:
        """Return why the log may lack the writes to a table or partition, or "" with a proof."""
        if self.is_complete:
            return ""
        rows = TablePart(physical_id)
        if self._observed is not None:
            if self._observed.has(KeyRange(rows.prefix, rows.end)):
                return ""
            return (
                "the log backup task does not observe it: its --filter covers only the matching "
                "tables and partitions that existed at its start"
            )
        if self._has_keys(rows.prefix, rows.end) or self._was_ever_logged(rows):
            return ""
        if self.is_filtered:
            return (
                "the log backup task has a --filter, and the log has no write to this table, so "
                "the task may not observe it"
            )
        return (
            "the log has no write to this table and no index entry, so its task may have a "
            "--filter, and not observe it"
        )

    def _was_ever_logged(self, rows: TablePart) -> bool:
        log = self._log.log.strict()
        try:
            return log.has_keys(log.range.start_ts, log.range.end_ts, rows.prefix, rows.end)
        except DamagedBackupError:
            return False  # A damaged file proves no write.

    @cached_property
    def _lacks_system_rows(self) -> bool:
        tables = self._events.system_tables
        parts = (TablePart(each.id) for each in tables.values())
        return "tidb" in tables and not any(self._has_keys(each.prefix, each.end) for each in parts)

    def _lacks_index_entries(self, table: TableInfo) -> bool:
        """Return whether the log inserts or deletes a row of `table` that needs an index entry.

        In a log without any index entries, that shows that the task has a filter.
        """
        parts = [TablePart(each) for each in table.physical_ids] if table.indexes else []
        parts = [each for each in parts if self._has_keys(each.prefix, each.end)]
        shapes = self._events.shapes(table.id) if parts else []
        if not shapes or not all(shape.complete_indexes for _, shape in shapes):
            return False
        return any(map(self._inserts_or_deletes, parts))

    def _inserts_or_deletes(self, part: TablePart) -> bool:
        keys = []
        for each in islice(self._log.versions(part.prefix, part.end), _MOST_EXAMINED):
            if each.value is None:
                return True
            keys.append(each.key)
        try:
            # In a table that was empty, what looks like an insert may update an imported row.
            had_rows = next(self._base.pairs(part.prefix, part.end), None) is not None
            return had_rows and any(self._base.get(key).value is None for key in keys)
        except DamagedBackupError:
            if self._log.log.salvage is None:
                raise
            return False  # Without this sign, a table still needs a proof.

    def _tables(self) -> Iterator[TableInfo]:
        """Yield the tables to check for signs of a task filter, the system tables first.

        The system tables usually suffice to decide.
        """
        events = self._events
        yield from events.system_tables.values()
        yield from (each for each in events.tables(ALL_TABLES) if not each.problem)

    def _has_keys(self, start: bytes, end: bytes) -> bool:
        return self._log.log.has_keys(self._log.start_ts, self._log.end_ts, start, end)
