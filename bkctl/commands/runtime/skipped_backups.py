"""Warn about backups that were skipped when a backup was selected with `latest` or `--at`."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.ui.terminal import log


def warn_of_skipped(corrupt_names: Iterable[str], warnings: Iterable[str]) -> None:
    """Warn that some backups were skipped when bkctl selected a backup for `latest` or --at.

    `corrupt_names` are the backups that were skipped because they are corrupt. `warnings` are
    ready-made messages about backups that cover different data than the selected one.
    """
    from bkctl.repository.catalog.listing import skipped_warning

    for name in corrupt_names:
        log.warning("damaged_backup", skipped_warning(name), name=name)
    for warning in warnings:
        log.warning("scope", warning)
