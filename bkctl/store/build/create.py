"""Create a RocksDB directory by ingesting SST files, without reading or writing any record.

    directory/
      CURRENT MANIFEST-* *.sst *.log    as written by RocksDB
      OPTIONS-*                         written by bkctl, readable by RocksDB 6.29 and later

The files are moved in unchanged. RocksDB opens a moved file to sync it but does not write to it:
the sequence number assigned at ingestion is stored in the MANIFEST. The files may therefore be hard
links to files that must not change.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import closing, nullcontext
from pathlib import Path

from msgspec import Struct
from rocksdict import IngestExternalFileOptions, Options, Rdict

from bkctl.errors import BkctlError, CorruptionError, StorageError, seen_from
from bkctl.process.files.access import FOLDER_MODE
from bkctl.process.files.reads import IO_ERRNOS, exists
from bkctl.process.files.sync import sync_directory_at
from bkctl.process.host.host_errors import rocksdb_message
from bkctl.process.shortage import (
    SHORTAGE_ERRNOS,
    os_error_reason,
    shortage_in_message,
    write_error_advice,
)
from bkctl.store.format.wal_files import matching_files
from bkctl.user_data import private

TIKV_FAMILIES = ("default", "lock", "write", "raft")
_OPEN_FILES = 64
# Prefixes of RocksDB errors that are caused by the file itself: no entries, unknown codec, etc.
_BAD_FILE = ("Corruption: ", "Invalid argument: ", "Not implemented: ")
_LIBRARY_FILES = ("rocksdict-config.json", "LOG")
# The OPTIONS file of a newer RocksDB contains options that older versions reject. Options not
# listed here keep their defaults. Levels are sized from the last level up, as in TiKV.
_OPTIONS_HEAD = """\
[Version]
  rocksdb_version=6.29.0
  options_file_version=1.1

[DBOptions]
  create_if_missing=false
"""
_FAMILY_OPTIONS = """
[CFOptions "{name}"]
  compression=kLZ4Compression
  bottommost_compression=kZSTD
  level_compaction_dynamic_level_bytes=true

[TableOptions/BlockBasedTable "{name}"]
  format_version=5
  checksum=kCRC32c
