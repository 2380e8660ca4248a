"""Maps the table and index IDs that occur in keys to their names."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from bkctl.tidb.schema.meta_reader import TableInfo


class TableNames(Struct, frozen=True):
    """A lookup of table, partition and index names by their IDs.

    `tables` maps a table or partition ID to `db.table` or `db.table/partition`. `indexes` maps such
    an ID and an index ID to the index name. `definitions` are the tables themselves.
    """

    tables: dict[int, str] = field(default_factory=dict)
    indexes: dict[tuple[int, int], str] = field(default_factory=dict)
    definitions: list[TableInfo] = field(default_factory=list)

    @property
    def listed(self) -> tuple[str, ...]:
        """The sorted names of all tables, without partition names."""
        return tuple(sorted(each.full_name for each in self.definitions))

    @classmethod
    def of(cls, tables: Iterable[TableInfo]) -> TableNames:
        """Build the lookup from IDs to names for `tables`, their partitions and their indexes."""
        names = cls()
        for table in tables:
            names.add(table)
        return names

    def add(self, table: TableInfo) -> None:
        """Add the names of a table and of its partitions and indexes."""
        self.definitions.append(table)
        self.tables.update(table.physical_names)
        for table_id in table.physical_ids:
            for index in table.indexes:
                self.indexes[table_id, index.id] = index.name
