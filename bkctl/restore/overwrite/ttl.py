"""Finds the tables in which TiDB's TTL jobs can delete the rows that `--as-new` restores.

`--as-new` writes no schemas, so it cannot turn TTL off.
"""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.errors import UsageError
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.meta_reader import Document, TableInfo


def disabling_statements(tables: Sequence[TableInfo]) -> tuple[str, ...]:
    """Return a statement that turns TTL off for each of the `tables` that has it on."""
    return tuple(
        f"ALTER TABLE {quoted(each.database.name, each.name)} TTL_ENABLE='OFF';"
        for each in tables
        if _ttl(each)
    )


def check_ttl(in_backup: Sequence[TableInfo], current: Sequence[TableInfo]) -> None:
    """Raise UsageError if a table's `current` TTL can delete rows that its TTL `in_backup` kept."""
    pairs = zip(in_backup, current, strict=True)
    if stricter := [now for old, now in pairs if _is_stricter(_ttl(now), _ttl(old))]:
        raise UsageError(
            "cannot restore: TTL was turned on or changed since the backup, so TiDB would delete "
            "restored rows again. To accept that, add --keep-ttl. Otherwise, first run: "
            f"{' '.join(disabling_statements(stricter))}"
        )


def _ttl(table: TableInfo) -> Document:
    """Return a table's TTL settings, which are empty unless TTL is on."""
    ttl = table.document.get("ttl_info")
    return ttl if isinstance(ttl, dict) and ttl.get("enable") else {}


def _is_stricter(now: Document, old: Document) -> bool:
    if any(now.get(name) != old.get(name) for name in ("column", "interval_time_unit")):
        return bool(now)
    new_span, old_span = (str(each.get("interval_expr")) for each in (now, old))
    if new_span.isdecimal() and old_span.isdecimal():
        return float(new_span) < float(old_span)
    return new_span != old_span
