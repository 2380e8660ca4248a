"""Tell about backups that were skipped when a backup was selected with `latest` or `--at`."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.ui.terminal import log
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Message, Notice


def warn_of_skipped(warnings: Iterable[Message]) -> None:
    """Log the warnings about how a backup was selected, unless this command has already done so."""
    for each in warnings:
        if isinstance(each, Notice) and each.kind is Kind.SKIPPED_CORRUPT:
            log.tell_once(each, name=each.values["backup"])
        else:
            log.tell_once(each, "scope")
