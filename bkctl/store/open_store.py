"""Open a store for many readers: locate it, snapshot it, replay its WAL and read its identity.

RocksDB opens the store only in subprocesses, so a corrupt store cannot crash this process.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.sst.format.corruption import located
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.format.footer import FOOTER_SIZE, parse_footer
from bkctl.store.datadir.column_families import require_families
from bkctl.store.datadir.damage import REBUILD_OPTIONS, WITH_NEWEST_MANIFEST
from bkctl.store.datadir.last_write import last_write
from bkctl.store.datadir.layout import StoreLayout, locate
from bkctl.store.datadir.log_cache import LogCache
from bkctl.store.datadir.priority import Priority
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import (
    API_V1,
    API_V1TTL,
    IDENT_KEY,
    StoreIdent,
    parse_store_ident,
)
from bkctl.store.datadir.store_tail import mark_store
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.format.manifest import LiveFile
from bkctl.store.format.version_state import Lineage, Span
from bkctl.store.snapshot.damaged_files import LostKeys, heal, lost_values
from bkctl.store.snapshot.lost_folder import check_lost_folder, copy_into
from bkctl.store.snapshot.probe_process import (
    REGION_STATE_END,
    REGION_STATE_PREFIX,
    SnapshotInspector,
    StoreCrashError,
)
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.space_guard import Needs, ReleaseCause, sparing_volume
from bkctl.store.snapshot.wal_replay import flush_logs

if TYPE_CHECKING:
    from bkctl.store.datadir.proof import Proof

_TTL_FILTER = "ttl_compaction_filter_factory"

# A store's newest writes are only in its WAL, which must be replayed into the snapshot before
# anything is read. Replay runs in a subprocess, as RocksDB may crash on a corrupt WAL.


class Replayer:
    """Replays a store's write-ahead log (WAL), so that unflushed writes become readable.

    Only bkctl's private snapshot of the store's files is changed. Subclasses can also apply the
    Raft log.

    While opening a store, the class `Source` calls `start`, `prepared`, `captured`, `pinned`,
    `replay` and `close`, in that order. `Source` skips `replay` if a subclass sets `is_led`, which
    means that other code replays several stores together.

    The methods raise CorruptionError for a corrupt log, SourceError for unreadable files, and
    StorageError if the snapshot directory is full.
    """

    is_led = False

    def __init__(self, is_cancelled: Callable[[], bool]) -> None:
        self._is_cancelled = is_cancelled

    def start(self, layout: StoreLayout) -> None:
        """Prepare for replay before the store snapshot is created; the base class does nothing.

        A subclass locates its logs and starts its subprocess here, so that the subprocess does not
        inherit the snapshot's file descriptors.
        """

    def prepared(self, view: StoreSnapshot) -> None:
        """Do nothing; this hook is called for a running store, shortly before `captured`.

        A subclass does here whatever would delay the snapshot of the Raft log.
        """

    def captured(self, view: StoreSnapshot) -> None:
        """Do nothing; this hook is called at the moment that the store snapshot shows.

        A subclass overrides it to take the snapshot of a running store's Raft log.
        """

    def pinned(self, view: StoreSnapshot) -> None:
        """Take over an earlier replay, if any; this hook is called once the snapshot is made."""
        view.resume("")

    def has_work(self, view: StoreSnapshot) -> bool:
        """Return whether the store snapshot `view` has a write-ahead log that must be replayed."""
        return view.has_wal

    def replay(self, folder: Path, source: Path) -> None:
        """Replay the store's logs into SST files in the snapshot directory `folder`.

        `source` is the store's path, which is shown in messages.
        """
        flush_logs(folder, source, self._is_cancelled)

    def close(self) -> None:
        """Stop the replay subprocess; safe to call twice."""


def _ignore_warning(message: str) -> None:
    """Discard a warning."""


OnHost = Callable[[Callable[["SourceOptions", Callable[[], bool]], Any]], Any]
"""Calls a function on a store's machine, with the store's options and a check for cancellation."""


class Prover(Protocol):
    """Asks a running cluster to confirm that a store's replicas have every acknowledged write.

    `notes` are messages that say which stores were flushed, and why any store was not confirmed.
    """

    notes: list[str]
    proof: Proof | None

    def prepare(
        self, options: SourceOptions, on_host: OnHost, is_cancelled: Callable[[], bool]
    ) -> SourceOptions:
        """Return `options` with a `proof` for the next snapshot, if the store can use one."""


class SourceOptions(Struct, frozen=True):
    """Options for opening a TiKV store.

    - `path`: the TiKV data directory or RocksDB directory.
    - `work_dir`: the directory for the temporary store snapshot.
    - `wal_dir`: the WAL directory, or None to find it automatically.
    - `point_in_time`: whether to ignore a corrupt tail of the MANIFEST or WAL, as TiKV would,
      instead of failing.
    - `api_version`: the TiKV API version to assume instead of the store's own.
    - `raft_log`: how much of the Raft log is applied (see `bkctl.raft.replayed_store`).
    - `raft_dir`: the Raft log's directory, if that is not next to the KV RocksDB.
    - `master_key`: the key file of a store that is encrypted at rest, or None to use the one in
      TiKV's configuration.
    - `salvages`: whether to tolerate corrupt SST files. `Source.lost` then lists the affected
      keys.
    - `store_id`: the store's ID, for use if its identity record is lost.
    - `warn`: a function that is called if the key file has unsafe permissions.
    - `read_limit`: the bytes per second that may be read from the store's files, or None.
    - `priority`: the CPU and I/O priority of the processes that read the store.
    - `rebuilds`: whether a lost MANIFEST is rebuilt from the SST files. It requires `salvages`.
    - `borrows`: whether lagging replicas take their missing Raft entries from the other stores, as
      they always do with `salvages`.
    - `jobs`: how many processes may read the WAL of a stopped store.
    - `prover`: supplies the `proof` before each snapshot, with which the Raft log is not read.
    - `lacks_raft_log`: whether the Raft log that the store names belongs to another store.
    - `cache`: where a command that opens a stopped store repeatedly keeps its work on the logs.
    """

    path: Path
    work_dir: Path | None = None
    wal_dir: Path | None = None
    point_in_time: bool = False
    api_version: int | None = None
    raft_log: RaftLogMode = RaftLogMode.COMMITTED
    raft_dir: Path | None = None
    master_key: Path | None = None
    salvages: bool = False
    store_id: int | None = None
    warn: Callable[[str], None] = _ignore_warning
    read_limit: int | None = None
    priority: Priority = Priority.AUTO
    rebuilds: bool = False
    borrows: bool = False
    jobs: int = 1
    prover: Prover | None = None
    proof: Proof | None = None
    lacks_raft_log: bool = False
    cache: LogCache | None = None

    @property
    def can_use_proof(self) -> bool:
        """Whether the Raft log may be skipped if the cluster confirms the replicas as current."""
        is_rescue = self.salvages or self.borrows or self.point_in_time
        return self.raft_log is RaftLogMode.COMMITTED and not is_rescue


class Source:
    """An open TiKV store, read through one consistent snapshot of its files; a context manager.

    - `db_dir`: the snapshot directory, which any process can open with `Database`.
    - `path`, `manifest`: the store's own database directory and MANIFEST, for messages.
    - `is_live`: whether another process had the store open at snapshot time.
    - `mark`: the state of the store's files just before the snapshot.
    - `lineage`: RocksDB's state at that time, from which a later backup detects changes.
    - `unknown_files`: the SST files that the MANIFEST never mentions.
    - `blob_files`: Titan's blob files.
    - `damage`: what was repaired or is in doubt, if the store was opened in salvage mode.
    - `lost`: the key ranges lost to corruption, if the store was opened in salvage mode.
    - `warnings`: messages about files that do not keep the store from being read.
    """

    place = ""
    """The location of a remote store; empty for a store on this machine."""
    lost: tuple[LostKeys, ...] = ()
    shrunk_files: tuple[tuple[LiveFile, LiveFile | None], ...] = ()
    """The SST files that salvaging has shortened or removed, each with what is left of it."""

    def __init__(
        self,
        options: SourceOptions,
        is_cancelled: Callable[[], bool] = lambda: False,
        replayer: Replayer | None = None,
    ) -> None:
        """Open a store: take a snapshot, replay its logs, and read its cluster and store IDs.

        Raise SourceError if the store cannot be read, CorruptionError if it is corrupt, and
        StorageError if there is no space for the snapshot. Raise CancelledError once `is_cancelled`
        returns true.
        """
        layout = self._layout = locate(
            options.path,
            options.wal_dir,
            options.master_key,
            options.warn,
            salvages=options.salvages,
        )
        self.options = options
        self.mark = mark_store(layout, options.raft_dir)
        self._replayer = replayer or Replayer(is_cancelled)
        # Start both subprocesses before there are descriptors for them to inherit.
        self._inspector = SnapshotInspector(is_cancelled)
        try:
            self._replayer.start(layout)
            self._view = _pinned(layout, options, is_cancelled, self._replayer)
        except BaseException:
            self._inspector.close()
            self._replayer.close()
            _close_dictionaries(layout)
            raise
        snapshot = self._view
        self._guard = snapshot.guard
        self._sent_needs = Needs()
        self.damage = snapshot.damage
        self.db_dir, self.path, self.manifest = snapshot.db_dir, snapshot.source, snapshot.manifest
        self.is_live, self.lineage = snapshot.is_live, snapshot.lineage
        self.ingest_history = snapshot.ingest_history
        self.unknown_files, self.blob_files = snapshot.unknown_files, snapshot.blob_files
        try:
            self.warnings = check_lost_folder(
                snapshot, self.open_file, is_cancelled, salvages=options.salvages
            )
            if options.salvages:
                listed = snapshot.live_files()
                self.lost = (
                    *heal(snapshot, rebuilds=options.rebuilds),
                    *lost_values(snapshot.lost_blobs),
                )
                left = {file.number: file for file in snapshot.live_files()}
                self.shrunk_files = tuple(
                    (file, left.get(file.number))
                    for file in listed
                    if file.number not in left or left[file.number].size < file.size
                )
                self._note_lost_ident()
            self._own_numbers = frozenset(file.number for file in snapshot.live_files())
            self._replayer.pinned(snapshot)
            if not self._replayer.is_led:
                if self._replayer.has_work(snapshot):
                    with self._guard.explaining(), snapshot.replaying() as folder:
                        self._replayer.replay(folder, self.path)
                self._identify()
        except BaseException as e:
            with contextlib.closing(self):
                if isinstance(e, CorruptionError) and "format_version" in str(e):
                    self._check_footers()
            raise

    def _check_footers(self) -> None:
        """Raise an error for the first SST file whose footer is corrupt or has a newer format.

        RocksDB reports both as corruption.
        """
        for file in self.live_files():
            with self.open_live(file) as reader:
                offset = max(0, reader.size - FOOTER_SIZE)
                with located(str(self.path / file.name), offset):
                    parse_footer(reader.read_at(offset, reader.size - offset), reader.size)

    def _note_lost_ident(self) -> None:
        """Mark the Region records as unusable if a corrupt file held the store's ID."""
        if not self.options.rebuilds or self.options.store_id is not None:
            return
        reasons = [
            keys.why
            for keys in self.lost
            if keys.family == "default" and keys.lower <= IDENT_KEY < keys.upper
        ]
        # The record never changes, so a copy in any other file is as good.
        has_copy = any(
            file.family == "default"
            and file.smallest_key == IDENT_KEY
            and not any(file.name in why for why in reasons)
            for file in self.live_files()
        )
        if reasons and not has_copy:
            self.damage.lose_regions(
                f"{reasons[0]}; this file held the store's ID, which --store-id can supply"
            )

    def _identify(self) -> None:
        """Read the store's identity and column families; the logs must have been replayed."""
        self._replayer.close()
        self._view.charge_logs()
        with self._locating_crash():
            facts = self._inspector.open(self._view.db_dir, self.path)
        self.families, self.last_sequence = facts.families, facts.last_sequence
        self._has_regions = facts.has_regions and not self.damage.has_lost_regions
        ident = facts.ident
        self.ident = (
            StoreIdent(store_id=self.options.store_id or 0)
            if ident is None
            else parse_store_ident(ident, self.path)
        )
        self._find_api_version(self.options.api_version)

    @contextlib.contextmanager
    def _locating_crash(self) -> Iterator[None]:
        """If RocksDB crashes in the `with` block, look for the corrupt SST file and report it."""
        try:
            yield
        except StoreCrashError as crash:
            # Imported late because it loads NumPy.
            from bkctl.sst.check.validation import check_outline

            for file in self.live_files():
                try:
                    with self.open_live(file) as reader:
                        check_outline(reader, str(self.path / file.name))
                except CorruptionError as corruption:
                    crash_details = str(crash).partition(": ")[2]
                    raise CorruptionError(f"{corruption} ({crash_details})") from None
            raise

    def _find_api_version(self, given: int | None) -> None:
        """Set the store's TiKV API version in `ident`; the user's choice `given` has priority.

        The store's identity record does not distinguish V1 from V1TTL, so TiKV's configuration file
        decides between them. If it does not say, the TTL compaction filter in RocksDB's OPTIONS
        file proves V1TTL. The filter's absence proves less, because tools such as tikv-ctl rewrite
        that file, so `is_ttl_known` is then false.
        """
        self.is_ttl_known = True
        if given is None and self.ident.api_version == API_V1:
            repairs = self.damage.repairs if self.options.salvages else None
            config = read_tikv_config(self.path, repairs)
            has_ttl = None if config is None else config.enable_ttl
            if has_ttl is None and _TTL_FILTER in self._layout.options:
                has_ttl = True
            self.is_ttl_known = has_ttl is not None
            given = API_V1TTL if has_ttl else API_V1
        if given is not None:
            self.ident = replace(self.ident, api_version=given)

    def __enter__(self) -> Source:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def rest(self) -> None:
        """Stop the subprocess that queries the store, to free its memory until the next query."""
        self._inspector.rest()

    def close(self) -> None:
        """Remove the snapshot and stop the subprocesses; safe to call twice."""
        self._replayer.close()
        self._inspector.close()
        self._view.close()
        _close_dictionaries(self._layout)

    def has_rocksdb_options(self) -> bool:
        """Return whether the store's OPTIONS file has all of the default CF's options."""
        return '[TableOptions/BlockBasedTable "default"]' in self._layout.options

    @property
    def written_at(self) -> float:
        """The time of the last write to the store's files in Unix seconds, or 0 if unknown."""
        return last_write(self.path)

    def held_back_bytes(self) -> int:
        """Return the peak size of the files that TiKV had deleted but the snapshot kept on disk."""
        return self._guard.most_held_back()

    def keep_only(self, needs: Needs) -> ReleaseCause | None:
        """Free disk space by closing files that TiKV deletes, unless they hold data in `needs`.

        If low disk space has forced the snapshot to close all of its files, return the cause.
        Otherwise, return None.
        """
        self._guard.keep_only(needs)
        return self._guard.release

    def change_needs(self, change: Needs) -> ReleaseCause | None:
        """Do as `keep_only` does, given only the spans that differ from those of the last call."""
        self._sent_needs = change.toggled(self._sent_needs.spans)
        return self.keep_only(self._sent_needs)

    def moves_since(self, earlier: Lineage) -> list[Span] | None:
        return self.lineage.moves_since(earlier, self._view.edits)

    def live_files(self) -> tuple[LiveFile, ...]:
        """Return the snapshot's SST files, including those created by replaying the logs."""
        return self._view.state.live_files

    def is_replayed(self, file: LiveFile) -> bool:
        """Return whether an SST file was made by replaying the logs, and so is not the store's."""
        return file.number not in self._own_numbers

    def add_untracked(self, path: Path, file: LiveFile) -> bool:
        """Copy a valid SST file that the MANIFEST does not list into the store snapshot.

        `file` describes the file at `path`. Return whether it could be added.
        """
        view = self._view
        added = copy_into(view, path, replace(file, number=view.state.next_file), self.open_file)
        if added is not None:
            view.add_files([added])
        return added is not None

    def without(self, files: Iterable[LiveFile]) -> Path:
        """Create a variant of the store snapshot that omits the SST `files`; return its directory.

        `Database` can open that directory. Raise StorageError if it cannot be written.
        """
        return self._view.narrow(files)

    def add_file(self, name: str, content: Iterable[bytes]) -> Path:
        """Write a temporary file for worker processes to read, and return its path.

        The file is deleted with the store snapshot. It is kept in memory if the store is encrypted.
        Raise StorageError if there is no space.
        """
        return self._view.add_file(name, content)

    @property
    def is_encrypted(self) -> bool:
        """Whether the store has files that are encrypted at rest."""
        return self._layout.at_rest is not None

    def open_live(self, file: LiveFile) -> FileReader:
        """Open an SST file of the snapshot to read it decrypted; raise StorageError on failure."""
        return self._view.open_copy(self.db_dir / file.name)

    def open_file(self, path: Path) -> FileReader:
        """Open any file of the store, in the snapshot or not, to read its decrypted contents.

        Raise StorageError if it cannot be opened, and SourceError if its key is unavailable.
        """
        at_rest = self._layout.at_rest
        return FileReader(path) if at_rest is None else at_rest.open(path)

    def require(self, *families: str) -> None:
        """Raise SourceError if the store lacks any column family named in `families`."""
        require_families(self.path, self.families, families)

    def has_region_records(self) -> bool:
        """Return whether the store has at least one Region record, as a TiKV store does."""
        return self._has_regions

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and value of each Region state record in the store's raft column family.

        Raise SourceError if the store has no such column family.
        """
        return self.raft_records(REGION_STATE_PREFIX, REGION_STATE_END)

    def raft_records(self, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over `[lower, upper)` of the raft CF; raise SourceError if that CF is missing."""
        if self.damage.has_lost_regions:
            return iter(())
        return self.records("raft", lower, upper)

    def records(self, family: str, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of a column family in `[lower, upper)`; meant for metadata.

        Raise SourceError if the column family does not exist, and CorruptionError if a record is
        larger than 1 MiB.
        """
        self.require(family)
        with self._locating_crash():
            yield from self._inspector.records(family, lower, upper)

    def missing(self, family: str, keys: Sequence[bytes]) -> tuple[bytes, ...]:
        """Return those of `keys` that do not exist in a column family of the snapshot."""
        with self._locating_crash():
            return self._inspector.missing(family, keys)


def _pinned(
    layout: StoreLayout,
    options: SourceOptions,
    is_cancelled: Callable[[], bool],
    replayer: Replayer,
) -> StoreSnapshot:
    kind = StoreSnapshot
    if layout.at_rest is not None:
        from bkctl.store.snapshot.encrypted_snapshot import EncryptedSnapshot

        kind = EncryptedSnapshot
    with _advising(layout, options), sparing_volume(layout.db_dir):
        return kind(
            layout,
            options.work_dir,
            is_cancelled,
            point_in_time=options.point_in_time,
            salvages=options.salvages,
            rebuilds=options.rebuilds,
            read_limit=options.read_limit,
            priority=options.priority,
            jobs=options.jobs,
            cache=options.cache if options.cache and options.cache.folder else None,
            on_prepared=replayer.prepared,
            on_captured=replayer.captured,
        )


@contextlib.contextmanager
def _advising(layout: StoreLayout, options: SourceOptions) -> Iterator[None]:
    """Append the recovery options to a CorruptionError about CURRENT or the MANIFEST."""
    try:
        yield
    except CorruptionError as e:
        named = re.match(
            rf"{re.escape(str(layout.db_dir))}/(?:titandb/)?(CURRENT|MANIFEST)", str(e)
        )
        if named is None or options.salvages:
            raise
        if named.group(1) == "CURRENT":
            raise e.advising(WITH_NEWEST_MANIFEST) from None
        raise type(e)(
            str(e), remedy=f"to read the store without this file, use {REBUILD_OPTIONS}"
        ) from None


def _close_dictionaries(layout: StoreLayout) -> None:
    if layout.at_rest is not None:
        layout.at_rest.close()
