"""Check that temporary files will fit, and say how much is missing if they do not."""

from __future__ import annotations

import contextlib
import errno
import os
import resource
from collections.abc import Callable, Iterator
from pathlib import Path

from bkctl.errors import TempSpaceError

OWNER = "owner"
"""The name of the file that marks one of bkctl's temporary directories."""

_MIB = 1 << 20
_ADVICE = "free some space, or set --work-dir to a directory on a larger volume"


Objection = Callable[[Path, int], str]
"""A function that says why a number of bytes must not be written to a directory, or returns ""."""

_objections: list[Objection] = []


@contextlib.contextmanager
def objecting(objection: Objection) -> Iterator[None]:
    """Add a check to `require_temp_space` for the duration of the `with` block.

    `objection(directory, needed_bytes)` returns a reason to refuse the space, or "" to allow it.
    """
    _objections.append(objection)
    try:
        yield
    finally:
        _objections.remove(objection)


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
            f"{need}, but {work_dir_of(directory) or directory} has {free // _MIB} MiB free; "
            f"{_ADVICE}"
        )
    for objection in tuple(_objections):
        if reason := objection(directory, needed):
            raise TempSpaceError(f"{need}, but {reason}; set --work-dir to another volume")


def ran_out_of_space(place: Path, error: OSError) -> TempSpaceError:
    """Return the error for a temporary file at or in `place` that did not fit.

    The space needed is unknown, so the message states the space or file size limit that was
    available.
    """
    base = work_dir_of(place) or place
    start = f"cannot write temporary files in {base}: {os.strerror(error.errno or errno.ENOSPC)}"
    if error.errno == errno.EFBIG:
        limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
        if limit == resource.RLIM_INFINITY:
            return TempSpaceError(f"{start}; set --work-dir to a directory on another file system")
        return TempSpaceError(
            f"{start}: a file in --work-dir needs more than {limit / _MIB:.1f} MiB; raise the "
            "limit on file size (ulimit -f)"
        )
    room = _size_of_temporary_files(base)
    if error.errno != errno.EDQUOT:
        with contextlib.suppress(OSError):
            status = os.statvfs(base)
            if status.f_files and not status.f_favail:
                return TempSpaceError(f"{start}: the volume has no free inodes; {_ADVICE}")
            room += status.f_bavail * status.f_frsize
    return TempSpaceError(f"{start}: they need more than {room / _MIB:.1f} MiB; {_ADVICE}")


def work_dir_of(path: Path) -> Path | None:
    """Return the work directory that the temporary file `path` is in; None for any other file."""
    return next((each.parent for each in (*reversed(path.parents), path) if _is_own(each)), None)


def _is_own(folder: Path) -> bool:
    return folder.name.startswith("bkctl-") and os.path.lexists(folder / OWNER)


def _size_of_temporary_files(base: Path) -> int:
    size = 0
    for folder in filter(_is_own, base.glob("bkctl-*")):
        for parent, _, names in os.walk(folder):
            for name in names:
                with contextlib.suppress(OSError):  # removed meanwhile
                    size += os.lstat(os.path.join(parent, name)).st_blocks * 512
    return size


def mebibytes(size: int) -> str:
    """Return a size in bytes as text, rounded up to whole MiB."""
    return f"{-(-size // _MIB)} MiB"
