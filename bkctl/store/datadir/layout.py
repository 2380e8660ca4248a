"""Locate a store's files and check that bkctl supports its layout.

The relevant contents of a TiKV data directory:

    data directory/
      db/                  the KV RocksDB: CURRENT, MANIFEST-*, OPTIONS-*, *.sst, *.log
        titandb/           Titan's *.blob files (`bkctl.store.titan`)
      file.dict key.dict   dictionaries for encryption at rest (`bkctl.store.encryption`)
      tablets/             one RocksDB per Region (partitioned engine), not supported
      raft/ raft-engine/ snap/ import/   not read by this package

Any other directory that contains a CURRENT file or a MANIFEST is treated as a RocksDB directory.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import (
    AccessError,
    CorruptionError,
    DamagedStoreError,
    MissingStoreError,
    SourceError,
    UnsupportedStoreError,
)
from bkctl.process.files.reads import exists, is_dir, list_names, names_if_any
from bkctl.process.files.small import read_small
from bkctl.process.host.host_errors import from_readable_stores, read_failure
from bkctl.store.datadir.damage import WITH_NEWEST_MANIFEST
from bkctl.store.datadir.open_and_link import is_open, reading
from bkctl.store.datadir.tikv_config import read_tikv_config

if TYPE_CHECKING:
    from bkctl.store.encryption.dictionary import AtRest

_TITAN = "titandb"
_DICTIONARIES = ("file.dict", "key.dict")
# An OPTIONS file has about 10 kB per column family.
_MAX_OPTIONS = 16 << 20


class StoreLayout(Struct, frozen=True):
    """The locations of a store's RocksDB files and write-ahead log (WAL).

    - `db_dir`: the directory that contains the CURRENT file.
    - `wal_dir`: the directory that contains the WAL files.
    - `recycles_wal`: whether RocksDB is configured to overwrite and reuse old WAL files.
    - `configured_wal_dir`: another existing WAL directory that the OPTIONS file names, if any.
      Whichever of the two WAL directories has the live WAL files is used.
    - `is_wal_dir_given`: whether the user specified `wal_dir`.
    - `at_rest`: the source of the files' encryption keys, or None if no file is encrypted.
    - `options`: the text of the newest OPTIONS file, or "".
    - `repairs`: a message for each corrupt file that was worked around.
    - `configured_titan_dir`: the directory that `rocksdb.titan.dirname` names, if it applies.
    """

    db_dir: Path
    wal_dir: Path
    recycles_wal: bool
    configured_wal_dir: Path | None = None
    is_wal_dir_given: bool = False
    at_rest: AtRest | None = None
    options: str = ""
    repairs: tuple[str, ...] = ()
    configured_titan_dir: Path | None = None

    @property
    def titan_dir(self) -> Path:
        """The directory of Titan's files, if there are any."""
        return self.configured_titan_dir or self.db_dir / _TITAN


def locate(
    path: Path,
    wal_dir: Path | None = None,
    master_key: Path | None = None,
    warn: Callable[[str], None] = lambda message: None,
    *,
    salvages: bool = False,
) -> StoreLayout:
    """Find the database and write-ahead log (WAL) directories of the store at `path`.

    `path` is a TiKV data directory or a RocksDB directory. `wal_dir` overrides the WAL directory,
    which is otherwise the database directory or the one named in the newest OPTIONS file.
    `master_key` is the key file of an encrypted store, and `warn` is called if other users can read
    or change a master key file. With `salvages`, CURRENT may be missing, and the OPTIONS file,
    TiKV's configuration and `file.dict` may be corrupt.

    Raise SourceError if `path` is not a RocksDB database that bkctl can read. Raise CorruptionError
    if the encryption dictionaries are corrupt.
    """
    try:
        if not is_dir(path):
            remedy = "specify the TiKV data directory or its db/ subdirectory"
            if exists(path):
                raise SourceError(f"{path}: not a directory", remedy=remedy)
            raise MissingStoreError(f"{path}: no such directory", remedy=remedy).named(path)
        return _locate(path, wal_dir, [] if salvages else None, master_key, warn)
    except OSError as e:
        raise read_failure(f"{e.filename or path}:", e) from None


def newest_options(db_dir: Path) -> tuple[int, str]:
    """Return the number and name of a RocksDB's newest OPTIONS file, or (0, "") if it has none."""
    names = list_names(db_dir)
    found = (re.fullmatch(r"OPTIONS-(\d+)", name) for name in names)
    return max(((int(match.group(1)), match.group()) for match in found if match), default=(0, ""))


