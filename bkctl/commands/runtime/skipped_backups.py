"""Tell about backups that were skipped when a backup was selected with `latest` or `--at`."""

from __future__ import annotations

from collections.abc import Iterable

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.process.events import Routine
from bkctl.ui.terminal import log


def warn_of_skipped(corrupt_names: Iterable[str], warnings: Iterable[str]) -> None:
    """Warn about the backups that were skipped while selecting a backup by `latest` or --at.

    `corrupt_names` are the names of corrupt backups. `warnings` are messages, logged unchanged,
    about backups that cover different data than the one found.
    """
    from bkctl.repository.catalog.listing import skipped_warning

    for name in corrupt_names:
        warn_once("damaged_backup", skipped_warning(name), name=name)
    for warning in warnings:
        warn_once("scope", warning)


def warn_once(event: str, message: str, **fields: str) -> None:
    """Log a warning, or a `Routine` message, unless this command has already logged it."""
    ctx = get_current_context(silent=True)
    told: set[str] = set() if ctx is None else ctx.meta.setdefault("bkctl.told", set())
    if message not in told:
        told.add(message)
        (log.info if isinstance(message, Routine) else log.warning)(event, message, **fields)
