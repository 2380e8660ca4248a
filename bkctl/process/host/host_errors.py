"""Tell the failures that this host causes from those that the data causes.

Code that salvages data records a CorruptionError, a SourceError or a StorageError as damage. A
shortage, a missing permission or a failure of the work directory must become none of them.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from bkctl.errors import (
    AccessError,
    BkctlError,
    ShortageError,
    SourceError,
    StoreReadError,
    TempSpaceError,
    UnsupportedStoreError,
)
from bkctl.process.files.reads import IO_ERRNOS
from bkctl.process.host.temp_space import ran_out_of_space, work_dir_of
from bkctl.process.shortage import (
    DENIED_ERRNOS,
    SHORTAGE_ERRNOS,
    SPACE_ERRNOS,
    error_in_message,
    os_error_reason,
)

_AS_TIKV = "run bkctl as the user that TiKV runs as"
_CHECK_DISK = "check the disk or the mount, and the kernel log"
_UNFIT_ERRNOS = frozenset(
    {errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EINVAL, errno.ENAMETOOLONG}
)
# RocksDB concludes these from a failed stat() or open() in the snapshot's directory.
_OF_THE_SNAPSHOT = (
    "exists but is not a directory|Direct I/O is not supported|wal_dir not found|"
    "CURRENT: does not exist"
)
_UNSUPPORTED = {
    "more levels than options.num_levels": "it has more than 7 levels (num-levels)",
    "compressed block contents: (zlib|bzip2)|unsupported compression": (
        "it is compressed with zlib or bzip2 (compression-per-level, bottommost-level-compression)"
    ),
}


def read_failure(
    subject: object, error: OSError, otherwise: type[BkctlError] = SourceError
) -> BkctlError:
    """Return the error for a file of a store that cannot be read.

    `subject` starts the message, such as f"{path}:" or f"{path}: the Raft log file". The class is
    ShortageError or AccessError if this host is the cause, and `otherwise` if the file is absent or
    of the wrong type. Else it is StoreReadError.
    """
    message = f"{subject} cannot be read ({os_error_reason(error)})"
    if error.errno in SHORTAGE_ERRNOS:
        return ShortageError(message)
    if error.errno in DENIED_ERRNOS:
        return AccessError(f"{message}; {_AS_TIKV}")
    if error.errno in _UNFIT_ERRNOS:
        return otherwise(message)
    if isinstance(error.filename, str) and is_temporary(Path(error.filename)):
        return unusable_work_dir(Path(error.filename), error)
    return StoreReadError(f"{message}; {_CHECK_DISK}")


def unusable_work_dir(path: Path, error: OSError) -> TempSpaceError:
    """Return the error for an I/O error in the temporary file or directory `path`."""
    return TempSpaceError(
        f"cannot use temporary files in {work_dir_of(path) or path}: {os_error_reason(error)}. "
        "Set --work-dir or TMPDIR to a directory on a working disk"
    )


def is_temporary(path: Path) -> bool:
    """Return whether `path` is a temporary file, and not a snapshot's link to a file of a store."""
    return work_dir_of(path) is not None and not os.path.islink(path)


def rocksdb_message(error: Exception) -> str:
    """Return the message of an error of RocksDB, or of a read beside it, on one line.

    rocksdict raises the class Exception itself, so its callers catch everything. Raise `error`
    again if it is a bug or a lack of memory, which must not be taken for corruption.
    """
    if isinstance(error, UnicodeEncodeError):
        raise TempSpaceError(
            f"RocksDB cannot use {error.object!a}, because that path is not valid UTF-8; choose "
            "another directory"
        ) from None
    if type(error) is not Exception and not isinstance(error, BkctlError | OSError):
        raise error
    return " ".join(str(error).split())


def rocksdb_host_failure(text: str, source: Path, snapshot: Path) -> BkctlError | None:
    """Convert RocksDB's error `text` to a bkctl error if the data is not at fault.

    Examples are a full disk, a failed read and an unsupported setting. Otherwise, return None.

    `snapshot` is the temporary directory in which RocksDB opened the store `source`.
    """
    text = re.sub(r"Unexpected error\((\d{1,3})\)", lambda e: os.strerror(int(e[1])), text)
    if (error := error_in_message(text)) is not None:
        if error.errno in SPACE_ERRNOS:
            return ran_out_of_space(snapshot, error)
        return read_failure(f"{source}: the store", error)
    if os.strerror(errno.EACCES) in text:
        return AccessError(f"{source}: RocksDB cannot open a file ({text}); {_AS_TIKV}")
    for number in (*IO_ERRNOS, errno.EROFS):
        if os.strerror(number) in text:
            named = re.search(rf"{re.escape(str(snapshot))}/([\w./-]+)", text)
            name = named[1] if named else ""
            error = OSError(number, os.strerror(number), str(snapshot / name))
            return read_failure(f"{source / name}:", error)
    if re.search(_OF_THE_SNAPSHOT, text):
        return unusable_work_dir(snapshot, OSError(errno.EIO, text))
    for pattern, reason in _UNSUPPORTED.items():
        if re.search(pattern, text, re.IGNORECASE):
            return UnsupportedStoreError(
                f"{source}: bkctl does not support this store, because {reason}; back up the "
                "running cluster with br"
            )
    return None


def from_readable_stores[Store, T](read: Callable[[Store], T], stores: Sequence[Store]) -> list[T]:
    """Return the result of `read` for the stores that can be read.

    Raise the first error, unless these are at least half of the stores. The others cannot be opened
    either, and replica selection then decides whether they are needed.
    """
    found: list[T] = []
    errors: list[BkctlError] = []
    for store in stores:
        try:
            found.append(read(store))
        except (StoreReadError, AccessError) as e:
            errors.append(e)
    if len(errors) > len(found):
        raise errors[0]
    return found
