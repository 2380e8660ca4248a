"""Name the TiDB tables that have keys in a set of key ranges."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.repository.backupmeta.key_set import KeyRange, KeySet, UncoveredKeys
from bkctl.tidb.schema.table_names import TableNames
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, table_prefix


def affected_tables(ranges: Iterable[UncoveredKeys], names: TableNames | None) -> list[str]:
    """Return the sorted names of the tables and partitions whose key ranges overlap `ranges`."""
    keys = KeySet.of(each.keys for each in ranges)
    return sorted(
        name
        for table_id, name in ({} if names is None else names.tables).items()
        if keys.meets(KeyRange(table_prefix(table_id), table_prefix(table_id + 1)))
    )


def affects_schemas(ranges: Iterable[UncoveredKeys]) -> bool:
    """Return whether `ranges` overlap the keys in which TiDB stores its table definitions."""
    return KeySet.of(each.keys for each in ranges).meets(KeyRange(SCHEMAS, SCHEMAS_END))
