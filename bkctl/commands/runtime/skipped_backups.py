"""Warn about the backups that `latest` or `--at` skipped."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.ui.terminal import log


def warn_of_skipped(corrupt_names: Iterable[str], warnings: Iterable[str]) -> None:
    """Log a warning for each corrupt backup, and each warning about a backup of another scope."""
    from bkctl.repository.catalog.listing import skipped_warning

    for name in corrupt_names:
        log.warning("damaged_backup", skipped_warning(name), name=name)
    for warning in warnings:
        log.warning("scope", warning)