def is_encrypted(path: Path) -> bool:
    """Return whether the TiKV data directory or RocksDB directory `path` is encrypted at rest.

    One encrypted file is enough. No master key is needed. Raise CorruptionError or SourceError if
    TiKV's encryption dictionaries cannot be read.
    """
    with reading(path):
        at_rest = _open_dictionaries(db_dir_of(path), None, lambda message: None)
    if at_rest is not None:
        at_rest.close()
    return at_rest is not None


def is_in_use(path: Path) -> bool:
    """Return whether a process has the TiKV data directory or RocksDB directory `path` open."""
    with reading(path):
        return is_open(db_dir_of(path))


def any_in_use(paths: Sequence[Path]) -> bool:
    """Return whether a process has any of the stores open."""
    try:
        return any(from_readable_stores(is_in_use, paths))
    except AccessError:
        return True  # This is the safe answer, and opening the stores reports the error.


def stores_in(path: Path) -> list[Path]:
    """Return the TiKV data directories that are direct children of `path`, in sorted order.

    Return an empty list if `path` is itself a store.
    """
    try:
        if _is_database(path) or exists(path / "db"):
            return []
        return sorted(each for each in path.iterdir() if _is_data_directory(each))
    except OSError:
        return []  # Opening `path` as a store reports the error.


def db_dir_of(path: Path) -> Path:
    """Return the RocksDB directory of the TiKV data directory or RocksDB directory `path`."""
    if exists(path / "CURRENT"):
        return path
    return path if _is_database(path) and not _is_data_directory(path) else path / "db"


def _is_database(path: Path) -> bool:
    """Return whether `path` is a RocksDB directory, even one without CURRENT and MANIFEST."""
    return exists(path / "CURRENT") or any(
        re.fullmatch(r"(MANIFEST|OPTIONS)-\d+|IDENTITY", name) for name in names_if_any(path)
    )


def _locate(
    path: Path,
    wal_dir: Path | None,
    repairs: list[str] | None,
    master_key: Path | None,
    warn: Callable[[str], None],
) -> StoreLayout:
    db_dir = db_dir_of(path)
    if not exists(db_dir / "CURRENT") and (repairs is None or not _is_database(db_dir)):
        if _is_database(db_dir):
            raise DamagedStoreError(f"{db_dir}: the store's CURRENT file is missing").advising(
                WITH_NEWEST_MANIFEST
            )
        if is_dir(path / "tablets"):
            raise SourceError(
                f"{path}: cannot read a partitioned store (tablets/), in which each Region is a "
                "separate RocksDB; back it up through the running cluster with br"
            )
        problem = "not a RocksDB directory (no CURRENT file)"
        near = next(filter(_is_data_directory, [path.parent, *sorted(path.iterdir())]), None)
        directory_to_use = (
            "the TiKV data directory or its db/ subdirectory" if near is None else f"{near}"
        )
        raise SourceError(f"{path}: {problem}; specify {directory_to_use}")
    at_rest = _open_dictionaries(db_dir, master_key, warn, repairs)
    try:
        options = _newest_options(db_dir, at_rest, is_checked=repairs is None)
    except CorruptionError as e:
        # Unless `file.dict` is corrupt, the error is in `key.dict`, which all files need.
        if repairs is None or at_rest is None or not at_rest.is_salvaged:
            raise
        options = ""
        repairs.append(f"{e}; the OPTIONS file is ignored")
    if repairs is not None and options and "[DBOptions]" not in options:
        repairs.append(f"{db_dir / newest_options(db_dir)[1]}: the file is corrupt, and is ignored")
    titan_dir = _configured_titan_dir(db_dir, salvages=repairs is not None)
    if titan_dir:
        _warn_if_foreign(db_dir, titan_dir, "Titan directory", f"link it to {_TITAN} there", warn)
    rest = at_rest, options, tuple(repairs or ()), titan_dir
    recycles = _recycles(options)
    if wal_dir is None:
        configured = _configured_wal_dir(db_dir, options)
        if configured and not has_wal_files(db_dir):
            _warn_if_foreign(db_dir, configured, "WAL", "specify --wal-dir", warn)
        return StoreLayout(db_dir, db_dir, recycles, configured, False, *rest)
    if not is_dir(wal_dir):
        raise SourceError(
            f"{wal_dir}: no such directory; set --wal-dir to the directory of the write-ahead logs"
        )
    return StoreLayout(db_dir, wal_dir, recycles, None, True, *rest)


