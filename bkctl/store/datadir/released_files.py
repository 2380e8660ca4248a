"""Close the descriptors that a reader still has of files that its store snapshot has released.

    bkctl-view-…/
      GUARDED    the store's directories; present if the snapshot may release files
      RELEASED   present once it has released one; holds the reason if it has released all
      STOPPED    present if it did so because bkctl's own files fill the volume

A deleted file occupies the disk until every process has closed it, including RocksDB's table
cache in an idle worker. A descriptor is therefore revoked from outside: it is replaced with an
unconnected socket. Its number is not reused, and reading it or opening a link to it is an error.

A thread finds such descriptors, but the main thread revokes them, in a signal handler. That thread
is the one that closes the store's files, so a number cannot change its meaning meanwhile.
"""

from __future__ import annotations

import contextlib
import os
import signal
import stat
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType

from bkctl.errors import LowSpaceError, ShortageError, TempSpaceError
from bkctl.process.files.reads import exists
from bkctl.store.datadir.read_policy import SNAPSHOT_PREFIX

_GUARDED, _RELEASED, _STOPPED = "GUARDED", "RELEASED", "STOPPED"
_DESCRIPTORS = "/proc/self/fd"
_DELETED = " (deleted)"
_POLL_SECONDS = 0.2
# About 50 times as long as listing a descriptor takes.
_PAUSE_PER_DESCRIPTOR = 50e-6

held_descriptors: set[int] = set()
"""The descriptors that belong to this process's own snapshots, which release them themselves."""


def revoke(descriptors: Iterable[int]) -> None:
    """Close the files that are open as `descriptors`, but keep the numbers in use."""
    import socket

    with socket.socket(socket.AF_UNIX) as placeholder:
        for descriptor in descriptors:
            os.dup2(placeholder.fileno(), descriptor, inheritable=False)


def is_revoked(file: int | Path) -> bool:
    """Return whether `revoke` has closed `file`, a descriptor or a snapshot's link to one."""
    try:
        return stat.S_ISSOCK(os.stat(file).st_mode)
    except OSError:
        return False


def mark_guarded(folder: Path, directories: dict[str, Path]) -> None:
    """Record that the store snapshot in `folder` may close files early to free disk space.

    Processes that read the snapshot then close those files too. `directories` maps each directory
    of links, relative to `folder`, to the store's directory. May raise OSError.
    """
    names = (each for item in directories.items() for each in (item[0], os.path.realpath(item[1])))
    new = folder / f"{_GUARDED}.new"
    new.write_bytes(b"\0".join(map(os.fsencode, names)))
    new.replace(folder / _GUARDED)


def mark_released(folder: Path, reason: str = "") -> None:
    """Record that the store snapshot in `folder` is about to close files to free disk space.

    Pass a `reason` only if it closes all of its files.
    """
    # Without the mark, a read of a released file still fails. A full disk must not stop a release.
    with contextlib.suppress(OSError), (folder / _RELEASED).open("ab") as out:
        out.write(os.fsencode(reason))


def mark_stopped(folder: Path) -> None:
    """Tell the processes that use the store snapshot in `folder` to stop writing files.

    Call this after `mark_released`, if bkctl's own files are filling the store's volume.
    """
    with contextlib.suppress(OSError):
        (folder / _STOPPED).touch()


def raise_if_stopped(folder: Path) -> None:
    """Raise TempSpaceError if work on the snapshot in `folder` was stopped by low disk space."""
    if exists(folder / _STOPPED):
        raise released_error(folder)


def has_released(folder: Path) -> bool:
    """Return whether the store snapshot in `folder` has closed any file to free disk space."""
    return exists(folder / _RELEASED)


def released_error(folder: Path) -> ShortageError:
    """Return the error for reading a file that the snapshot in `folder` closed to free space."""
    with contextlib.suppress(OSError):
        if reason := (folder / _RELEASED).read_bytes():
            kind = TempSpaceError if exists(folder / _STOPPED) else LowSpaceError
            return kind(os.fsdecode(reason))
    return LowSpaceError(
        "bkctl closed a file that TiKV had deleted but that was still needed, because the "
        "store's volume is low on space; free some space there, and run the command again"
    )


