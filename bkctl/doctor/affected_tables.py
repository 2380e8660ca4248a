"""Find the tables, the schemas and the share of data that damaged key ranges affect."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.doctor.data_share import share_of
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.tidb.tablecodec import MAX_TABLE_ID, SCHEMAS, SCHEMAS_END, table_of, table_prefix

if TYPE_CHECKING:
    from bkctl.doctor.diagnosis import Diagnosis

_DEFINITIONS = KeyRange(SCHEMAS, SCHEMAS_END)


class Affected(Struct, frozen=True):
    """The tables and the share of data that a set of damaged key ranges affects.

    - `tables`: the sorted names of the tables and partitions that overlap them.
    - `schemas`: whether they overlap TiDB's table definitions.
    - `share`: their estimated share of the stores' data, or None if it is unknown.
    """

    tables: list[str]
    schemas: bool
    share: float | None


def find_affected(ranges: Iterable[UncoveredKeys], diagnosis: Diagnosis) -> Affected:
    """Return the tables and the share of data in the damaged key ranges `ranges` of a diagnosis."""
    keys, names = KeySet.of(each.keys for each in ranges), diagnosis.trial.names
    tables = sorted(
        name
        for table_id, name in ({} if names is None else names.tables).items()
        if keys.meets(KeyRange(table_prefix(table_id), table_prefix(table_id + 1)))
    )
    return Affected(
        tables,
        keys.meets(_DEFINITIONS) and _is_of_tidb(diagnosis, keys),
        share_of(keys, (store.sizes for store in diagnosis.stores)),
    )


def _is_of_tidb(diagnosis: Diagnosis, keys: KeySet) -> bool:
    """Return whether the stores hold TiDB data, judging by key prefixes if schemas are unreadable.

    `keys` are the damaged key ranges, whose bounds may also have a table prefix.
    """
    ends = (table_of(key) for each in keys.ranges for key in (each.start_key, each.end_key))
    return (
        diagnosis.trial.names is not None
        or any(store.sizes.has_tables for store in diagnosis.stores)
        or any(0 < (table_id or 0) < MAX_TABLE_ID for table_id in ends)
    )
