"""Get a descriptor through which a test can wait for the end of a process."""

import ctypes

_SYS_PIDFD_OPEN = 434


def pidfd_open(pid):
    """Return a process's descriptor. conda-forge builds Python without `os.pidfd_open`."""
    fd = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if fd < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open failed")
    return fd
