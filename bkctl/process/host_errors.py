"""Tell the failures that this host causes from those that the data causes.

Code that salvages data records a CorruptionError, a SourceError or a StorageError as damage. A
shortage or a missing permission must therefore become none of them.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from bkctl.errors import AccessError, BkctlError, ShortageError, SourceError
from bkctl.process.shortage import (
    DENIED_ERRNOS,
    SHORTAGE_ERRNOS,
    SPACE_ERRNOS,
    error_in_message,
    os_error_reason,
)
from bkctl.process.temp_space import ran_out_of_space

_AS_TIKV = "run bkctl as the user that TiKV runs as"


def read_failure(
    subject: object, error: OSError, otherwise: type[BkctlError] = SourceError
) -> BkctlError:
    """Return the error for a file of a store that cannot be read.

    `subject` starts the message, such as f"{path}:" or f"{path}: the Raft log file". The class is
    ShortageError or AccessError if this host is the cause, and else `otherwise`.
    """
    message = f"{subject} cannot be read ({os_error_reason(error)})"
    if error.errno in SHORTAGE_ERRNOS:
        return ShortageError(message)
    if error.errno in DENIED_ERRNOS:
        return AccessError(f"{message}; {_AS_TIKV}")
    return otherwise(message)


def rocksdb_host_failure(text: str, source: Path, snapshot: Path) -> BkctlError | None:
    """Convert RocksDB's error `text` to a bkctl error if the machine, not the data, is at fault.

    Examples are a full disk and a missing permission. Return None for other causes.

    `snapshot` is the temporary directory in which RocksDB opened the store `source`.
    """
    if (error := error_in_message(text)) is not None:
        if error.errno in SPACE_ERRNOS:
            return ran_out_of_space(snapshot, error)
        return read_failure(f"{source}: the store", error)
    if os.strerror(errno.EACCES) in text:
        return AccessError(f"{source}: RocksDB cannot open a file ({text}); {_AS_TIKV}")
    return None
