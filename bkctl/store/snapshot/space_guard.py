"""Keep a snapshot of a running store from filling that store's volume.

A file that the snapshot holds costs nothing until TiKV deletes it. A thread looks for such files,
and releases those that are no longer needed. If the others, or the files that bkctl writes on the
volume, take too much of its free space (`bkctl.store.datadir.volume`), it releases every file.
Reads then raise LowSpaceError, and the command continues from a new snapshot or stops. If that
would not help, they raise TempSpaceError.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, CancelledError, LowSpaceError, ShortageError, TempSpaceError
from bkctl.process.files.reads import is_dir
from bkctl.process.folders import temp_file_errors
from bkctl.process.host.temp_space import OWNER, mebibytes, objecting
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.datadir.open_and_link import is_open
from bkctl.store.datadir.released_files import mark_guarded, mark_released, mark_stopped
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.datadir.volume import Volume
from bkctl.store.titan.manifest import FOLDER

if TYPE_CHECKING:
    from bkctl.store.format.manifest import LiveFile, ManifestState
    from bkctl.store.snapshot.held_files import HeldFiles
    from bkctl.store.titan.manifest import BlobFileMeta

_POLL_SECONDS = 0.05
_SCAN_SECONDS = 0.2
# The pause between two scans of all files is about 50 times as long as a scan. It ends early if a
# share of the space above the reserve has gone.
_PAUSE_PER_FILE = 100e-6
_SPACE_STEP = 1 / 16


class Needs(Struct, frozen=True):
    """The data that a command still has to read from a store snapshot, and where it writes.

    - `families`: the column families that are read in `spans`.
    - `spans`: sorted, disjoint ranges [start, end) of data keys.
    - `whole_families`: the column families that are read at any key.
    - `outputs`: the local directories in which files grow, besides the temporary ones.
    - `is_everything`: whether every file is needed, whatever the other fields say.
    """

    families: tuple[str, ...] = ()
    spans: Sequence[tuple[bytes, bytes]] = ()
    whole_families: tuple[str, ...] = ()
    outputs: tuple[Path, ...] = ()
    is_everything: bool = False

    def toggled(self, spans: Iterable[tuple[bytes, bytes]]) -> Needs:
        """Return a copy without those of `spans` that it has, and with the others.

        This both computes and applies the difference to an earlier message.
        """
        return replace(self, spans=sorted(set(self.spans).symmetric_difference(spans)))

    def include(self, family: str, smallest_key: bytes, largest_key: bytes) -> bool:
        """Return whether the command still has to read a file with this CF and key range.

        An empty `largest_key` means that the file's last key is unknown.
        """
        if self.is_everything or family in self.whole_families:
            return True
        number = bisect_right(self.spans, smallest_key, key=itemgetter(1))
        if family not in self.families or number == len(self.spans):
            return False
        return not largest_key or self.spans[number][0] <= largest_key


class ReleaseCause(Struct, frozen=True):
    """Why a snapshot closed all its files to free disk space, and whether a new one would help."""

    reason: str
    is_renewable: bool

    def error(self) -> ShortageError:
        """Return the error to raise for a read from the released snapshot."""
        return (LowSpaceError if self.is_renewable else TempSpaceError)(self.reason)


@contextlib.contextmanager
def sparing_volume(db_dir: Path) -> Iterator[None]:
    """Keep temporary files from filling the volume of a TiKV that is running on `db_dir`.

    Inside the `with` block, `require_temp_space` fails if the files would leave TiKV short of
    space.
    """

    def objection(directory: Path, needed: int) -> str:
        if directory.stat().st_dev != db_dir.stat().st_dev or not is_open(db_dir):
            return ""
        volume = Volume.of(db_dir, read_tikv_config(db_dir, []))
        free = volume.free()
        if not volume.capacity or not volume.is_endangered(max(0, free - needed), 0, needed):
            return ""
        return f"{directory} is on the store's volume, which {_describe(volume, free)}"

    with objecting(objection):
        yield


def _describe(volume: Volume, free: int) -> str:
    return (
        f"has only {mebibytes(free)} free, and TiKV rejects writes below "
        f"{mebibytes(volume.reserve)}"
    )


class Guarded(Protocol):
    """The attributes of a StoreSnapshot that SpaceGuard needs to limit its use of disk space."""

    db_dir: Path
    titan_dir: Path
    is_live: bool
    state: ManifestState
    held: HeldFiles
    held_blobs: HeldFiles

    @property
    def folder(self) -> Path:
        """The snapshot's private directory."""

    @property
    def source(self) -> Path:
        """The store's own database directory."""

    @property
    def blob_files(self) -> tuple[BlobFileMeta, ...]:
        """The Titan blob files that the snapshot holds open."""


