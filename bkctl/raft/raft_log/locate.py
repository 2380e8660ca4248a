"""Finds a store's Raft log, and determines whether it is in Raft Engine or in RocksDB.

    data directory/
      raft-engine/      Raft Engine's files, TiKV's default
      raft/             a RocksDB (or raft-engine/ below it, if raftstore.raftdb-path is set alone)
      last_tikv.toml    the settings that TiKV last ran with; paths in it may be of another machine
      MIGRATING-RAFT    a path and "//": the log is being migrated from there to the other engine

Paths that last_tikv.toml places inside its data directory are resolved against the actual data
directory. Other paths are used only if the data directory has no Raft log. Source: TiKV's
src/config/mod.rs, components/tikv_util/src/config.rs (RaftDataStateMachine).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from bkctl.errors import DamagedStoreError, SourceError
from bkctl.process.host_errors import read_failure
from bkctl.raft.raft_log.log_file import Queue, parse_name
from bkctl.store.datadir.tikv_config import NAME, parse_settings

_MARKER = "MIGRATING-RAFT"
_MARKER_END = "//"


class EnginePlace(Struct, frozen=True):
    """The location of a Raft Engine log: its directory, and its spill directory if it has one."""

    folders: tuple[Path, ...]


class RocksPlace(Struct, frozen=True):
    """The location of a Raft log in RocksDB: its directory, and its WAL directory if configured."""

    path: Path
    wal_dir: Path | None


def find_raft_log(data_dir: Path, *, salvages: bool = False) -> EnginePlace | RocksPlace | None:
    """Return the location of the Raft log of the store in `data_dir`, or None if there is none.

    Raise SourceError if there are two Raft logs, or if last_tikv.toml cannot be read. With
    `salvages`, a corrupt last_tikv.toml is ignored.
    """
    settings = _Settings(data_dir, salvages=salvages)
    engine = next(filter(_has_engine, settings.engines()), None)
    rocks = next(filter(_has_rocksdb, settings.rocksdbs()), None)
    if engine is not None and rocks is not None:
        source = settings.migration_source()
        if source not in (engine, rocks):
            raise SourceError(
                f"{data_dir}: the store has two Raft logs, {engine} and {rocks}, and no {_MARKER} "
                "file that says which is current; specify the one that TiKV uses with --raft-dir "
                "(if TiKV 5 stopped while it switched engines, the one that it used before)"
            )
        engine, rocks = (engine, None) if source == engine else (None, rocks)
    if engine is not None:
        spill = settings.path("raft-engine", "spill-dir")
        return EnginePlace((engine,) if spill is None else (engine, spill))
    if rocks is not None:
        return RocksPlace(rocks, settings.path("raftdb", "wal-dir"))
    return None


def raft_log_at(folder: Path) -> EnginePlace | RocksPlace:
    """Return the location of the Raft log in `folder`; raise SourceError if there is none."""
    if _has_engine(folder):
        return EnginePlace((folder,))
    if _has_rocksdb(folder):
        return RocksPlace(folder, None)
    raise SourceError(
        f"{folder}: the directory contains no Raft log (*.raftlog files or a RocksDB); check "
        "--raft-dir, which must be the store's raft-engine/ or raft/ directory"
    )


class _Settings:
    """The path settings in a store's last_tikv.toml, if the file exists."""

    def __init__(self, data_dir: Path, *, salvages: bool) -> None:
        self._data_dir = data_dir
        path = data_dir / NAME
        self._settings: Mapping[str, object] = {}
        try:
            self._settings = parse_settings(path.read_text("utf-8"))
        except FileNotFoundError:
            pass
        except OSError as e:
            raise read_failure(f"{path}: TiKV's saved configuration", e) from None
        except ValueError as e:
            if salvages:
                return  # opening the store reports this as a repair
            raise DamagedStoreError(
                f"{path}: TiKV's saved configuration is not valid TOML: "
                f"{' '.join(str(e).split())}; move the file away, and specify the Raft log with "
                "--raft-dir"
            ) from None

    def path(self, section: str, name: str) -> Path | None:
        """Return a path from TiKV's saved configuration, or None if it is not set.

        The path is adjusted if the data directory has been moved.
        """
        configured = self._text(section, name)
        return None if configured is None else self._relocate(Path(configured))

    def engines(self) -> list[Path]:
        """Return the possible Raft Engine directories, most likely first."""
        usual = [self._data_dir / "raft-engine", self._data_dir / "raft" / "raft-engine"]
        return self._candidates(self.path("raft-engine", "dir"), usual)

    def rocksdbs(self) -> list[Path]:
        """Return the possible Raft RocksDB directories, most likely first."""
        return self._candidates(self.path("raftstore", "raftdb-path"), [self._data_dir / "raft"])

    def migration_source(self) -> Path | None:
        """Return the path of the Raft log to use if TiKV was migrating it to another engine.

        Return None if no migration was in progress.
        """
        try:
            configured = (self._data_dir / _MARKER).read_text("utf-8")
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError, ValueError):
            return None
        except OSError as e:
            raise read_failure(f"{self._data_dir / _MARKER}:", e) from None
        return (
            self._relocate(Path(configured.removesuffix(_MARKER_END)))
            if configured.endswith(_MARKER_END)
            else None
        )

    def _candidates(self, configured: Path | None, usual: list[Path]) -> list[Path]:
        if configured is None:
            return usual
        return (
            [configured, *usual]
            if configured.is_relative_to(self._data_dir)
            else [*usual, configured]
        )

    def _relocate(self, path: Path) -> Path:
        old = self._text("storage", "data-dir")
        if old is not None and path.is_relative_to(old):
            return self._data_dir / path.relative_to(old)
        return path

    def _text(self, section: str, name: str) -> str | None:
        values = self._settings.get(section)
        value = values.get(name) if isinstance(values, dict) else None
        return value if isinstance(value, str) and value else None


def _has_engine(folder: Path) -> bool:
    return any(
        file_id is not None and file_id.queue is Queue.APPEND
        for file_id in map(parse_name, _names(folder))
    )


def _has_rocksdb(folder: Path) -> bool:
    return "CURRENT" in _names(folder)


def _names(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as e:
        raise read_failure(f"{folder}: the directory that may have the Raft log", e) from None
