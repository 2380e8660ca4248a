"""Choose the MANIFEST of a stopped store that is opened for rescue, or rebuild it.

    CURRENT                      MANIFEST                            result
    names a MANIFEST that is     valid, and matches the directory    it is used
    anything else                the newest valid one matches        it is used, as a repair
    anything                     missing, corrupt or truncated       rebuilt; all keys are uncertain

The same holds for titandb. A rebuilt MANIFEST exists only in the snapshot's private directory.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.codec.log import read_records, split_into_blocks, write_records
from bkctl.errors import CorruptionError
from bkctl.process.files.reads import exists
from bkctl.process.folders import temp_file_errors
from bkctl.sst.format.file_reader import Pread
from bkctl.store.datadir.damage import REBUILD_OPTIONS, DamageLog, UncertainKeys
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.open_and_link import opened_manifest, size_of
from bkctl.store.format.manifest import ManifestState, read_manifest
from bkctl.store.format.manifest_writer import whole_manifest
from bkctl.store.rescue.directory import MANIFESTS, StoreDirectory
from bkctl.store.rescue.rebuild import rebuild
from bkctl.store.rescue.survey import UNREADABLE, numbered
from bkctl.store.snapshot.named_manifest import NamedManifest
from bkctl.store.titan.blob_file import BlobFile
from bkctl.store.titan.manifest import BlobFileMeta, read_titan_manifest

_REAPPEAR = (
    "rows may be missing or outdated, and rows that were deleted, or moved to another store, can "
    "reappear"
)


class _RebuiltManifest(NamedManifest):
    """A MANIFEST that is shown as the store's file `path`, but is stored in the file `stored`."""

    def __init__(self, path: Path, stored: Path) -> None:
        super().__init__(path.parent, None, path.name)
        self._stored = stored

    @contextlib.contextmanager
    def opened(self) -> Iterator[int]:
        with opened_manifest(self._stored) as (descriptor, self.size):
            yield descriptor

    def moved_on(self) -> bool:
        return False


