"""One pinned view of a store that may be live: every worker opens the same files.

Nothing is created, changed, locked or renamed in the store. The view is a private folder:

    bkctl-view-…/       private, and gone with the view (`bkctl.process.folders`)
      db/               what RocksDB opens
        000014.sst      link to an open file of this process (/proc/PID/fd/N), or a hard link
        MANIFEST-000005 copies: the MANIFEST as it was at one moment, CURRENT, the logs
        CURRENT  000021.log
        titandb/        links to blob files (`pins`), where the store has any
      narrow/           the same with some files left out, where a run asks for that

An open file outlives its deletion by the store, so compaction cannot thin a running backup. The
moment is right when the MANIFEST did not change while the files were opened: until it changes, no
file that it needs may go. Records in the write-ahead logs are flushed into SST files of the
view's own once (`flush`), so that no worker replays them or holds them in memory.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.codec.log import read_blocks
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.folders import PrivateFolder, making_files
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.layout import StoreLayout, newest_options
from bkctl.store.datadir.open_and_link import allow_descriptors, copy_prefix, is_open, unknown_files
from bkctl.store.datadir.snapshot_files import open_plain, own_manifest
from bkctl.store.format.manifest import LiveFile, ManifestState, outline, read_manifest
from bkctl.store.format.manifest_writer import without_files
from bkctl.store.format.version_state import FAMILY, Lineage
from bkctl.store.format.wal_checks import check_logs
from bkctl.store.format.wal_files import OpenLog, choose_wal_dir, close_logs, open_logs
from bkctl.store.snapshot.open_file_set import BlobPins, HeldFiles, NamedManifest
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey

_PREFIX = "bkctl-view-"
_ATTEMPTS = 200


class PinnedView:
    """A context manager around the private folder; `db_dir` is what to open, read-only.

    `state` tells the live files, `manifest` is the store's MANIFEST, for messages; `has_wal`
    whether logs with records were copied too, which someone has to flush, within `replaying`,
    before workers start. `unknown_files` are SST files in the store that its MANIFEST never
    mentions; `is_live` is whether another process had the store open.
    """

    manifest: Path

    def __init__(
        self,
        layout: StoreLayout,
        work_dir: Path | None = None,
        *,
        point_in_time: bool = False,
        salvages: bool = False,
    ) -> None:
        """Pin `layout` now; the folder is made in `work_dir` (default: the system's).

        `point_in_time` takes a MANIFEST that is cut off in a record as RocksDB would. Raises
        SourceError where the store cannot be read, CorruptionError where files are missing, cut
        or damaged, StorageError where the private folder cannot be written. With `salvages`, SST
        and blob files that cannot be opened are no error, but `lost`, and lack their links.
        """
        self._layout, self._point_in_time = layout, point_in_time
        # What files in `db_dir` are encrypted with.
        self._keys: dict[str, FileKey] = {}
        self._held = HeldFiles(layout.db_dir, salvages=salvages)
        self._blobs = BlobPins(
            layout.db_dir, layout.at_rest, point_in_time=point_in_time, salvages=salvages
        )
        self.unknown_files: tuple[Path, ...] = ()
        self.is_live = is_open(layout.db_dir)
        self._logged = 0
        self._folder = PrivateFolder(_PREFIX, work_dir)
        self.db_dir = self._folder.path / "db"
        try:
            with making_files(self.db_dir):
                self.db_dir.mkdir()
            self.state = self._pin()
            self.edits, self.lineage = self.state.edits, self._lineage()
            self.has_wal = any(self.db_dir.glob("*.log"))
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> PinnedView:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Let the files go and remove the folder; may be called twice."""
        self._held.close()
        self._blobs.held.close()
        self._folder.close()

    @property
    def folder(self) -> Path:
        """The private folder, to which others may add."""
        return self._folder.path

    def add_file(self, name: str, content: Iterable[bytes]) -> Path:
        """Add a file of its own to the private folder; StorageError where there is no room."""
        path = self.folder / name
        with making_files(path), path.open("wb") as out:
            out.writelines(content)
        return path

    @property
    def source(self) -> Path:
        """The store's own database directory, for messages."""
        return self._layout.db_dir

    @property
    def blob_files(self) -> tuple[BlobFileMeta, ...]:
        """The pinned files of values that Titan keeps beside the SST files."""
        return self._blobs.files

    @property
    def lost(self) -> dict[str, str]:
        """The SST files that could not be opened, by name, and why."""
        return self._held.lost

    @property
    def lost_blobs(self) -> dict[BlobFileMeta, str]:
        """The blob files that could not be opened, and why."""
        return self._blobs.lost

    @contextlib.contextmanager
    def replaying(self) -> Iterator[Path]:
        """Within the block, logs are replayed, into SST files of the folder given: a RocksDB's.

        `state` then tells of those, too.
        """
        yield self.db_dir
        self._read_state()

    @contextlib.contextmanager
    def _own_manifest(self) -> Iterator[tuple[Path, Iterator[bytes]]]:
        """The view's own MANIFEST, and what it holds as blocks of a log."""
        path = own_manifest(self.db_dir)
        with self.open_copy(path) as reader:
            yield path, read_blocks(reader.read_at, reader.size)

    def _read_state(self) -> None:
        with self._own_manifest() as (path, blocks):
            self.state = read_manifest(blocks, path, torn_tail_ok=self._point_in_time)

    def narrow(self, hidden: Iterable[LiveFile]) -> Path:
        """Make a second folder to open, which shows the view without these files; give its path.

        Logs must have been flushed. Raises StorageError where it cannot be written.
        """
        hidden = tuple(hidden)
        hidden_names = {file.name for file in hidden}
        narrow = self.folder / "narrow"
        with making_files(narrow):
            shutil.rmtree(narrow, ignore_errors=True)
            narrow.mkdir()
            for file in self.state.live_files:
                if file.name not in hidden_names:
                    (narrow / file.name).symlink_to(self.db_dir / file.name)
            with self._own_manifest() as (path, blocks):
                self._write_manifest(narrow, path.name, without_files(blocks, path, hidden))
            if (self.db_dir / FOLDER).is_dir():
                (narrow / FOLDER).symlink_to(self.db_dir / FOLDER)
        return narrow

    def live_files(self) -> tuple[LiveFile, ...]:
        """The SST files that make up the view."""
        return self.state.live_files

    def replace_file(self, name: str, pieces: Iterable[bytes]) -> None:
        """Have a file of the view's own, of these plain bytes, where a file of the store was."""
        self.put_file(name, pieces)

    def put_file(self, name: str, pieces: Iterable[bytes]) -> None:
        """Put a file into the view with these bytes as they are, be they encrypted."""
        with making_files(self.db_dir):
            new = self.db_dir / f"{name}.new"
            with new.open("xb") as out:
                out.writelines(pieces)
            new.replace(self.db_dir / name)

    def drop_files(self, files: Iterable[LiveFile]) -> None:
        """Have the view's MANIFEST no longer name these files; `state` tells of the others."""
        with self._own_manifest() as (path, blocks):
            self.replace_file(path.name, list(without_files(blocks, path, files)))
        self._read_state()

    def _pin(self) -> ManifestState:
        for _ in range(_ATTEMPTS):
            state = self._try_pin()
            if state is not None:
                return state
        raise SourceError(
            f"{self.source}: the store changed its files {_ATTEMPTS} times while bkctl opened "
            "them; try again when it is less busy, or take a checkpoint and back that up"
        )

    def _try_pin(self) -> ManifestState | None:
        """Pin what the MANIFEST names now; None if the store moved on meanwhile."""
        # Before RocksDB's, and unchanged when that is pinned: see `pins`.
        if not self._blobs.pin():
            return None
        manifest = NamedManifest(self.source, self._layout.at_rest)
        self.manifest = manifest.path

        def moved_on() -> bool:
            return manifest.moved_on() or self._blobs.moved_on()

        with contextlib.ExitStack() as stack:
            try:
                descriptor = stack.enter_context(manifest.opened())
                state = read_manifest(
                    manifest.blocks(descriptor), manifest.path, torn_tail_ok=self._point_in_time
                )
                self._open_files(state)
                # Before the logs' sizes are taken: they then cover what an unfinished flush holds.
                self.unknown_files = unknown_files(self.source, state.known_numbers)
                logs = self._open_logs(state)
                stack.callback(close_logs, logs)
                self._find_keys(manifest, state, logs)
            except CorruptionError:
                # A live store may have been in the middle of a change.
                if moved_on():
                    return None
                raise
            if moved_on():
                return None
            self._fill(manifest, descriptor, logs)
            # A recycled log is written over in place once it is obsolete.
            if self._layout.recycles_wal and logs and moved_on():
                return None
            self._check_logs(state, logs)
        return state

    def _open_files(self, state: ManifestState) -> None:
        count = len(state.live_files) + len(self.blob_files)
        allow_descriptors(count, self.source, "SST and blob files")
        said = "the MANIFEST names it"
        self._held.hold(
            {
                file.name: (file.size, f"{said} ({file.size} bytes, family {file.family})")
                for file in state.live_files
            }
        )

    def _open_logs(self, state: ManifestState) -> list[OpenLog]:
        wal_dir, told = self._layout.wal_dir, self._layout.told_wal_dir
        if told is not None:
            wal_dir = choose_wal_dir(wal_dir, told, state.min_log_number)
        logs = open_logs(wal_dir, state.min_log_number)
        if not logs and not state.tracked_logs and not self._layout.is_wal_dir_given:
            raise CorruptionError(
                f"{wal_dir}: no write-ahead log is there, and a RocksDB always keeps one: what was "
                "in it is missing; say where it is with --wal-dir (for a copy that was flushed and "
                "left it out: an empty directory)"
            )
        return logs

    def _lineage(self) -> Lineage:
        """What tells later what has come into the store since, before its logs are replayed."""
        state, edits = self.state, self.state.edits
        files = [file for file in state.live_files if file.family == FAMILY]
        return Lineage(
            self.manifest.name,
            len(edits.checksums),
            edits.checksums[-1] if edits.checksums else 0,
            max(state.last_sequence, self._logged),
            {file.number: file.size for file in files},
            outline(files),
        )

    def _check_logs(self, state: ManifestState, logs: list[OpenLog]) -> None:
        """Cut the copies of the logs where they end; raises CorruptionError for damage in them."""
        with making_files(self.db_dir):
            kept = check_logs(
                logs,
                self.db_dir,
                state,
                point_in_time=self._point_in_time,
                opened=self.open_copy,
                options=newest_options(self.source)[0],
            )
            self._logged = max((log.next_sequence - 1 for log in kept), default=0)
            # RocksDB looks for empty ones, too, if the MANIFEST counts them.
            if not state.tracked_logs and not any(log.has_writes for log in kept):
                kept = []
            for log in kept:
                os.truncate(log.copy, log.size)
            for path in set(self.db_dir.glob("*.log")) - {log.copy for log in kept}:
                path.unlink()

    def _fill(self, manifest: NamedManifest, descriptor: int, logs: list[OpenLog]) -> None:
        """Write the private folder: links for SST files, copies for what is small and mutable."""
        with making_files(self.db_dir):
            shutil.rmtree(self.db_dir)
            self.db_dir.mkdir()
            # Only live files: RocksDB may give other numbers to new files of the view's own.
            self._held.link_into(self.db_dir)
            self._blobs.link_into(self.db_dir)
            copy_prefix(descriptor, self.db_dir / manifest.path.name, manifest.size)
            self._name_manifest(self.db_dir, manifest.path.name)
            for log in logs:
                copy_prefix(log.descriptor, self.db_dir / log.path.name, log.size)

    def _find_keys(
        self, manifest: NamedManifest, state: ManifestState, logs: list[OpenLog]
    ) -> None:
        """Find out what the pinned files are encrypted with."""

    def open_copy(self, path: Path) -> FileReader:
        """Open a file of the view to read its plain bytes."""
        return open_plain(path, self._keys.get(path.name))

    def _write_manifest(self, folder: Path, manifest: str, content: Iterable[bytes]) -> None:
        with (folder / manifest).open("xb") as out:
            out.writelines(content)
        self._name_manifest(folder, manifest)

    def _name_manifest(self, folder: Path, manifest: str) -> None:
        (folder / "CURRENT").write_text(f"{manifest}\n")
