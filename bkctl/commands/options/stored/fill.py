"""Declare and apply `--fill-from`, for the commands that read a backup chain."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.pitr.replay.fill import Filled, FillRequest
    from bkctl.storage.url import StorageSpec

FillFrom = Annotated[
    str | None,
    option(
        "--fill-from",
        metavar="URL|NAME",
        help=(
            "Take the keys that a partial or damaged backup has lost from an older backup of the "
            "same cluster: the newest one in the repository at URL, or NAME in --storage."
        ),
    ),
]


def check_without_log(fill_from: str | None, log_url: str | None) -> None:
    """Raise UsageError if both --fill-from and --log are set."""
    if fill_from is not None and log_url is not None:
        raise UsageError(
            "--fill-from and --log cannot be used together; apply the log to the older backup "
            "instead, which gives current rows"
        )


def locate_older(fill_from: str, own: StorageSpec) -> tuple[StorageSpec, str | None]:
    """Parse --fill-from into (repository, backup name or None).

    The value is either the name of a backup in the repository `own`, or a storage URL.
    """
    from bkctl.storage.url import open_storage

    if "/" not in fill_from:
        with open_storage(own) as storage:
            if fill_from in storage.list_folders():
                return own, fill_from
    return parse_storage_option(fill_from, own.meta_cipher), None


@contextmanager
def filled(request: FillRequest) -> Iterator[Filled]:
    """Yield a temporary backup in which lost keys are filled in from an older backup.

    Warn about the keys that stay lost.
    """
    from bkctl.pitr.replay.fill import filling

    with filling(request) as result:
        for message in result.warnings:
            log.tell(message, "note")
        yield result
