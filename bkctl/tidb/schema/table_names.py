"""What tables are called, by the ids that their keys have."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from bkctl.tidb.schema.meta_reader import TableInfo


class TableNames(Struct, frozen=True):
    """Names of tables by their ids, as `db.table`, of a partition `db.table/partition`.

    Those of indexes are by the table's, or partition's, id and their own.
    """

    tables: dict[int, str] = field(default_factory=dict)
    indexes: dict[tuple[int, int], str] = field(default_factory=dict)
    _whole: list[str] = field(default_factory=list)

    @property
    def listed(self) -> tuple[str, ...]:
        """The tables without their partitions, sorted."""
        return tuple(sorted(self._whole))

    @classmethod
    def of(cls, tables: Iterable[TableInfo]) -> TableNames:
        """The names of all that have keys."""
        names = cls()
        for table in tables:
            names.add(table)
        return names

    def add(self, table: TableInfo) -> None:
        """Know one more."""
        self._whole.append(table.full_name)
        self.tables.update(table.physical_names)
        for table_id in table.physical_ids:
            for index in table.indexes:
                self.indexes[table_id, index.id] = index.name