def has_wal_files(folder: Path) -> bool:
    """Return whether a directory exists, and has any of RocksDB's write-ahead logs."""
    return any(re.fullmatch(r"\d+\.log", name) for name in names_if_any(folder))


def _warn_if_foreign(
    db_dir: Path, folder: Path, what: str, remedy: str, warn: Callable[[str], None]
) -> None:
    config = read_tikv_config(db_dir, [])
    if config is not None and config.is_foreign(folder):
        warn(
            f"{db_dir}: the store has been moved, and bkctl assumes that its {what} is still "
            f"{folder}; if that is another store's, {remedy}"
        )


def _is_data_directory(path: Path) -> bool:
    try:
        return _is_database(path / "db")
    except PermissionError:  # Other users' directories, such as lost+found, lie beside stores.
        return False


def _open_dictionaries(
    db_dir: Path,
    master_key: Path | None,
    warn: Callable[[str], None],
    repairs: list[str] | None = None,
) -> AtRest | None:
    """Open the store's encryption dictionaries; return None if no file is encrypted."""
    folder = next((f for f in (db_dir.parent, db_dir) if _has_dictionaries(f)), None)
    if folder is None:
        return None
    from bkctl.store.encryption.dictionary import AtRest

    at_rest = AtRest(folder, db_dir, master_key, warn, repairs=repairs)
    if at_rest.encrypts:
        return at_rest
    at_rest.close()
    return None


def _has_dictionaries(folder: Path) -> bool:
    return any(exists(folder / name) for name in _DICTIONARIES)


def _newest_options(db_dir: Path, at_rest: AtRest | None, *, is_checked: bool) -> str:
    number, name = newest_options(db_dir)
    if not number:
        return ""
    path = db_dir / name
    if at_rest is None:
        return read_small(path, _MAX_OPTIONS).decode("utf-8", "replace")
    text = at_rest.read_small(path, _MAX_OPTIONS).decode("utf-8", "replace")
    if is_checked and "[DBOptions]" not in text:
        raise CorruptionError(
            f"{path}: not a valid OPTIONS file after decryption with its entry in {at_rest.path}: "
            "one of the two files is corrupt, or they were copied at different times"
        )
    return text


def _recycles(options: str) -> bool:
    match = re.search(r"^\s*recycle_log_file_num=(\d+)", options, re.MULTILINE)
    return match is not None and int(match.group(1)) > 0


def _configured_wal_dir(db_dir: Path, options: str) -> Path | None:
    """Return the WAL directory named in the OPTIONS file if it exists and is a separate one."""
    match = re.search(r"^\s*wal_dir=(\S.*?)\s*$", options, re.MULTILINE)
    if match is None:
        return None
    configured = db_dir / match.group(1)
    if is_dir(configured):
        # RocksDB 6.4 names the database's own directory. If the store was copied, that path may
        # now hold the original or another store, whose WAL does not belong to these SST files.
        return None if configured.samefile(db_dir) or _is_database(configured) else configured
    # RocksDB always keeps a current WAL file, and after a move its OPTIONS still name the old path.
    if configured.name == db_dir.name or has_wal_files(db_dir):
        return None
    raise SourceError(
        f"{db_dir}: the store's write-ahead logs are kept in {configured}, which does not exist; "
        "specify their directory with --wal-dir (an empty directory if there are none)"
    )


def _configured_titan_dir(db_dir: Path, *, salvages: bool) -> Path | None:
    """Return the directory in `rocksdb.titan.dirname`, unless a moved store has its own titandb."""
    config = read_tikv_config(db_dir, [])
    if config is None or not config.titan_dir:
        return None
    configured = config.relocate(config.titan_dir)
    has_own = bool(names_if_any(db_dir / _TITAN))
    if has_own and config.is_foreign(configured):
        return None
    if is_dir(configured):
        return configured
    if config.has_titan and not (has_own or salvages):
        raise UnsupportedStoreError(
            f"{db_dir}: the store's Titan files are kept in {configured} (rocksdb.titan.dirname), "
            f"which does not exist; copy or link them to {db_dir / _TITAN}"
        )
    return None