class ManifestRescue:
    """Finds the SST and blob files of a stopped store, and records its findings in `damage`.

    `is_complete` says that the MANIFEST was rebuilt, so no untracked SST file needs to be checked.
    """

    def __init__(
        self,
        layout: StoreLayout,
        private: Path,
        damage: DamageLog,
        pread: Pread,
        is_cancelled: Callable[[], bool],
        *,
        point_in_time: bool,
        rebuilds: bool,
    ) -> None:
        self._layout, self._private, self._damage = layout, private, damage
        self._point_in_time, self._rebuilds = point_in_time, rebuilds
        self._directory = StoreDirectory(layout, pread, is_cancelled)
        self.is_complete = False

    def manifest(self) -> NamedManifest:
        """Return RocksDB's MANIFEST; a rebuilt one is written into the snapshot's directory.

        Raise CorruptionError if it must be rebuilt and that is not allowed or not possible.
        """
        directory = self._directory
        named, problem = self._named(directory.path)
        usable: list[Path] = []
        for path in self._candidates(directory.path, named):
            try:
                state = self._read(path, read_manifest)
            except CorruptionError as e:
                problem = e.problem if path == named or named is None else problem
                continue
            # With point-in-time recovery, the user accepts the state that TiKV would start with.
            is_accepted = self._point_in_time and path == named and state.log_history.next_file
            why = directory.why_outdated(state, doubts_ingested=self._rebuilds)
            if why and not is_accepted:
                problem = f"{path}: the MANIFEST is truncated or is an old copy: {why}"
                continue
            if why:
                reason = f"{path}: the MANIFEST is truncated: {why}; {_REAPPEAR}"
                self._damage.uncertain.append(UncertainKeys(reason))
            if why or not directory.lacks_files_of(state):
                return self._chosen(path, named)
            if path == named or len(directory.manifests) == 1:
                usable.append(path)
        if usable:
            return self._chosen(usable[0], named)
        self._require_rebuilds(problem)
        return self._rebuilt(named, problem, self._private)

    def blob_files(self) -> tuple[BlobFileMeta, ...]:
        """Return Titan's blob files; raise CorruptionError if their list may not be rebuilt."""
        folder = self._layout.titan_dir
        present = {
            number: BlobFileMeta(number, size_of(path), 0)
            for number, path in numbered(folder, r"(\d{6,})\.blob").items()
        }
        named, problem = self._named(folder)
        for path in self._candidates(folder, named):
            try:
                listed = self._read(path, read_titan_manifest)
            except CorruptionError as e:
                problem = e.problem if path == named or named is None else problem
                continue
            numbers = {file.number for file in listed}
            unlisted = self._valid_blobs([present[n] for n in present if n not in numbers])
            newer = [file for file in unlisted if file.number > max(numbers, default=0)]
            if newer and not numbers <= present.keys():
                problem = (
                    f"{path}: the MANIFEST is truncated or is an old copy: it lists files that do "
                    f"not exist, but not {newer[0].name}"
                )
                continue
            self._chosen(path, named)
            if newer:
                self._damage.repairs.append(
                    f"{path}: the MANIFEST does not list {newer[0].name}; all valid blob files in "
                    "the directory are used"
                )
            # A blob file is read only where a record refers to it, so a leftover does no harm.
            return (*listed, *unlisted)
        self._require_rebuilds(problem)
        why = f"{problem}; the list of blob files was rebuilt from the directory, so {_REAPPEAR}"
        self._damage.uncertain.append(UncertainKeys(why))
        return self._valid_blobs(list(present.values()))

    def _valid_blobs(self, files: list[BlobFileMeta]) -> tuple[BlobFileMeta, ...]:
        valid = []
        for file in files:
            path = self._layout.titan_dir / file.name
            # A value in a file that is left out is reported when a scan reaches it.
            with contextlib.suppress(*UNREADABLE), self._directory.open(path) as reader:
                BlobFile(reader, str(path))
                valid.append(file)
        return tuple(valid)

    def _named(self, folder: Path) -> tuple[Path | None, str]:
        """Return the path of the MANIFEST that CURRENT names, or None if there is no such file.

        The second value is the error message to use if no usable MANIFEST is found.
        """
        try:
            path = NamedManifest(folder, self._layout.at_rest).path
        except CorruptionError:
            return None, f"{folder}: no MANIFEST matches the files in the directory"
        return path if exists(path) else None, f"{path}: the MANIFEST is missing"

    def _candidates(self, folder: Path, named: Path | None) -> list[Path]:
        """Return the MANIFEST that CURRENT names, and then the newer ones, newest first."""
        newest_first = list(reversed(numbered(folder, MANIFESTS).values()))
        if named in newest_first:
            return [named, *newest_first[: newest_first.index(named)]]
        return newest_first

    def _read[State](self, path: Path, parse: Callable[..., State]) -> State:
        manifest = NamedManifest(path.parent, self._layout.at_rest, path.name)
        with manifest.opened() as descriptor:
            return parse(manifest.blocks(descriptor), path, torn_tail_ok=self._point_in_time)

    def _chosen(self, path: Path, named: Path | None) -> NamedManifest:
        if path != named:
            self._damage.repairs.append(
                f"{path.parent / 'CURRENT'}: the file is missing or corrupt; {path.name} is used, "
                "which is valid and matches the files in the directory"
            )
        return NamedManifest(path.parent, self._layout.at_rest, path.name)

    def _require_rebuilds(self, problem: str) -> None:
        """Raise CorruptionError with `problem` unless the user allows rebuilding the MANIFEST."""
        if not self._rebuilds:
            raise CorruptionError(
                problem,
                remedy="to rebuild the list of files from the files themselves, use "
                f"{REBUILD_OPTIONS}",
            )

    def _rebuilt(self, named: Path | None, problem: str, private: Path) -> NamedManifest:
        directory = self._directory
        old = named or next(reversed(directory.manifests.values()), None)
        rebuilt = rebuild(directory, self._valid_prefix(old))
        self.is_complete = True
        reasons = [f"{problem}; the list of files was rebuilt from the SST files, so {_REAPPEAR}"]
        reasons += (f"{error}; the file's keys are unknown" for error in rebuilt.unreadable)
        self._damage.uncertain += map(UncertainKeys, reasons)
        if rebuilt.lacks:
            self._damage.lose_regions(f"{directory.path}: no file has the store's {rebuilt.lacks}")
        name = f"MANIFEST-{rebuilt.next_file:06}"
        manifest = _RebuiltManifest(directory.path / name, private / name)
        content = whole_manifest(rebuilt.state, rebuilt.next_file + 1)
        with temp_file_errors(private):
            if self._layout.at_rest is None:
                (private / name).write_bytes(b"".join(content))
            else:
                from bkctl.store.snapshot.encrypted_writer import write_encrypted

                manifest.key = write_encrypted(private / name, content, random_cipher())
        return manifest

    def _valid_prefix(self, path: Path | None) -> ManifestState:
        """Return the state after the last record of a MANIFEST that precedes any corruption."""

        def records() -> Iterator[bytes]:
            if path is not None:
                manifest = NamedManifest(path.parent, self._layout.at_rest, path.name)
                with contextlib.suppress(CorruptionError), manifest.opened() as descriptor:
                    yield from read_records(manifest.blocks(descriptor), path)

        content = b"".join(write_records(records()))
        return read_manifest(split_into_blocks(content), path or self._directory.path)
