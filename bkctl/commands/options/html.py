"""The option of commands that can write what they show as a page for browsers."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.errors import StorageError, UsageError
from bkctl.process.files.access import users_own_files
from bkctl.process.shortage import reason_of

Html = Annotated[
    Path | None,
    option("--html", metavar="FILE", help="Write a page for a browser instead, all in one file."),
]


def check_page(path: Path | None) -> None:
    """Raise UsageError unless the page can be written, before much is read for it."""
    from bkctl.process.files.replacing import check_replaceable

    if path is None:
        return
    try:
        check_replaceable(path)
    except OSError as e:
        raise UsageError(f"--html {path}: cannot be written ({reason_of(e)})") from None


def write_page(path: Path, page: str) -> None:
    """Write a file that the user named in one step, readable for whom the user's files are."""
    from bkctl.process.files.replacing import replace_file

    with users_own_files():
        umask = os.umask(0o077)
        os.umask(umask)
    try:
        replace_file(path, page.encode(), 0o666 & ~umask)
    except OSError as e:
        raise StorageError(f"--html {path}: cannot be written ({reason_of(e)})") from None
