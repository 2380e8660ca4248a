"""A store made ready for many readers: located, pinned, its logs flushed, its identity known.

RocksDB opens it in other processes only: what is wrong with a store does not end this one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.column_families import require_families
from bkctl.store.datadir.last_write import last_write
from bkctl.store.datadir.layout import StoreLayout, locate
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL, StoreIdent, parse_store_ident
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.format.manifest import LiveFile
from bkctl.store.format.version_state import Lineage, Span
from bkctl.store.snapshot.damaged_files import LostKeys, heal, lost_values
from bkctl.store.snapshot.probe_process import (
    REGION_STATE_END,
    REGION_STATE_PREFIX,
    Inspector,
    StoreCrashError,
)
from bkctl.store.snapshot.snapshot import PinnedView
from bkctl.store.snapshot.wal_replay import flush_logs

# What brings a pinned view up to date before anything is read of it.
#
# A store's newest writes are in its logs. Whoever replays them into the view does so in a process
# of its own, as RocksDB may crash on them.


class Replayer:
    """Replays logs into one view: the store's own write-ahead logs, and nothing else.

    It is started, told of the view, and asked to replay; closed in any case. One that `is_led` is
    asked to replay by whoever leads several of them, with their views.

    Raises CorruptionError for logs that are damaged, SourceError for what cannot be read,
    StorageError where the view has no room.
    """

    is_led = False

    def __init__(self, is_cancelled: Callable[[], bool]) -> None:
        self._is_cancelled = is_cancelled

    def start(self, layout: StoreLayout) -> None:
        """Look where logs are, and start its process before there are descriptors to inherit.

        Most stores that are down cleanly need no process.
        """

    def pinned(self, view: PinnedView) -> None:
        """Told as soon as the view is pinned, so that other logs can be pinned at once."""

    def has_work(self, view: PinnedView) -> bool:
        """Whether there is anything to replay."""
        return view.has_wal

    def replay(self, folder: Path, source: Path) -> None:
        """Replay all there is into SST files of `folder`; `source` is the store, for messages."""
        flush_logs(folder, source, self._is_cancelled)

    def close(self) -> None:
        """End its process; may be called twice."""


def _unheard(message: str) -> None:
    """Nobody is to be warned."""


class SourceOptions(Struct, frozen=True):
    """How to open a store: `work_dir` takes the temporary view, `wal_dir` holds the logs.

    `point_in_time` takes what lies before a damage in the MANIFEST's or the log's tail, as TiKV
    would; without it such damage is an error. `api_version` overrides the
    store's own. `raft_log` says how far the raft log is applied, `raft_dir` where it is if not
    beside the kv store (`bkctl.cluster.replayed_store`).

    `master_key` is the file of the key of a store that is encrypted at rest, None for the one that
    TiKV's own configuration names; `warn` is told of one that is not safe.

    With `salvages`, damaged SST files are no error: `Source.lost` tells which keys they cost.
    `store_id` says which store it is if its own record of that is among them.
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
    warn: Callable[[str], None] = _unheard


