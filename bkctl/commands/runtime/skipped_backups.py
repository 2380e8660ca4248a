"""Tell about backups that were skipped when a backup was selected with `latest` or `--at`."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.ui.terminal import log
from bkctl.verdict.notice import Message


def warn_of_skipped(corrupt_names: Iterable[str], warnings: Iterable[Message]) -> None:
    """Warn about the backups that were skipped while selecting a backup by `latest` or --at.

    `corrupt_names` are the names of corrupt backups. `warnings` are messages, logged unchanged,
    about backups that cover different data than the one found.
    """
    from bkctl.repository.catalog.listing import skipped_warning

    for name in corrupt_names:
        log.tell_once(skipped_warning(name), "damaged_backup", name=name)
    for warning in warnings:
        log.tell_once(warning, "scope")
