"""Check that temporary files will fit before they are written."""

from __future__ import annotations

import os
import resource
from pathlib import Path

from bkctl.errors import TempSpaceError

_MIB = 1 << 20


def require_temp_space(
    directory: Path, needed: int, purpose: str, *, largest_file: int | None = None
) -> None:
    """Raise TempSpaceError unless files of `needed` bytes in total fit in `directory`.

    `purpose` is the subject of the message, such as "/data/db: copying the write-ahead log".
    `largest_file` is compared with the limit on file size, and defaults to `needed`.
    """
    need = f"{purpose} needs {mebibytes(needed)} of temporary space"
    largest = needed if largest_file is None else largest_file
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit != resource.RLIM_INFINITY and largest > limit:
        raise TempSpaceError(
            f"{need} in --work-dir, with a file of {mebibytes(largest)}, but the limit on file "
            f"size is {limit // _MIB} MiB; raise the limit (ulimit -f)"
        )
    status = os.statvfs(directory)
    free = status.f_bavail * status.f_frsize
    # A file system without a size, such as ramfs, reports no blocks at all.
    if status.f_blocks and free < needed:
        raise TempSpaceError(
            f"{need}, but {directory} has {free // _MIB} MiB free; free some space, or set "
            "--work-dir to a directory on a larger volume"
        )


def mebibytes(size: int) -> str:
    """Return a size in bytes as text, rounded up to whole MiB."""
    return f"{-(-size // _MIB)} MiB"
