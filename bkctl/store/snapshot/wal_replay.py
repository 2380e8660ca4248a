"""Replay write-ahead logs into SST files in a subprocess."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from bkctl.errors import CorruptionError
from bkctl.process.files.reads import is_dir
from bkctl.process.host.host_errors import rocksdb_host_failure, rocksdb_message
from bkctl.process.workers.helper import Helper, HelperDiedError
from bkctl.store.datadir.read_policy import begin_reading
from bkctl.store.datadir.snapshot_files import is_encrypted_snapshot
from bkctl.store.snapshot.probe_process import reader_death_error
from bkctl.store.titan.manifest import FOLDER
from bkctl.store.titan.merge_rewrite import is_merge_failure, merge_rewrite_error
from bkctl.user_data import private

FLUSH_BUFFER = 16 << 20
"""The memtable size in bytes at which a column family is flushed to an SST file."""


def flush_logs(
    db_dir: Path, source: Path, is_cancelled: Callable[[], bool] = lambda: False
) -> None:
    """Replay the WAL of the store snapshot in `db_dir` into new SST files, using a subprocess.

    `source` is the store's path for messages. Do nothing for an encrypted snapshot, which replays
    its WAL itself. Raise CorruptionError if replay fails, and TempSpaceError if there is no space.
    """
    if is_encrypted_snapshot(db_dir):
        return
    with LogFlusher(source, is_cancelled) as flusher:
        flusher.flush(db_dir)


class LogFlusher:
    """A context manager for a subprocess that replays WAL files on request."""

    def __init__(self, source: Path, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        """Prepare the subprocess; `source` is the store's directory, for messages."""
        self._source = source
        self._helper = Helper(_Flusher, "flush", is_cancelled)

    def __enter__(self) -> LogFlusher:
        # Start now, so that it does not inherit the locks of directories created later.
        self._helper.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._helper.close()

    def flush(self, db_dir: Path) -> None:
        """Replay the WAL files in `db_dir` into SST files in the same directory.

        Memory is bounded by the write buffers, not by the WAL size. The files have already been
        validated (`bkctl.store.format.wal_checks`), so any replay failure raises CorruptionError.
        Raise TempSpaceError if there is no space.
        """
        try:
            for _ in self._helper.ask((db_dir, self._source)):
                pass
        except HelperDiedError as e:
            if e.is_crash:
                raise reader_death_error(self._source, e) from None
            raise e.reader_error(
                f"{self._source}: the process that replays the write-ahead log ended "
                f"unexpectedly: {e}"
            ) from None


def flush_logs_in_process(db_dir: Path, source: Path) -> None:
    """Replay the WAL files in `db_dir` into SST files, without starting a subprocess.

    A corrupt WAL can crash RocksDB, and with it the calling process.
    """
    _flush(db_dir, source)


class _Flusher:
    """Runs in a subprocess and, for each request, replays a store snapshot's WAL into SST files."""

    def __call__(self, request: tuple[Path, Path]) -> tuple[object, ...]:
        _flush(*request)
        return ()


def _flush(db_dir: Path, source: Path) -> None:
    # Imported late, as only the subprocess needs RocksDB.
    from rocksdict import DBRecoveryMode, Options, Rdict

    from bkctl.store.db.rocksdb_options import rocksdb_options

    is_direct = begin_reading(db_dir).policy.is_direct

    def options() -> Options:
        result = rocksdb_options(is_direct=is_direct)
        result.set_disable_auto_compactions(True)
        result.set_write_buffer_size(FLUSH_BUFFER)
        result.set_wal_recovery_mode(DBRecoveryMode.absolute_consistency())
        return result

    try:
        names = Rdict.list_cf(str(db_dir))
        db = Rdict(str(db_dir), options(), column_families={name: options() for name in names})
        for name in names:
            (db if name == "default" else db.get_column_family(name)).flush(True)
        db.close()
    except Exception as e:  # rocksdict raises nothing narrower
        text = rocksdb_message(e)
        if failure := rocksdb_host_failure(text, source, db_dir):
            raise failure from None
        if is_merge_failure(text):
            raise merge_rewrite_error(source) from None
        text = text.replace(str(db_dir), str(source))
        if "blob index" in text and not is_dir(db_dir / FOLDER):
            text += (
                "; the WAL refers to values in blob files, but the store has no titandb directory"
            )
        raise CorruptionError(
            f"{source}: the write-ahead log cannot be replayed: {private(text)}"
        ) from None
