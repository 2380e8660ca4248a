"""Finds the tables whose expired rows TiDB deletes, and derives their definitions with TTL off."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

import msgspec
from msgspec import Raw, Struct

from bkctl.tidb.schema.meta_reader import Needed, Records, SchemaReader, TableInfo
from bkctl.tidb.settings.cluster_settings import alter_statements
from bkctl.user_data import private

_HAS_TTL = re.compile(rb'"ttl_info":\s*[^n\s]')


class TtlTable(Struct, frozen=True):
    """A table with TTL_ENABLE='ON'.

    `enabled` is its definition as it is stored under the raw user key `meta_key`, and `disabled`
    is that definition with TTL_ENABLE='OFF'.
    """

    name: str
    meta_key: bytes
    enabled: bytes
    disabled: bytes
    enable_statements: tuple[str, ...]


def read_ttl_tables(records: Records, warn: Callable[[str], None]) -> Iterator[TtlTable]:
    """Yield the tables with TTL on; `warn` receives those whose TTL cannot be read.

    Raise CorruptionError if the list of databases cannot be read.
    """
    needed = Needed(table=lambda database, table, stored: bool(_HAS_TTL.search(stored)))
    for table in SchemaReader(records).all_tables(needed, keep_unreadable=True):
        try:
            if _HAS_TTL.search(table.stored) and (found := _with_ttl(table)):
                yield found
        except (ValueError, msgspec.MsgspecError, RecursionError) as e:
            warn(f"cannot read the TTL of {private(table.full_name)}: {e}")


def _with_ttl(table: TableInfo) -> TtlTable | None:
    if table.problem:
        raise ValueError(table.problem)
    # All other fields keep their bytes and their order, because TiDB searches this JSON as text.
    members = msgspec.json.decode(table.stored, type=dict[str, Raw])
    ttl = msgspec.json.decode(members.get("ttl_info", b"{}"), type=dict[str, Raw])
    if not msgspec.json.decode(ttl.get("enable", b"false"), type=bool):
        return None
    disabled = msgspec.json.encode(members | {"ttl_info": ttl | {"enable": False}})
    is_cached = bool(msgspec.json.decode(members.get("cache_table_status", b"0")))
    enable = alter_statements(table, "TTL_ENABLE='ON'", is_cached=is_cached)
    return TtlTable(table.full_name, table.meta_key, table.stored, disabled, enable)