"""


class RefusedFile(Struct, frozen=True):
    """An SST file that RocksDB refused to ingest.

    - `shown_name`: the file's name for error messages.
    - `what`: RocksDB's reason for refusing the file.
    """

    shown_name: str
    what: str


class NewStore:
    """A new RocksDB database that is being built by ingesting SST files.

    Use it as a context manager, which closes the database. The column families in `families` are
    created in addition to TiKV's own. The directory is a usable store only after `finish`.
    """

    def __init__(self, path: Path, families: Iterable[str] = ()) -> None:
        """Create an empty RocksDB database in the new directory `path`.

        `families` are column families to create in addition to TiKV's own. Raise StorageError on
        failure.
        """
        self.path = path
        self.families = tuple(dict.fromkeys([*TIKV_FAMILIES, *families]))
        options = {name: _options() for name in self.families}
        try:
            path.mkdir(FOLDER_MODE)
        except OSError as e:
            raise StorageError(
                f"{path}: cannot create the store directory ({os_error_reason(e)}); check the "
                "permissions and free space of its parent directory"
            ) from None
        try:
            self._db: Rdict | None = Rdict(
                str(path), _options(creating=True), column_families=options
            )
        except Exception as e:  # noqa: BLE001 - rocksdict raises nothing narrower
            raise self._error(e) from None

    def __enter__(self) -> NewStore:
        return self

    def __exit__(self, *exc: object) -> None:
        self._close()

    def ingest(self, family: str, paths: Sequence[Path]) -> None:
        """Move SST files into a column family; for duplicate keys, the later call wins.

        Raise CorruptionError if RocksDB rejects a file as invalid, StorageError for other failures.
        """
        db = self._opened()
        options = IngestExternalFileOptions()
        options.set_move_files(True)
        handle = db if family == "default" else db.get_column_family(family)
        try:
            with nullcontext() if handle is db else closing(handle):
                handle.ingest_external_file([str(path) for path in paths], options)
        except Exception as e:  # noqa: BLE001 - rocksdict raises nothing narrower
            raise self._error(e, _BAD_FILE) from None

    def finish(self) -> None:
        """Close the new database and make its directory usable as a TiKV store.

        Remove the extra files of rocksdict (the Python binding of RocksDB), write an OPTIONS file
        that older RocksDB versions accept, and sync the directory. Raise StorageError on failure.
        """
        self._close()
        try:
            for name in _LIBRARY_FILES:
                (self.path / name).unlink(missing_ok=True)
            self._replace_options()
            sync_directory_at(self.path)
        except OSError as e:
            raise StorageError(
                f"{e.filename or self.path}: cannot be written while creating the store "
                f"({os_error_reason(e)}){write_error_advice(e)}"
            ) from None

    def _opened(self) -> Rdict:
        if self._db is None:
            raise ValueError(f"cannot use the new store {self.path}: it is closed")
        return self._db

    def _close(self) -> None:
        db, self._db = self._db, None
        try:
            if db is not None:
                db.close()
        except Exception as e:  # noqa: BLE001 - rocksdict raises nothing narrower
            raise self._error(e) from None

    def _replace_options(self) -> None:
        written = sorted(matching_files(self.path, "OPTIONS-*"))
        for path in written[:-1]:
            path.unlink()
        for path in written[-1:]:
            with path.open("w", encoding="utf-8") as file:
                file.write(options_text(self.families))
                file.flush()
                os.fsync(file.fileno())

    def _error(
        self, error: Exception, corruption: tuple[str, ...] = ("Corruption: ",)
    ) -> BkctlError:
        text = rocksdb_message(error)
        is_io = any(os.strerror(each) in text for each in IO_ERRNOS | SHORTAGE_ERRNOS)
        if text.startswith(corruption) and not is_io:
            return CorruptionError(f"{self.path}: {private(text)}")
        if shortage := shortage_in_message(text):
            return StorageError(f"{self.path}: cannot create the store: {shortage}")
        return StorageError(
            f"{self.path}: cannot create the store: {text}; check space and "
            "permissions in that directory"
        )


def options_text(families: Iterable[str], *, tracks_wals: bool = False) -> str:
    """Return the content of an OPTIONS file for a store with these column families."""
    head = _OPTIONS_HEAD + ("  track_and_verify_wals_in_manifest=true\n" if tracks_wals else "")
    return head + "".join(_FAMILY_OPTIONS.format(name=_escaped(name)) for name in families)


def ingest_named(
    store: NewStore, family: str, named: Sequence[tuple[str, Path]]
) -> RefusedFile | None:
    """Ingest SST files into a column family of `store`, and report an invalid file by name.

    `named` holds the display name and the path of each file. Return the first file that RocksDB
    rejects, or None if all were ingested. Raise CorruptionError if the rejected file cannot be
    identified, and StorageError for other failures.
    """
    try:
        store.ingest(family, [path for _, path in named])
    except CorruptionError:
        # RocksDB does not name the bad file, so find it by ingesting one file at a time.
        for shown_name, path in named:
            if exists(path):
                try:
                    store.ingest(family, [path])
                except CorruptionError as e:
                    what = seen_from(e, store.path).removeprefix("Corruption: ")
                    what = what.replace(str(path), "the file")
                    return RefusedFile(shown_name, what)
        raise
    return None


def _options(*, creating: bool = False) -> Options:
    options = Options(raw_mode=True)
    # Compaction is left to the program that later uses the store.
    options.set_disable_auto_compactions(True)
    # This puts each backup of a chain in its own sorted level, instead of all in level 0.
    options.set_level_compaction_dynamic_level_bytes(False)
    if creating:
        options.create_if_missing(True)
        options.create_missing_column_families(True)
        options.set_error_if_exists(True)
        options.set_max_open_files(_OPEN_FILES)
        options.set_keep_log_file_num(1)
    return options


def _escaped(name: str) -> str:
    return name.replace("\\", "\\\\").replace("#", "\\#")