class Source:
    """A context manager: one consistent view of a store, from here to the end of the block.

    `db_dir` is the view's folder, to be opened with `Database` in any process; `path` is the
    store's own database directory, `manifest` its MANIFEST, for messages. `is_live` is whether
    another process had the store open when it was pinned, `lineage` what it was then.
    `unknown_files` are SST files in the store that its MANIFEST never mentions, `blob_files` those
    of values that Titan keeps beside them. `lost` are the keys that damaged files cost, where that
    is no error.
    """

    place = ""
    """Where the store is, if not on this machine."""
    lost: tuple[LostKeys, ...] = ()

    def __init__(
        self,
        options: SourceOptions,
        is_cancelled: Callable[[], bool] = lambda: False,
        replayer: Replayer | None = None,
    ) -> None:
        """Pin the store and read who it is; `replayer` replays its logs.

        Raises SourceError for what cannot be read, CorruptionError for what is damaged,
        StorageError where the temporary view has no room, CancelledError once `is_cancelled`.
        """
        layout = self._layout = locate(
            options.path, options.wal_dir, options.master_key, options.warn
        )
        self.options = options
        self._replayer = replayer or Replayer(is_cancelled)
        # Both are started before there are descriptors to be inherited.
        self._inspector = Inspector(is_cancelled)
        try:
            self._replayer.start(layout)
            self._view = _pinned(layout, options, is_cancelled)
        except BaseException:
            self._inspector.close()
            self._replayer.close()
            _close_dictionaries(layout)
            raise
        view = self._view
        self.db_dir, self.path, self.manifest = view.db_dir, view.source, view.manifest
        self.is_live, self.lineage = view.is_live, view.lineage
        self.unknown_files, self.blob_files = view.unknown_files, view.blob_files
        try:
            if options.salvages:
                self.lost = (*heal(view), *lost_values(view.lost_blobs))
            self._replayer.pinned(view)
            if not self._replayer.is_led:
                if self._replayer.has_work(view):
                    with view.replaying() as folder:
                        self._replayer.replay(folder, self.path)
                self._identify()
        except BaseException:
            self.close()
            raise

    def _identify(self) -> None:
        """Read who the store is, once its logs are replayed."""
        self._replayer.close()
        with self._naming_the_file():
            facts = self._inspector.open(self._view.db_dir, self.path)
        self.families, self.last_sequence = facts.families, facts.last_sequence
        self._has_regions = facts.has_regions
        ident = facts.ident
        self.ident = StoreIdent() if ident is None else parse_store_ident(ident, self.path)
        self._find_api_version(self.options.api_version)

    @contextlib.contextmanager
    def _naming_the_file(self) -> Iterator[None]:
        """Where RocksDB crashes within the block, find out on which file, as far as can be seen."""
        try:
            yield
        except StoreCrashError as crash:
            # Loaded for this alone: it brings numpy.
            from bkctl.sst.check.validation import check_outline

            for file in self.live_files():
                try:
                    with self.open_live(file) as reader:
                        check_outline(reader, str(self.path / file.name))
                except CorruptionError as e:
                    raise CorruptionError(f"{e} ({str(crash).partition(': ')[2]})") from None
            raise

    def _find_api_version(self, given: int | None) -> None:
        """Find how raw pairs are laid out, of which the store's record tells only a part."""
        self.is_ttl_known = True
        if given is None and self.ident.api_version == API_V1:
            config = read_tikv_config(self.path)
            self.is_ttl_known = config is not None
            given = API_V1TTL if config is not None and config.enable_ttl else API_V1
        if given is not None:
            self.ident = replace(self.ident, api_version=given)

    def __enter__(self) -> Source:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def rest(self) -> None:
        """Say that no more is to be asked for now, so that nothing is kept for it."""
        self._inspector.rest()

    def close(self) -> None:
        """Let the store go; may be called twice."""
        self._replayer.close()
        self._inspector.close()
        self._view.close()
        _close_dictionaries(self._layout)

    @property
    def written_at(self) -> float:
        """When its files were written to last, in unix seconds; 0 where that cannot be told."""
        return last_write(self.path)

    def moves_since(self, then: Lineage) -> list[Span] | None:
        return self.lineage.moves_since(then, self._view.edits)

    def live_files(self) -> tuple[LiveFile, ...]:
        """The SST files that make up the view, those that its logs were flushed into included."""
        return self._view.state.live_files

    def without(self, files: Iterable[LiveFile]) -> Path:
        """A folder to open with `Database`, in any process, that shows all but these files.

        Raises StorageError where it cannot be written.
        """
        return self._view.narrow(files)

    def add_file(self, name: str, content: Iterable[bytes]) -> Path:
        """Keep a file for workers as long as the view: in memory if the store is encrypted.

        Raises StorageError where there is no room.
        """
        return self._view.add_file(name, content)

    @property
    def is_encrypted(self) -> bool:
        """Whether the store has files that are encrypted at rest."""
        return self._layout.at_rest is not None

    def open_live(self, file: LiveFile) -> FileReader:
        """Open a file of the view to read its plain bytes; StorageError."""
        return self._view.open_copy(self.db_dir / file.name)

    def open_file(self, path: Path) -> FileReader:
        """Open any file of the store's own, pinned or not, to read its plain bytes.

        Raises StorageError where it cannot be opened, SourceError where its key cannot be had.
        """
        at_rest = self._layout.at_rest
        return FileReader(path) if at_rest is None else at_rest.open(path)

    def require(self, *families: str) -> None:
        """Raise SourceError, by name, for a column family that the store does not have."""
        require_families(self.path, self.families, families)

    def has_region_records(self) -> bool:
        """Whether the store has a record of any region, as TiKV's have."""
        return self._has_regions

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        """The store's own region records, out of its `raft` family; SourceError without one."""
        return self.raft_records(REGION_STATE_PREFIX, REGION_STATE_END)

    def raft_records(self, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The records `[lower, upper)` of the family `raft`; SourceError without one."""
        return self.records("raft", lower, upper)

    def records(self, family: str, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The records `[lower, upper)` of a family, small ones; SourceError without the family."""
        self.require(family)
        with self._naming_the_file():
            yield from self._inspector.records(family, lower, upper)

    def missing(self, family: str, keys: Sequence[bytes]) -> tuple[bytes, ...]:
        """Tell which of `keys` a column family of the view does not show."""
        with self._naming_the_file():
            return self._inspector.missing(family, keys)


def _pinned(
    layout: StoreLayout, options: SourceOptions, is_cancelled: Callable[[], bool]
) -> PinnedView:
    how = {"point_in_time": options.point_in_time, "salvages": options.salvages}
    if layout.at_rest is None:
        return PinnedView(layout, options.work_dir, **how)
    from bkctl.store.snapshot.encrypted_snapshot import EncryptedView

    return EncryptedView(layout, options.work_dir, is_cancelled, **how)


def _close_dictionaries(layout: StoreLayout) -> None:
    if layout.at_rest is not None:
        layout.at_rest.close()
