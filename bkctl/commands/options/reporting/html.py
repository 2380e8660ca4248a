"""Declare --html, and write the HTML page that it requests."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.errors import StorageError, UsageError
from bkctl.process.files.access import users_own_files
from bkctl.process.shortage import os_error_reason

Html = Annotated[
    Path | None,
    option(
        "--html",
        metavar="FILE",
        help="Write the output to a self-contained HTML file instead of printing it.",
    ),
]


def check_page(path: Path | None) -> None:
    """Raise UsageError if the --html file is not writable, before any slow reading starts."""
    from bkctl.process.files.replacing import check_replaceable

    if path is None:
        return
    try:
        check_replaceable(path)
    except OSError as e:
        raise UsageError(
            f"--html {path}: cannot be written ({os_error_reason(e)}); specify a file in an "
            "existing, writable directory"
        ) from None


def write_page(path: Path, page: str) -> None:
    """Write the --html file atomically, with permissions from the user's own umask."""
    from bkctl.process.files.replacing import replace_file

    with users_own_files():
        umask = os.umask(0o077)
        os.umask(umask)
    try:
        replace_file(path, page.encode(), 0o666 & ~umask)
    except OSError as e:
        raise StorageError(
            f"--html {path}: cannot be written ({os_error_reason(e)}); specify a file in an "
            "existing, writable directory"
        ) from None
