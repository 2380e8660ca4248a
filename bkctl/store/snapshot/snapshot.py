"""Create a consistent snapshot of a possibly running store, for all workers to read.

Nothing is created, changed, locked or renamed in the store. The snapshot is a private directory:

    bkctl-view-…/       private, removed with the snapshot (`bkctl.process.folders`)
      db/               the directory that RocksDB opens
        000014.sst      link to an open file of this process (/proc/PID/fd/N), or a hard link
        MANIFEST-000005 the store's files at one moment, without their history
        CURRENT
        000021.log      the unflushed writes of a WAL file (`wal_copies`)
        0.replayed      instead, an SST file with such writes, until it is added (`wal_tables`)
        titandb/        links to Titan's blob files, if any
      narrow/           the same without some SST files, created on request
      READ_POLICY       the restrictions on reading the store, if any (`read_policy`)
      INGESTED          the default CF files that the store has ingested (`ingest_history`)

An open file outlives its deletion by the store, so compaction cannot remove data from a running
backup. `capture` explains why the files are consistent. The WAL is replayed once into the
snapshot's own SST files (`wal_replay`), so that no worker replays it or holds it in memory.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import msgpack
from msgspec.structs import replace

from bkctl.codec.log import read_blocks
from bkctl.errors import CancelledError, CorruptionError, SourceError
from bkctl.process.files.page_cache import can_read_direct, read_sparing
from bkctl.process.files.reads import is_dir
from bkctl.process.folders import PrivateFolder, remove_temporary, temp_file_errors
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.damage import DamageLog
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.log_cache import CacheEntry, LogCache, digest
from bkctl.store.datadir.open_and_link import is_open
from bkctl.store.datadir.priority import Priority
from bkctl.store.datadir.read_policy import (
    SNAPSHOT_PREFIX,
    PolicyReader,
    ReadPolicy,
    forget_cancellation,
    watch_cancellation,
)
from bkctl.store.datadir.snapshot_files import open_plain, own_manifest
from bkctl.store.format.ingest_history import FILE_NAME, IngestHistory
from bkctl.store.format.manifest import LiveFile, outline, read_manifest
from bkctl.store.format.manifest_writer import (
    with_newest_files,
    with_old_files,
    with_sizes,
    without_files,
    without_history,
)
from bkctl.store.format.version_state import FAMILY, Lineage
from bkctl.store.format.wal_files import OpenLog, matching_files
from bkctl.store.snapshot.capture import Capture
from bkctl.store.snapshot.held_files import HeldFiles
from bkctl.store.snapshot.kept_wal import KeptWal, Replay
from bkctl.store.snapshot.open_file import OpenFile
from bkctl.store.snapshot.space_guard import SpaceGuard
from bkctl.store.snapshot.wal_copies import WalCopies, WalGap, WalReusedError
from bkctl.store.snapshot.wal_tables import table_path
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey
    from bkctl.store.snapshot.manifest_rescue import ManifestRescue

_ATTEMPTS = 20
# Smaller reads may be part of the race with a running store, so they do not wait.
_WAITS_FROM = 1 << 20


class StoreSnapshot:
    """A consistent, point-in-time set of a store's RocksDB files, kept in a private directory.

    Use it as a context manager.

    - `db_dir`: the snapshot's RocksDB directory, to be opened read-only.
    - `has_wal`: whether the WAL has writes. They must then be replayed, inside the context
      manager `replaying`, before worker processes start.
    - `state`: the parsed MANIFEST, which lists the live files.
    - `manifest`: the path of the store's own MANIFEST, for messages.
    - `unknown_files`: the SST files in the store that its MANIFEST never mentions.
    - `removed_files`: the SST files that a repair tool has removed from that MANIFEST.
    - `is_live`: whether another process had the store open.
    - `cache`: the command's cache for the store's logs; None for a running store.
    - `held`, `held_blobs`: the SST and blob files that are held open.
    - `guard`: releases them if they take too much space on a running store's volume.
    """

    manifest: Path

    def __init__(
        self,
        layout: StoreLayout,
        work_dir: Path | None = None,
        is_cancelled: Callable[[], bool] = lambda: False,
        *,
        point_in_time: bool = False,
        salvages: bool = False,
        rebuilds: bool = False,
        read_limit: int | None = None,
        priority: Priority = Priority.AUTO,
        jobs: int = 1,
        cache: LogCache | None = None,
        on_prepared: Callable[[StoreSnapshot], None] = lambda snapshot: None,
        on_captured: Callable[[StoreSnapshot], None] = lambda snapshot: None,
    ) -> None:
        """Take a consistent snapshot of a store's files, without changing the store.

        - `layout`: the locations of the store's files.
        - `work_dir`: where to create the snapshot; by default the system's temporary directory.
        - `is_cancelled`: a function that returns true to stop opening, or waiting for the limit.
        - `point_in_time`: whether to ignore a truncated final MANIFEST record, as RocksDB does, and
          a corrupt tail of the WAL.
        - `salvages`: whether to leave out SST and blob files that cannot be opened, and list them
          in `lost` and `lost_blobs`, instead of failing.
        - `rebuilds`: whether `salvages` may also rebuild a lost MANIFEST (`manifest_rescue`).
        - `read_limit`: the bytes per second that all readers together may read, or None.
        - `priority`: the CPU and I/O priority of the processes that read the snapshot.
        - `jobs`: how many processes may read the WAL of a stopped store that has no restrictions.
        - `cache`: where the command's snapshots share their work on a stopped store's WAL. The
          caller must then call `resume` before it replays the WAL.
        - `on_prepared`: is called for a running store when the slow part of the capture is done, so
          that the rest takes milliseconds.
        - `on_captured`: is called at the moment that the snapshot shows, before its directory is
          filled.

        Raise SourceError if the store cannot be read, CorruptionError if files are missing,
        truncated or corrupt, StorageError if the snapshot cannot be written, and CancelledError.
        """
        self._layout, self._point_in_time = layout, point_in_time
        # The encryption keys of the files in `db_dir`.
        self._keys: dict[str, FileKey] = {}
        self.held = HeldFiles(layout.db_dir, salvages=salvages)
        self.titan_dir = layout.titan_dir
        self.held_blobs = HeldFiles(layout.titan_dir, salvages=salvages)
        self._blobs: tuple[BlobFileMeta, ...] = ()
        self._salvages, self._is_cancelled = salvages, is_cancelled
        self.guard = SpaceGuard(self)
        self.damage = DamageLog()
        self.damage.repairs += layout.repairs
        self.unknown_files: tuple[Path, ...] = ()
        self.is_live = is_open(layout.db_dir)
        self._logged = self._uncharged = 0
        self.cache = None if self.is_live else cache
        self._kept: tuple[CacheEntry, KeptWal] | None = None
        self._tables: tuple[LiveFile, ...] = ()
        self._base = b""
        self._copy_late: Callable[[], object] | None = None
        self._open_logs = contextlib.ExitStack()
        self._folder = PrivateFolder(SNAPSHOT_PREFIX, work_dir)
        self.db_dir = self._folder.path / "db"
        try:
            watch_cancellation(self.folder, is_cancelled)
            policy = ReadPolicy(read_limit, priority.is_low(is_live=self.is_live), self.is_live)
            self._reads = PolicyReader(policy, self.folder)
            self._jobs = jobs if policy == ReadPolicy() else 1
            with temp_file_errors(self.db_dir):
                self.db_dir.mkdir()
            rescue: ManifestRescue | None = None
            if salvages and not self.is_live:
                # Imported late because it loads NumPy.
                from bkctl.store.snapshot import manifest_rescue

                rescue = manifest_rescue.ManifestRescue(
                    layout,
                    self.folder,
                    self.damage,
                    self._reads.pread,
                    is_cancelled,
                    point_in_time=point_in_time,
                    rebuilds=rebuilds,
                )
            self._pin(rescue, on_prepared, on_captured)
            self._publish_policy()
            self.edits, self.lineage = self.state.edits, self._lineage()
            self.ingest_history = IngestHistory.of(self.state, self.lineage)
            self.add_file(FILE_NAME, [msgpack.encode(self.ingest_history)])
            self.has_wal = self._has_unreplayed()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> StoreSnapshot:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the store's files and remove the snapshot directory; safe to call twice."""
        self.guard.close()
        self._open_logs.close()
        self.held.close()
        self.held_blobs.close()
        forget_cancellation(self.folder)
        self._folder.close()

    def _publish_policy(self) -> None:
        # RocksDB reads files on both file systems, and fails if one of them refuses O_DIRECT.
        is_direct = self.is_live and all(
            can_read_direct(folder / "CURRENT") for folder in (self.source, self.db_dir)
        )
        with temp_file_errors(self.folder):
            PolicyReader(replace(self._reads.policy, is_direct=is_direct), self.folder).publish()

    def _read(self, descriptor: int, length: int, offset: int) -> bytes:
        """Read from one of the store's MANIFEST or WAL files like `os.pread`.

        Where waiting for the read limit could lose a race with a running store, `charge_logs`
        waits later instead.
        """
        if length >= _WAITS_FROM and self._is_cancelled():
            raise CancelledError(0)
        self._stop_if_released()
        if not self.is_live:
            return self._reads.pread(descriptor, length, offset)
        data = read_sparing(descriptor, length, offset)
        self._uncharged += len(data)
        if length >= _WAITS_FROM and not self._layout.recycles_wal:
            self.charge_logs()
        return data

    def charge_logs(self) -> None:
        """Wait out the rate limit for MANIFEST and WAL bytes that were read without waiting."""
        uncharged, self._uncharged = self._uncharged, 0
        self._reads.charge(uncharged)

    @property
    def reads(self) -> PolicyReader:
        """The restrictions on reading the store, which also apply to its Raft log."""
        return self._reads

    @property
    def folder(self) -> Path:
        """The snapshot's private directory, to which callers may add files."""
        return self._folder.path

    def add_file(self, name: str, content: Iterable[bytes]) -> Path:
        """Write a temporary file into the snapshot's directory and return the file's path.

        The file is deleted with the snapshot. Raise StorageError if there is no space.
        """
        path = self.folder / name
        with temp_file_errors(path), path.open("wb") as out:
            out.writelines(content)
        return path

    @property
    def source(self) -> Path:
        """The store's own database directory, for messages."""
        return self._layout.db_dir

    @property
    def blob_files(self) -> tuple[BlobFileMeta, ...]:
        """The Titan blob files that the snapshot holds open."""
        return tuple(file for file in self._blobs if file.name not in self.held_blobs.lost)

    @property
    def lost(self) -> dict[str, str]:
        """A mapping from the name of each SST file that could not be opened to the reason."""
        return self.held.lost

    @property
    def lost_blobs(self) -> dict[BlobFileMeta, str]:
        """A mapping from each Titan blob file that could not be opened to the reason."""
        lost = self.held_blobs.lost
        return {file: lost[file.name] for file in self._blobs if file.name in lost}

    @contextlib.contextmanager
    def replaying(self) -> Iterator[Path]:
        """Yield the RocksDB directory into which the caller replays the logs.

        On exit, `state` is reloaded to include the new SST files.
        """
        self._add_tables()
        yield self.db_dir
        self._read_state()

    def _has_unreplayed(self) -> bool:
        return bool(self._tables or matching_files(self.db_dir, "*.log"))

    def _add_tables(self) -> None:
        """Add the SST files that were made from the WAL to the MANIFEST, but not yet to `state`."""
        tables, self._tables = self._tables, ()
        if not tables:
            return
        # RocksDB would take the same numbers for the files of its own replay.
        files = [replace(each, number=self.state.next_file + each.number) for each in tables]
        with temp_file_errors(self.db_dir):
            for table, file in zip(tables, files, strict=True):
                table_path(self.db_dir, table).rename(self.db_dir / file.name)
        with self._own_manifest() as (path, blocks):
            self.replace_file(path.name, list(with_newest_files(blocks, path, files, self.state)))

    def resume(self, variant: str) -> bytes | None:
        """Take over an earlier snapshot's replay of the WAL, and return its note; or return None.

        Call this once the SST files are final. `variant` describes how a gap in the WAL is filled.
        Without a result, the caller replays the WAL, and can then call `keep_replay`.
        """
        if self._kept is None:
            return None
        (entry, kept), copy_late, self._copy_late = self._kept, self._copy_late, None
        with self._own_manifest() as (path, blocks):
            base = digest(chain([b"" if kept.gap is None else variant.encode()], blocks))
        replay = kept.replay if kept.replay and kept.replay.base == base else None
        with self._open_logs:
            if replay is not None:
                self._take_files(entry, kept)
                with temp_file_errors(self.db_dir):
                    path.unlink()
                    self._write_file(replay.manifest_name, [replay.manifest])
                    self._name_manifest(self.db_dir, replay.manifest_name)
                self._read_state()
            elif copy_late is not None:
                copy_late()
                self._publish_keys()
        self.has_wal = self._has_unreplayed()
        self._kept = None if replay else (entry, replace(kept, replay=None))
        self._base = base
        return None if replay is None else replay.note

    @property
    def can_keep_replay(self) -> bool:
        """Whether later snapshots can use the result of replaying this one's WAL."""
        return self._kept is not None

    def keep_replay(self, note: bytes) -> None:
        """Keep the replayed WAL for later snapshots; nothing else may have been written yet."""
        assert self._kept is not None
        (entry, kept), self._kept = self._kept, None
        unreplayed = {each.name for each in self.state.live_files}
        self._load_added_keys()
        self._read_state()
        with self._own_manifest() as (path, blocks):
            replay = Replay(self._base, path.name, b"".join(blocks), note)
        added = (each.name for each in self.state.live_files if each.name not in unreplayed)
        self._save(entry, replace(kept, replay=replay), added)

    def _save(self, entry: CacheEntry, kept: KeptWal, ssts: Iterable[str] = ()) -> None:
        """Save `kept` with the snapshot's own files `ssts` and its unreplayed WAL copies."""
        with temp_file_errors(self.db_dir):
            logs = [e.name for e in matching_files(self.db_dir, "*.log") if e.stat().st_size]
        logs += (table_path(self.db_dir, each).name for each in self._tables)
        files = {e: self._keys[e].iv if e in self._keys else b"" for e in (*ssts, *logs)}
        kept = replace(kept, files=files, tables=self._tables)
        entry.save(kept, (self.db_dir / name for name in files))

    def _take_files(self, entry: CacheEntry, kept: KeptWal) -> None:
        """Add the files that an earlier snapshot has kept."""
        entry.link_into(self.db_dir, kept.files)
        self._tables = kept.tables

    def _load_added_keys(self) -> None:
        """Load the keys of files that another process added; a no-op for an unencrypted store."""

    def _publish_keys(self) -> None:
        """Make the files' keys known to other processes; a no-op for an unencrypted store."""

    @contextlib.contextmanager
    def _own_manifest(self) -> Iterator[tuple[Path, Iterator[bytes]]]:
        """Open the snapshot's MANIFEST; yield its path and an iterator over its contents."""
        path = own_manifest(self.db_dir)
        with self.open_copy(path) as reader:
            yield path, read_blocks(reader.read_at, reader.size)

    def _read_state(self) -> None:
        with self._own_manifest() as (path, blocks):
            self.state = read_manifest(blocks, path, torn_tail_ok=self._point_in_time)

    def narrow(self, hidden: Iterable[LiveFile]) -> Path:
        """Create a variant of the snapshot that omits the `hidden` SST files; return its directory.

        The WAL must have been replayed. Raise StorageError if the directory cannot be written.
        """
        hidden = tuple(hidden)
        hidden_names = {file.name for file in hidden}
        narrow = self.folder / "narrow"
        with temp_file_errors(narrow):
            remove_temporary(narrow)
            narrow.mkdir()
            for file in self.state.live_files:
                if file.name not in hidden_names:
                    (narrow / file.name).symlink_to(self.db_dir / file.name)
            with self._own_manifest() as (path, blocks):
                self._write_manifest(narrow, path.name, without_files(blocks, path, hidden))
            if is_dir(self.db_dir / FOLDER):
                (narrow / FOLDER).symlink_to(self.db_dir / FOLDER)
        return narrow

    def live_files(self) -> tuple[LiveFile, ...]:
        """Return the SST files that make up the snapshot."""
        return self.state.live_files

    def replace_file(self, name: str, pieces: Iterable[bytes]) -> None:
        """Replace a file in the snapshot with the plaintext `pieces`; the store is not changed."""
        self._write_file(name, pieces)

    def put_file(self, name: str, pieces: Iterable[bytes]) -> None:
        """Atomically write a file into the snapshot from `pieces`, without encrypting them."""
        with temp_file_errors(self.db_dir):
            new = self.db_dir / f"{name}.new"
            try:
                with new.open("xb") as out:
                    out.writelines(pieces)
                new.replace(self.db_dir / name)
            finally:  # If `pieces` fails, the caller may write the file in another way.
                new.unlink(missing_ok=True)

    def drop_files(self, files: Iterable[LiveFile]) -> None:
        """Remove SST files from the snapshot's MANIFEST and reload `state`."""
        with self._own_manifest() as (path, blocks):
            self.replace_file(path.name, list(without_files(blocks, path, files)))
        self._read_state()

    def resize_files(self, sizes: Mapping[LiveFile, int]) -> None:
        """Record the new sizes of replaced SST files in the MANIFEST, and reload `state`."""
        with self._own_manifest() as (path, blocks):
            self.replace_file(path.name, list(with_sizes(blocks, path, sizes)))
        self._read_state()

    def add_files(self, files: Sequence[LiveFile]) -> None:
        """Add SST files that were written into the snapshot to its MANIFEST, and reload `state`."""
        with self._own_manifest() as (path, blocks):
            self.replace_file(path.name, list(with_old_files(blocks, path, files, self.state)))
        self._read_state()

    def _pin(
        self,
        rescue: ManifestRescue | None,
        on_prepared: Callable[[StoreSnapshot], None],
        on_captured: Callable[[StoreSnapshot], None],
    ) -> None:
        """Capture the store's files, and fill the snapshot's directory."""
        layout, point_in_time = self._layout, self._point_in_time
        capture = Capture(
            layout, self.held, self.held_blobs, self._read, rescue, point_in_time=point_in_time
        )
        with contextlib.ExitStack() as stack:
            stack.callback(capture.close)
            if self.is_live:
                capture.run(self._is_cancelled, is_live=True)
                on_prepared(self)
            for _ in range(_ATTEMPTS):
                capture.run(self._is_cancelled, is_live=self.is_live)
                if not layout.recycles_wal:
                    self.guard.start()
                    on_captured(self)
                with contextlib.suppress(WalReusedError), self.guard.explaining():
                    self._fill(capture)
                    break
            else:
                raise SourceError(
                    f"{self.source}: cannot snapshot the store: it changed its files {_ATTEMPTS} "
                    "times while bkctl was copying its recycled WAL; try again when it is less "
                    "busy"
                )
            if self._copy_late is not None:
                self._open_logs = stack.pop_all()
        if layout.recycles_wal:
            self.guard.start()
            on_captured(self)
        self.removed_files = capture.removed
        if rescue is None or not rescue.is_complete:
            unknown = capture.untracked(self.state)
            self.unknown_files = tuple(self.source / f"{number:06}.sst" for number in unknown)

    def _lineage(self) -> Lineage:
        """Summarize the MANIFEST and SST files, so that the next backup can detect changes.

        The summary describes the store as TiKV left it, before bkctl replays the WAL.
        """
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

    def _fill(self, capture: Capture) -> None:
        """Populate the snapshot: link the SST and blob files, and write the WAL and MANIFEST."""
        self._blobs = capture.blob_files()
        self.manifest, versions = capture.manifest.named.path, capture.manifest.versions
        self.state = versions.state()
        self._find_keys(capture.logs)
        files = [
            OpenFile(log.path, log.descriptor, log.size, self._keys.get(log.path.name), self._read)
            for log in capture.logs
        ]
        with temp_file_errors(self.db_dir):
            remove_temporary(self.db_dir)
            self.db_dir.mkdir()
        copies = WalCopies(
            self._layout,
            self.state,
            self.db_dir,
            self._write_file,
            has_titan=capture.has_titan,
            jobs=self._jobs,
            reads=self._reads,
            check=self._stop_if_released,
            is_cancelled=self._is_cancelled,
        )

        def copy(damage: DamageLog | None) -> int:
            logs, point_in_time = capture.logs, self._point_in_time
            if damage is None and not point_in_time and (made := copies.convert(logs, files)):
                self._tables, logged = made
                return logged
            return copies.copy(logs, files, capture.wal_dir, damage, point_in_time=point_in_time)

        self._add_wal(capture, copy)
        if self._layout.recycles_wal and capture.has_unlogged_changes():
            raise WalReusedError
        with temp_file_errors(self.db_dir):
            # Link only live files: RocksDB may reuse other numbers for the snapshot's new files.
            self.held.link_into(self.db_dir)
            if capture.has_titan:
                (self.db_dir / FOLDER).mkdir()
                self.held_blobs.link_into(self.db_dir / FOLDER)
            self._write_file(self.manifest.name, without_history(versions))
            self._name_manifest(self.db_dir, self.manifest.name)
        self._stop_if_released()

    def _add_wal(self, capture: Capture, copy: Callable[[DamageLog | None], int]) -> None:
        """Add the WAL's writes with `copy`, unless an earlier snapshot has kept them."""
        damage = self.damage if self._salvages else None
        if self.cache is None or not capture.logs:
            self._logged = copy(damage)
            return
        may_cut = self._point_in_time and not self._salvages
        entry = self.cache.entry(
            ((log.path, log.descriptor) for log in capture.logs),
            (self.manifest, digest(without_history(capture.manifest.versions)), may_cut),
        )
        if (kept := entry.find(KeptWal)) is None:
            logged = copy(damage)
            gap = next((each for each in self.damage.uncertain if isinstance(each, WalGap)), None)
            self._save(entry, kept := KeptWal(logged, gap, {}))
        else:
            if kept.gap is not None:
                if damage is None:
                    raise CorruptionError(kept.gap.refusal)
                damage.uncertain.append(kept.gap)
            if kept.replay is None:
                self._take_files(entry, kept)
            else:  # Repairs of the SST files can still make that replay unusable.
                self._copy_late = partial(copy, damage and DamageLog())
        self._logged, self._kept = kept.logged, (entry, kept)

    def _stop_if_released(self) -> None:
        if self.guard.release is not None:
            raise self.guard.release.error()

    def _write_file(self, name: str, pieces: Iterable[bytes]) -> None:
        """Write the plaintext `pieces` as a file that no other process reads yet."""
        self.put_file(name, pieces)

    def _find_keys(self, logs: Sequence[OpenLog]) -> None:
        """Look up the encryption keys of the store's files; a no-op for an unencrypted store."""

    def open_copy(self, path: Path) -> FileReader:
        """Open a file of the snapshot to read its decrypted contents."""
        name = f"{FOLDER}/{path.name}" if path.suffix == ".blob" else path.name
        return open_plain(path, self._keys.get(name))

    def _write_manifest(self, folder: Path, manifest: str, content: Iterable[bytes]) -> None:
        with (folder / manifest).open("xb") as out:
            out.writelines(content)
        self._name_manifest(folder, manifest)

    def _name_manifest(self, folder: Path, manifest: str) -> None:
        (folder / "CURRENT").write_text(f"{manifest}\n")
