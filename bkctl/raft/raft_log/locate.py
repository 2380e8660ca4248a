"""Finds a store's Raft log, and determines whether it is in Raft Engine or in RocksDB.

    data directory/
      raft-engine/      Raft Engine's files, TiKV's default
      raft/             a RocksDB (or raft-engine/ below it, if raftstore.raftdb-path is set alone)
      last_tikv.toml    the settings that TiKV last ran with; paths in it may be of another machine
      MIGRATING-RAFT    a path and "//": the log is being migrated from there to the other engine

Paths that last_tikv.toml places inside its data directory are resolved against the actual data
directory. If that has moved, other paths may be those of another store, and are used only if the
data directory has no Raft log. Source: TiKV's src/config/mod.rs,
components/tikv_util/src/config.rs (RaftDataStateMachine).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec import Struct

from bkctl.errors import SourceError, UnsupportedStoreError
from bkctl.process.files.reads import is_dir, names_if_any, retried
from bkctl.process.host.host_errors import read_failure
from bkctl.raft.raft_log.files.log_file import Queue, parse_name
from bkctl.store.datadir.last_write import last_write
from bkctl.store.datadir.tikv_config import NAME, TikvConfig, read_config_in

_MARKER = "MIGRATING-RAFT"
_MARKER_END = "//"
_SPILL = "spill"


class EnginePlace(Struct, frozen=True):
    """The location of a Raft Engine log: its directory, and its spill directory if it has one."""

    folders: tuple[Path, ...]


class RocksPlace(Struct, frozen=True):
    """The location of a Raft log in RocksDB: its directory, and its WAL directory if configured."""

    path: Path
    wal_dir: Path | None


def find_raft_log(
    data_dir: Path, *, salvages: bool = False, warn: Callable[[str], None] = lambda message: None
) -> EnginePlace | RocksPlace | None:
    """Return the location of the Raft log of the store in `data_dir`, or None if there is none.

    Raise SourceError if there are two Raft logs, or if last_tikv.toml cannot be read. With
    `salvages`, a corrupt last_tikv.toml is ignored. `warn` gets the assumptions that were needed.
    """
    settings = _Settings(data_dir, salvages=salvages)
    config, raft = settings.config, data_dir / "raft"
    usual = data_dir / "raft-engine", raft / "raft-engine"
    engine = settings.choose(config.raft_engine_dir, usual, _has_engine, warn)
    rocks = settings.choose(config.raftdb_dir, (raft,), _has_rocksdb, warn)
    if engine is not None and rocks is not None:
        source = settings.migration_source()
        if source not in (engine, rocks):
            raise SourceError(
                f"{data_dir}: the store has two Raft logs, {engine} and {rocks}, and no {_MARKER} "
                "file that says which is current",
                remedy="specify the one that TiKV uses with --raft-dir (if TiKV 5 stopped while "
                "it switched engines, the one that it used before)",
            )
        engine, rocks = (engine, None) if source == engine else (None, rocks)
    if engine is not None:
        return settings.with_spill(engine, warn)
    if rocks is not None:
        return RocksPlace(rocks, settings.path(config.raftdb_wal_dir))
    return None


def raft_log_at(
    folder: Path,
    data_dir: Path,
    *,
    salvages: bool = False,
    warn: Callable[[str], None] = lambda message: None,
) -> EnginePlace | RocksPlace:
    """Return the location of the Raft log in `folder`; raise SourceError if there is none.

    The settings of the store in `data_dir` still name the spill directory.
    """
    if _has_engine(folder):
        return _Settings(data_dir, salvages=salvages).with_spill(folder, warn)
    if _has_rocksdb(folder):
        return RocksPlace(folder, None)
    raise SourceError(
        f"{folder}: the directory contains no Raft log (*.raftlog files or a RocksDB)",
        remedy="check --raft-dir, which must be the store's raft-engine/ or raft/ directory",
    )


class _Settings:
    """The path settings in a store's last_tikv.toml, if the file exists."""

    def __init__(self, data_dir: Path, *, salvages: bool) -> None:
        self._data_dir, self._salvages = data_dir, salvages
        # Opening the store reports an ignored file as a repair.
        found = read_config_in(data_dir, [] if salvages else None)
        self.config = found or TikvConfig(data_dir / NAME)

    def path(self, configured: str) -> Path | None:
        """Return the present location of a configured path, or None if it is not set."""
        return self.config.relocate(configured) if configured else None

    def choose(
        self,
        setting: str,
        usual: Sequence[Path],
        has_log: Callable[[Path], bool],
        warn: Callable[[str], None],
    ) -> Path | None:
        """Return the directory with the Raft log: the configured one, or a `usual` one."""
        configured = self.path(setting)
        if configured is None or not has_log(configured):
            return next(filter(has_log, usual), None)
        if not self.config.is_foreign(configured):
            return configured
        own = next(filter(has_log, usual), None)
        if own is not None and own.samefile(configured):
            return own
        # TiKV rewrites its configuration when the directory changes, and never uses the old one.
        if own is not None and last_write(own) < self.config.path.stat().st_mtime:
            raise UnsupportedStoreError(
                f"{self._data_dir}: the store has been moved, and has two Raft logs: {own}, which "
                f"looks stale, and the configured {configured}; specify one with --raft-dir"
            )
        warn(
            f"{self._data_dir}: the store has been moved, and bkctl assumes that its Raft log is "
            f"{own or configured}; confirm or correct that with --raft-dir"
        )
        return own or configured

    def with_spill(self, engine: Path, warn: Callable[[str], None]) -> EnginePlace:
        """Return the Raft Engine directory `engine` together with its spill directory."""
        spill, gathered = self.path(self.config.spill_dir), engine / _SPILL
        if spill is None:
            return EnginePlace((engine,))
        if is_dir(gathered):
            return EnginePlace((engine, gathered))
        if not (is_dir(spill) or self._salvages):
            raise SourceError(
                f"{spill}: the Raft log's spill directory (raft-engine.spill-dir) does not exist, "
                f"and can have the newest writes; copy or link it to {gathered}"
            )
        if self.config.is_foreign(spill):
            warn(
                f"{self._data_dir}: the store has been moved, and bkctl assumes that {spill} is "
                f"the spill directory of its Raft log; copy or link the right one to {gathered}"
            )
        return EnginePlace((engine, spill))

    def migration_source(self) -> Path | None:
        """Return the path of the Raft log to use if TiKV was migrating it to another engine.

        Return None if no migration was in progress.
        """
        try:
            configured = retried((self._data_dir / _MARKER).read_text, "utf-8")
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError, ValueError):
            return None
        except OSError as e:
            raise read_failure(f"{self._data_dir / _MARKER}:", e) from None
        return (
            self.path(configured.removesuffix(_MARKER_END))
            if configured.endswith(_MARKER_END)
            else None
        )


def _has_engine(folder: Path) -> bool:
    return any(
        file_id is not None and file_id.queue is Queue.APPEND
        for file_id in map(parse_name, _names(folder))
    )


def _has_rocksdb(folder: Path) -> bool:
    return "CURRENT" in _names(folder)


def _names(folder: Path) -> list[str]:
    try:
        return names_if_any(folder)
    except OSError as e:
        raise read_failure(f"{folder}: the directory that may have the Raft log", e) from None
