"""Close file descriptors."""

import os
from contextlib import suppress


def close_descriptor(descriptor: int) -> None:
    """Close a descriptor that has no writes left to sync. This never raises an error.

    NFS and FUSE can fail the call, but the number is free all the same. An error would skip the
    caller's bookkeeping, and a later use of the number would reach another file.
    """
    with suppress(OSError):
        os.close(descriptor)  # noqa: TID251