class SpaceGuard:
    """Keeps a store snapshot from filling the disk of a running TiKV, until `close`.

    It closes files that TiKV has deleted and that are no longer needed. If space still runs low, it
    closes all of the snapshot's files, and stores the cause in `release`.
    """

    def __init__(self, snapshot: Guarded) -> None:
        self._snapshot = snapshot
        self._needs: Needs | None = None
        self._files: dict[str, LiveFile] = {}
        self._blobs: dict[str, BlobFileMeta] = {}
        self._thread: threading.Thread | None = None
        self._closed = threading.Event()
        self._most_held_back = 0
        self.release: ReleaseCause | None = None

    def start(self) -> None:
        """Start to monitor free disk space, unless already monitoring or TiKV is stopped."""
        snapshot = self._snapshot
        if self._thread or self._closed.is_set():
            return
        if not (snapshot.is_live or is_open(snapshot.source)):
            return
        own, store = snapshot.db_dir.name, snapshot.source
        with temp_file_errors(snapshot.folder):
            mark_guarded(snapshot.folder, {own: store, f"{own}/{FOLDER}": snapshot.titan_dir})
        # Titan's directory can be a link to another volume.
        folders = {each.stat().st_dev: each for each in (snapshot.titan_dir, store) if is_dir(each)}
        config = read_tikv_config(store, [])
        volumes = {device: Volume.of(folder, config) for device, folder in folders.items()}
        thread = threading.Thread(target=self._run, args=(volumes,), name="space-guard")
        thread.daemon = True
        thread.start()
        self._thread = thread

    def close(self) -> None:
        """Stop watching; safe to call twice."""
        self._closed.set()
        if self._thread is not None:
            self._thread.join()

    def keep_only(self, needs: Needs) -> None:
        """From now on, close each file that TiKV deletes, unless it holds data in `needs`."""
        if self._needs is None:
            self._files = {file.name: file for file in self._snapshot.state.live_files}
            self._blobs = {file.name: file for file in self._snapshot.blob_files}
        self._needs = needs
        self.start()

    def most_held_back(self) -> int:
        """Return the largest size that the deleted, but still open files have had."""
        held = self._snapshot.held, self._snapshot.held_blobs
        return max(self._most_held_back, sum(each.deleted_bytes() for each in held))

    @contextlib.contextmanager
    def explaining(self) -> Iterator[None]:
        """Replace an error in the `with` block with a disk space error, if that is its cause.

        This applies once low disk space has forced the snapshot to close all of its files.
        """
        try:
            yield
        except (BkctlError, OSError) as e:
            if self.release is None or isinstance(e, CancelledError):
                raise
            raise self.release.error() from None

    def _run(self, volumes: dict[int, Volume]) -> None:
        scan_at, scan_below = 0.0, dict.fromkeys(volumes, 0.0)
        while self.release is None and not self._closed.wait(_POLL_SECONDS):
            # A failure, such as a shortage of descriptors, may be over by the next poll.
            with contextlib.suppress(OSError):
                free = {device: volume.free() for device, volume in volumes.items()}
                if time.monotonic() < scan_at and all(free[n] >= scan_below[n] for n in free):
                    continue
                self._scan(volumes)
                pause = (
                    self._snapshot.held.count + self._snapshot.held_blobs.count
                ) * _PAUSE_PER_FILE
                scan_at = time.monotonic() + max(_SCAN_SECONDS, pause)
                for device, volume in volumes.items():
                    room = max(free[device] - volume.reserve, free[device] / 4)
                    scan_below[device] = free[device] - room * _SPACE_STEP

    def _scan(self, volumes: dict[int, Volume]) -> None:
        """Close unneeded files that TiKV has deleted, or all files if disk space is too low."""
        snapshot, deleted = self._snapshot, dict.fromkeys(volumes, 0)
        for held, is_needed in (
            (snapshot.held, self._is_sst_needed),
            (snapshot.held_blobs, self._is_blob_needed),
        ):
            found = held.deleted()
            if unneeded := [name for name in found if not is_needed(name)]:
                mark_released(snapshot.folder)
                held.release(unneeded)
            for name in found.keys() - unneeded:
                device = found[name].st_dev if found[name].st_dev in volumes else min(volumes)
                deleted[device] += found[name].st_size
        self._most_held_back = max(self._most_held_back, sum(deleted.values()))
        for device, volume in volumes.items():
            if (release := self._check(volume, device, deleted[device])) is not None:
                self._release_all(release)
                return

    def _is_sst_needed(self, name: str) -> bool:
        file, needs = self._files.get(name), self._needs
        if needs is None or file is None:
            return True
        return needs.include(file.family, file.smallest_key, file.largest_key)

    def _is_blob_needed(self, name: str) -> bool:
        file, needs = self._blobs.get(name), self._needs
        if needs is None or file is None:
            return True
        return needs.include(BLOB_FAMILY, file.smallest_key, file.largest_key)

    def _check(self, volume: Volume, device: int, deleted: int) -> ReleaseCause | None:
        free, written = volume.free(), {}
        if volume.limits_writing(free):
            outputs = () if self._needs is None else self._needs.outputs
            work_dir = self._snapshot.folder.parent
            temporary = (each.parent for each in work_dir.glob(f"bkctl-*/{OWNER}"))
            written = {each: _size_on(device, each) for each in (*temporary, *outputs)}
        if not volume.capacity or not volume.is_endangered(free, deleted, sum(written.values())):
            return None
        state = f"{self._snapshot.source}: the store's volume {_describe(volume, free)}"
        if deleted >= sum(written.values()):
            return ReleaseCause(
                f"{state}, so bkctl released {mebibytes(deleted)} of files that TiKV had deleted "
                "(more free space avoids this)",
                is_renewable=True,
            )
        largest = max(written, key=written.__getitem__)
        return ReleaseCause(
            f"{state}, so bkctl stopped writing there: its files take "
            f"{mebibytes(sum(written.values()))}, most of it in {largest}; "
            "free some space, or move --work-dir and the destination to another volume",
            is_renewable=False,
        )

    def _release_all(self, release: ReleaseCause) -> None:
        # Readers that fail ask for the reason, so it must be known first.
        self.release = release
        mark_released(self._snapshot.folder, release.reason)
        if not release.is_renewable:
            mark_stopped(self._snapshot.folder)
        try:
            self._snapshot.held.release_all()
            self._snapshot.held_blobs.release_all()
        except OSError:
            self.release = None
            raise


def _size_on(device: int, folder: Path) -> int:
    """Return the bytes that the files below `folder` occupy on the volume `device`."""
    size = 0
    with contextlib.suppress(OSError):  # Files and directories come and go.
        if folder.stat().st_dev != device:
            return 0
        with os.scandir(folder) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    size += _size_on(device, Path(entry))
                elif not entry.is_symlink():
                    with contextlib.suppress(OSError):
                        size += entry.stat().st_size
    return size
