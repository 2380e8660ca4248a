"""Evict a benchmark's input files from the page cache."""

from __future__ import annotations

import os
from pathlib import Path

from bkctl.errors import StorageError, UsageError
from bkctl.process.files.page_cache import cached_pages
from bkctl.process.shortage import os_error_reason


def evict(directory: Path) -> None:
    """Evict every file under `directory` from the page cache. This needs no privileges.

    Raise UsageError if the files stay in memory, as on tmpfs, and StorageError if one cannot be
    read or synced.
    """
    if not hasattr(os, "posix_fadvise"):
        raise UsageError(
            "--from-disk needs posix_fadvise, which this system does not have; remove --from-disk"
        )
    pages = cached = 0
    for path in filter(Path.is_file, directory.rglob("*")):
        try:
            states = _evict_file(path)
        except OSError as e:
            raise StorageError(
                f"{path}: cannot evict the file from the page cache ({os_error_reason(e)}); "
                "remove --from-disk"
            ) from None
        pages, cached = pages + len(states), cached + states.count(1)
    if cached > pages // 2:
        raise UsageError(
            f"{directory}: the files stay in memory, so --from-disk cannot be measured; put the "
            "store and --work-dir on a disk"
        )


def _evict_file(path: Path) -> bytes:
    """Evict a file, and return one byte per page, which is 1 if the page is still cached.

    The result is empty if the kernel does not report that.
    """
    with path.open("rb", buffering=0) as file:
        descriptor = file.fileno()
        os.fdatasync(descriptor)  # The kernel keeps pages that are not written yet.
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        return cached_pages(descriptor, 0, os.fstat(descriptor).st_size) or b""
