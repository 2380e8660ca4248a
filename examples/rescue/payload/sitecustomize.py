"""Prepare each Python process of the single file, and remove builds that are no longer used."""

import contextlib
import fcntl
import os
import re
import sys
import time

BUILD = r"\d[\w.+]*-[0-9a-f]{16}"
PARTIAL = ".bkctl-partial-"
UNUSED_SECONDS = 600
ABANDONED_SECONDS = 3600


def hold(home: str) -> None:
    """Lock the unpacked directory `home` against removal until this process ends."""
    # Where locking fails, as on some network file systems, it also fails for `remove_if_unused`.
    with contextlib.suppress(OSError):
        fcntl.flock(os.open(f"{home}/lock", os.O_RDONLY), fcntl.LOCK_SH | fcntl.LOCK_NB)


def remove_others(home: str) -> None:
    """Remove unused builds next to `home`, and what interrupted starts left there."""
    base, own = os.path.split(home)
    for name in os.listdir(base):
        path = f"{base}/{name}"
        with contextlib.suppress(OSError):  # in use, or removed by another start
            status = os.lstat(path)
            if name == own or status.st_uid != os.geteuid() or os.path.islink(path):
                continue
            if name.startswith(PARTIAL) and status.st_ctime < time.time() - ABANDONED_SECONDS:
                remove(path)
            elif re.fullmatch(BUILD, name) and os.path.exists(f"{path}/libexec/bkctl"):
                remove_if_unused(base, name)


def remove_if_unused(base: str, name: str) -> None:
    """Remove a build that was not started recently. Raise OSError if a process uses it."""
    with open(f"{base}/{name}/lock", "r+b") as lock:
        if os.fstat(lock.fileno()).st_mtime > time.time() - UNUSED_SECONDS:
            return
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.rename(f"{base}/{name}", f"{base}/{PARTIAL}{name}")
    remove(f"{base}/{PARTIAL}{name}")


def remove(path: str) -> None:
    """Remove as much as possible of the directory `path`."""
    import shutil

    shutil.rmtree(path, ignore_errors=True)


def load_libraries(home: str) -> None:
    """Load the bundled libraries that wheels expect; the loader finds them only through /proc."""
    import ctypes

    for name in ("libgcc_s.so.1", "libstdc++.so.6", "libz.so.1"):
        ctypes.CDLL(f"{home}/lib/{name}")


if __name__ == "sitecustomize":
    hold(sys.prefix)
    if not os.path.exists("/proc/self/exe"):
        load_libraries(sys.prefix)
    # This script starts the interpreter with the options that ignore the PYTHON* variables.
    sys.executable = f"{sys.prefix}/bin/python"
    if "bkctl_file" in sys._xoptions:
        remove_others(sys.prefix)
