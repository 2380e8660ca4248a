"""Find TiDB tables at the end of a backup chain by table ID or by name.

    backup metadata   the schemas in the newest backup's backupmeta or its index files
    TiDB meta keys    the schemas stored in the chain's data; br's backups have none

The sources are read in this order until the table is found. A search by name reads only the
database that the name identifies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from itertools import chain
from typing import TYPE_CHECKING

from bkctl.errors import BkctlError
from bkctl.repository.read.table_key_ranges import tables_in, tables_named_in
from bkctl.tidb.schema.meta_reader import Needed
from bkctl.tidb.schema.named_keys import NamedKeys, filter_for, may_be_in
from bkctl.tidb.schema.table_names import TableNames

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.backupmeta.table_meta import TableNotes
    from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo


class ChainTables:
    """Looks up the TiDB tables of a backup chain by ID or by name.

    `names` collects the names of the tables found so far. Errors from reading the chain propagate.
    `problem`, unless empty, says why a table that is not found may exist nevertheless.
    """

    def __init__(
        self, newest: BackupDir, notes: TableNotes | None, open_schemas: Callable[[], SchemaReader]
    ) -> None:
        """Prepare to look up the TiDB tables of a backup chain.

        `newest` is the chain's last backup, and `notes` is the table information in its backupmeta,
        which is searched first. The callback `open_schemas` returns a reader of the schemas that
        TiDB stores in TiKV (its meta keys), as the chain backed them up.
        """
        self._newest, self._notes, self._open_schemas = newest, notes, open_schemas
        self._by_id: dict[int, TableInfo | None] = {}
        self._unread: Iterator[TableInfo] = self._read()
        self.names, self.problem = TableNames(), ""

    def of(self, table_id: int) -> TableInfo | None:
        """Return the table with this table ID or partition ID, or None if none is found."""
        while table_id not in self._by_id:
            try:
                table = next(self._unread, None)
            except BkctlError as e:
                self.problem = str(e)  # The search ends here, for later calls too.
                raise
            if table is None:
                self._by_id[table_id] = None
            else:
                self._keep(table)
        return self._by_id[table_id]

    def named(self, texts: Sequence[str]) -> NamedKeys:
        """Return a parser for command-line keys that may refer to TiDB tables by name.

        `texts` are the keys as the user typed them. The tables that they name are looked up in the
        backup chain. Raise UsageError if the backup has no TiDB schemas.
        """
        neighbors = Needed(lambda database: may_be_in(database.name, texts))
        if self._notes is None or self._schemas.databases:
            names, others = (
                NamedKeys.read(self._schemas, texts),
                self._schemas.all_tables(neighbors),
            )
        else:
            read = partial(tables_named_in, self._newest)
            names, others = NamedKeys(read(Needed.for_filter(filter_for(texts)))), read(neighbors)
        # A scan can go on into other tables of these databases, so they are searched first.
        self._unread = chain(others, self._unread)
        for table in names.tables:
            self._keep(table)
        return names

    def _keep(self, table: TableInfo) -> None:
        self.problem = self.problem or table.problem
        if self._by_id.get(table.id) is None:
            self._by_id.update(dict.fromkeys(table.physical_ids, table))
            self.names.add(table)

    @cached_property
    def _schemas(self) -> SchemaReader:
        return self._open_schemas()

    def _read(self) -> Iterator[TableInfo]:
        if self._notes is not None:
            yield from tables_in(self._notes.schemas, self._newest.where)
        yield from self._schemas.all_tables(keep_unreadable=True)
        # The notes have only the beginning of a long list, even if backupmeta itself has all of it.
        if not self._schemas.databases and self._notes is not None:
            yield from tables_named_in(self._newest)