def guarded_folder(directory: Path) -> Path | None:
    """Return the root of the store snapshot that contains `directory`, if it may release files.

    Otherwise, return None. A snapshot of a running store releases (closes) files to free disk
    space. After this call, this process closes its own descriptors of such files too.
    """
    # The directory is db/, narrow/, or titandb/ inside one of them.
    for folder in (directory.parent, directory.parent.parent):
        if folder.name.startswith(SNAPSHOT_PREFIX) and _reaper.watch(folder):
            return folder
    return None


class _Reaper:
    """Closes this process's descriptors of deleted store files that no snapshot holds."""

    def __init__(self) -> None:
        # By snapshot, each store directory with the directory that has the links to its files.
        self._snapshots: dict[Path, dict[str, Path]] = {}
        self._lock = threading.Lock()
        self._is_running = False
        self._stale: list[str] = []

    def watch(self, folder: Path) -> bool:
        """Watch the store snapshot in `folder` for files that it closes to free disk space.

        Return False if the snapshot never closes files early.
        """
        if folder in self._snapshots and self._is_running:
            return True
        try:
            names = os.fsdecode((folder / _GUARDED).read_bytes()).split("\0")
        except FileNotFoundError:
            return False
        links = {store: folder / own for own, store in zip(names[::2], names[1::2], strict=True)}
        with self._lock:
            self._snapshots = {**self._snapshots, folder: links}
            if not self._is_running and threading.current_thread() is threading.main_thread():
                signal.signal(signal.SIGURG, self._revoke_stale)
                threading.Thread(target=self._run, name="file-reaper", daemon=True).start()
                self._is_running = True
        return True

    def _run(self) -> None:
        while True:
            time.sleep(max(_POLL_SECONDS, len(held_descriptors) * _PAUSE_PER_DESCRIPTOR))
            # Listing the descriptors needs one itself, which may be available again next time.
            with contextlib.suppress(OSError):
                if not self._look():
                    return

    def _look(self) -> bool:
        """Have the main thread close its descriptors of files that snapshots no longer hold.

        Return False once there is no snapshot left to watch.
        """
        gone = {folder for folder in self._snapshots if not exists(folder)}
        if not gone and not any(map(has_released, self._snapshots)):
            return True
        own = [each for each in os.listdir(_DESCRIPTORS) if int(each) not in held_descriptors]
        targets = dict(self._targets(own))
        self._stale = [each for each, target in targets.items() if self._is_stale(each, target)]
        if self._stale:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)
        # The files of a removed snapshot can still be open, and TiKV may delete them later.
        in_use = set(map(os.path.dirname, targets.values()))
        with self._lock:
            self._snapshots = {
                folder: links
                for folder, links in self._snapshots.items()
                if folder not in gone or not in_use.isdisjoint(links)
            }
            self._is_running = bool(self._snapshots)
            return self._is_running

    def _targets(self, descriptors: Iterable[str]) -> Iterator[tuple[str, str]]:
        """Yield those of `descriptors` that are SST or blob files of a store, with their paths."""
        stores = {store for links in self._snapshots.values() for store in links}
        for descriptor in descriptors:
            with contextlib.suppress(OSError):  # closed meanwhile
                target = os.readlink(f"{_DESCRIPTORS}/{descriptor}")
                is_data = target.removesuffix(_DELETED).endswith((".sst", ".blob"))
                if is_data and os.path.dirname(target) in stores:
                    yield descriptor, target

    def _is_stale(self, descriptor: str, target: str) -> bool:
        if not target.endswith(_DELETED) or int(descriptor) in held_descriptors:
            return False
        store, name = os.path.split(target.removesuffix(_DELETED))
        for links in self._snapshots.values():
            with contextlib.suppress(KeyError, OSError):
                if os.path.samestat(os.stat(links[store] / name), os.stat(int(descriptor))):
                    return False
        return True

    def _revoke_stale(self, signum: int, frame: FrameType | None) -> None:
        # An exception would surface in unrelated code. The thread asks again instead.
        with contextlib.suppress(OSError):
            found = self._targets(self._stale)
            revoke(int(each) for each, target in found if self._is_stale(each, target))


_reaper = _Reaper()


def _reset_in_child() -> None:
    """Drop the parent's watch, and the copies of its snapshots' descriptors, after a fork."""
    global _reaper
    _reaper = _Reaper()
    if held_descriptors:
        revoke(held_descriptors)
        held_descriptors.clear()


os.register_at_fork(after_in_child=_reset_in_child)
