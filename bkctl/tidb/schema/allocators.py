"""Tell which bits of a row ID or an AUTO_RANDOM value come from the table's ID counter.

The higher bits are shard bits, which TiDB chooses for each transaction. Negative values come from
no counter. A counter that is raised into the shard bits makes every INSERT fail.
"""

from __future__ import annotations

from bkctl.tidb.schema.counters import MAX_SIGNED
from bkctl.tidb.schema.table_info import UNSIGNED, Table

UNSHARDED_BITS = 48
"""The low bits of a row ID that no SHARD_ROW_ID_BITS can reach, because that is at most 15."""


def known_shard_bits(table: Table) -> int:
    """Return the most shard bits that a table's definition shows its row IDs to have.

    `tidb_shard_row_id_bits` leaves the recorded maximum at 0. Old rows can have even more bits:
    ALTER TABLE overwrites the maximum, and a restored table starts with its current value.
    """
    return max(table.max_shard_row_id_bits, table.shard_row_id_bits)


def row_id_mask(table: Table, next_value: int) -> int:
    """Return the bits of a row ID that come from its counter, which is at about `next_value`.

    Bits that are far above the counter count as shard bits, whatever the definition shows.
    """
    within_reach = (1 << max(UNSHARDED_BITS, next_value.bit_length())) - 1
    return min(within_reach, MAX_SIGNED >> known_shard_bits(table))


def auto_random_mask(table: Table) -> int:
    """Return the bits of a positive AUTO_RANDOM value that come from the counter."""
    sign_bits = 0 if table.primary_columns[0].has(UNSIGNED) else 1
    bits = (table.auto_random_range_bits or 64) - table.auto_random_bits - sign_bits
    return (1 << max(bits, 0)) - 1


def overflows_shard_bits(table: Table) -> bool:
    """Return whether a table accepts rows only because SHARD_ROW_ID_BITS was not an option of it.

    TiDB checks that the counter stays below the shard bits of the option, but not below those of
    `tidb_shard_row_id_bits`. A large AUTO_INCREMENT value takes a shared counter there.
    """
    next_value = table.auto_inc_id_extra or table.auto_inc_id
    is_unchecked = table.shard_row_id_bits > table.max_shard_row_id_bits
    return is_unchecked and next_value > MAX_SIGNED >> table.shard_row_id_bits
