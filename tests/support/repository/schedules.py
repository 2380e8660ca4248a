"""Describe series of backups for a retention policy."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from msgspec import structs

from bkctl.codec.tso import compose
from bkctl.repository.catalog.entries.summary import BackupFacts, BackupState, BackupSummary

START = datetime(2026, 1, 1, tzinfo=UTC)
HOUR = 3600


def ts(hours: float) -> int:
    """Return the TSO that is `hours` after the start of 2026."""
    return compose(int((START + timedelta(hours=hours)).timestamp() * 1000))


def backup(name: str, start: float | None, end: float, **other: object) -> BackupSummary:
    """A backup from `start` (None for a full one) to `end`, in hours."""
    facts = BackupFacts("txn", 0 if start is None else ts(start), ts(end), store_id=1, cluster_id=7)
    fields = {field.name for field in structs.fields(BackupFacts)}
    facts = structs.replace(facts, **{k: v for k, v in other.items() if k in fields})
    rest = {k: v for k, v in other.items() if k not in fields}
    summary = BackupSummary(name, BackupState.COMPLETE, "", None, facts, created=float(end))
    return structs.replace(summary, **rest)


def fulls(*ends: float) -> list[BackupSummary]:
    return [backup(f"{end:g}", None, end) for end in ends]
