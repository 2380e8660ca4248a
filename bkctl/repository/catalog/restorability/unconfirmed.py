"""Find what TiKV has yet to confirm in a chain."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.keys import ALL_KEYS, KeyRange
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.storage.base import Storage


def backup_with_backlog(chain: Sequence[BackupSummary]) -> BackupSummary | None:
    """Return the backup whose backlog no later one has taken over, if there is one.

    Up to 0.24.0, a backup has left its own changes if it failed to confirm them.
    """
    for backup in reversed(chain):
        facts = backup.facts
        if facts.has_backlog is not None:
            return backup if facts.has_backlog else None
        if facts.sample_failure and facts.confirmed_changes not in (None, 1):
            return backup
        if facts.confirmed == 1:
            break
    return None


def load_backlog(storage: Storage, backup: BackupSummary) -> tuple[KeyRange, ...]:
    """Return the keys of a backup that has a backlog: all, unless its report names them."""
    report = load_chain(storage, [backup]).backups[0].report
    named = report.confirmation.backlog if report and report.confirmation else ()
    return named or ALL_KEYS.ranges
