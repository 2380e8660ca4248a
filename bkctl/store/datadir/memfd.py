"""Provide memory-only files and directories, so that decrypted data never reaches a disk.

An anonymous file (memfd) disappears when its process ends, even if the process is killed. RocksDB
creates its own files and needs a directory on a memory file system (tmpfs). A killed run leaves
that directory behind until the next run removes it (`bkctl.process.folders`).
"""

from __future__ import annotations

import ctypes
import os
import tempfile
from collections.abc import Iterable
from pathlib import Path

from bkctl.errors import ShortageError, SourceError, TempSpaceError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.folders import PrivateFolder, remove_leftovers
from bkctl.process.shortage import os_error_reason

_SHARED_MEMORY = Path("/dev/shm")
# One line per mount: … major:minor … - file system …
_MOUNTS = Path("/proc/self/mountinfo")
_PREFIX = "bkctl-memory-"
_MEMORY_SYSTEMS = ("tmpfs", "ramfs")
_MIB = 1 << 20
_MFD_CLOEXEC = 1


def _create() -> int:
    """Return the descriptor of a new memfd; raise AttributeError if the system has none."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("bkctl", _MFD_CLOEXEC)
    # A Python that was built for an old C library, such as conda's, lacks the function.
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"bkctl", _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


class MemoryFile:
    """An anonymous in-memory file (memfd) that stays open until `close`."""

    def __init__(self, chunks: Iterable[bytes] = ()) -> None:
        """Create the file from `chunks`; raise ShortageError if there is not enough memory."""
        self._fd = -1
        try:
            self._fd = _create()
            for chunk in chunks:
                view = memoryview(chunk)
                while view:
                    view = view[os.write(self._fd, view) :]
        except AttributeError:
            raise SourceError(
                "cannot read an encrypted store: this system does not support in-memory files "
                "(memfd); run bkctl on Linux"
            ) from None
        except OSError as e:
            self.close()
            raise ShortageError(
                f"cannot create an in-memory file for decrypted data ({os_error_reason(e)})"
            ) from None
        except BaseException:
            self.close()
            raise

    @property
    def path(self) -> Path:
        """A /proc path at which other processes can open this in-memory file until `close`."""
        return Path(f"/proc/{os.getpid()}/fd/{self._fd}")

    @property
    def descriptor(self) -> int:
        """The file descriptor of the open file."""
        return self._fd

    def close(self) -> None:
        """Close the file and free its memory; safe to call twice."""
        if self._fd >= 0:
            close_descriptor(self._fd)
            self._fd = -1


def memory_folder(work_dir: Path | None, needed: int) -> PrivateFolder:
    """Create a temporary directory in memory (on a tmpfs) with room for `needed` bytes.

    Use the result as a context manager. The directory is in `work_dir` (by default the system's
    temporary directory) if that is on a tmpfs, and otherwise in /dev/shm. Raise TempSpaceError if
    neither has enough space.
    """
    places = [place for place in _places(work_dir) if _is_memory(place)]
    free = {place: _free(place) for place in places}
    for place in places:
        if free[place] >= needed:
            return PrivateFolder(_PREFIX, place)
    available = ", ".join(f"{place} has {size // _MIB} MiB free" for place, size in free.items())
    available = available or f"{_SHARED_MEMORY} is not a tmpfs"
    needed_mib = -(-needed // _MIB)
    raise TempSpaceError(
        "cannot replay the write-ahead logs of an encrypted store in memory: this needs up to "
        f"{needed_mib} MiB of a tmpfs; {available}: enlarge the tmpfs "
        "(mount -o remount,size=…, docker --shm-size), or set --work-dir to a larger tmpfs"
    )


def remove_memory_leftovers(work_dir: Path | None) -> None:
    """Remove the temporary in-memory (tmpfs) directories left by killed bkctl processes.

    Search /dev/shm and `work_dir`, which defaults to the system's temporary directory.
    """
    for place in _places(work_dir):
        remove_leftovers(place, _PREFIX)


def _places(work_dir: Path | None) -> list[Path]:
    given = work_dir or Path(tempfile.gettempdir())
    return list(dict.fromkeys((given.absolute(), _SHARED_MEMORY)))


def _free(place: Path) -> int:
    status = os.statvfs(place)
    return status.f_bavail * status.f_frsize


def _is_memory(place: Path) -> bool:
    """Return whether a directory is on a memory-only file system (tmpfs or ramfs)."""
    try:
        device = place.stat().st_dev
        mounts = _MOUNTS.read_text("utf-8", "replace").splitlines()
    except OSError:
        return False
    number = f"{os.major(device)}:{os.minor(device)}"
    for mount in mounts:
        fields, _, system = mount.partition(" - ")
        if fields.split(" ")[2:3] == [number]:
            return system.split(" ")[0] in _MEMORY_SYSTEMS
    return False
