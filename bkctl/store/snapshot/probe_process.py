"""Query a store snapshot with RocksDB in a subprocess.

Corrupt files can crash RocksDB. A crash then ends only the subprocess, and the command receives an
error that names the store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from msgspec import Struct

from bkctl.errors import BkctlError, CorruptionError
from bkctl.process.workers.helper import Helper, HelperDiedError
from bkctl.store.datadir.store_ident import IDENT_KEY
from bkctl.user_data import private_key

if TYPE_CHECKING:
    from bkctl.store.db.database import Database

REGION_STATE_PREFIX, REGION_STATE_END = b"\x01\x03", b"\x01\x04"
"""The key range of a store's Region records in the raft CF."""

_BATCH_RECORDS = 1024
_BATCH_BYTES = 1 << 20
# A store's metadata records are a few hundred bytes, plus Region keys of a few KiB.
_MAX_VALUE = 1 << 20


class StoreFacts(Struct, frozen=True):
    """Basic metadata of a store snapshot.

    - `families`: the names of the column families.
    - `last_sequence`: RocksDB's sequence number of the newest record.
    - `ident`: TiKV's encoded StoreIdent record (cluster and store ID), or None if there is
      none.
    - `has_regions`: whether the store has at least one Region record.
    """

    families: tuple[str, ...]
    last_sequence: int
    ident: bytes | None
    has_regions: bool


class SnapshotInspector:
    """Queries one store snapshot through a subprocess that runs until `close`."""

    def __init__(self, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        """Start the subprocess, which loads RocksDB in the background; call `open` next."""
        self._helper = Helper(_RequestHandler, "inspector", is_cancelled)
        self._helper.start()
        self._db_dir = self._source = Path()

    def open(self, db_dir: Path, source: Path) -> StoreFacts:
        """Open a store snapshot and return its metadata; `source` is the store's path for messages.

        Raise CorruptionError if the snapshot is corrupt.
        """
        self._db_dir, self._source = db_dir, source
        (facts,) = self._ask(_RequestHandler.facts)
        return cast("StoreFacts", facts)

    def records(self, family: str, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records of a column family in `[lower, upper)`.

        Raise CorruptionError if the data is corrupt or a record is larger than 1 MiB.
        """
        for batch in self._ask(_RequestHandler.records, family, lower, upper):
            yield from batch

    def missing(self, family: str, keys: Sequence[bytes]) -> tuple[bytes, ...]:
        """Return those of `keys` that do not exist in a column family."""
        (found,) = self._ask(_RequestHandler.missing, family, tuple(keys))
        return cast("tuple[bytes, ...]", found)

    def size(self, family: str, lower: bytes, upper: bytes) -> int:
        """Scan a column family in `[lower, upper)`, and return the bytes of its keys and values."""
        return sum(self._ask(_RequestHandler.size, family, lower, upper))

    def rest(self) -> None:
        """Stop the subprocess without waiting; a later query starts a new one."""
        self._helper.close(wait=False)

    def close(self) -> None:
        """Stop the subprocess; safe to call twice."""
        self._helper.close()

    def _ask(self, query: Callable[..., Iterator[Any]], *args: object) -> Iterator[Any]:
        """Call a method of `_RequestHandler` in the subprocess, and yield its answers.

        RocksDB also aborts if an allocation fails, so a query that crashes before its first answer
        is repeated once. Corruption crashes it again.
        """
        may_repeat = True
        while True:
            try:
                for answer in self._helper.ask((self._db_dir, self._source, query, args)):
                    may_repeat = False
                    yield answer
            except HelperDiedError as e:
                if not (may_repeat and e.is_crash):
                    raise reader_death_error(self._source, e) from None
                may_repeat = False
            else:
                return


class StoreCrashError(CorruptionError):
    """Raised when RocksDB crashes on a store without identifying the corrupt file."""


def reader_death_error(source: Path, death: HelperDiedError) -> BkctlError:
    """Return the error to raise when the subprocess reading the store `source` has died."""
    if death.is_crash:
        return StoreCrashError(
            f"{source}: RocksDB crashed on the store ({death}): one of its files is corrupt or "
            "maliciously crafted; find it with sst_dump --command=verify"
        )
    return death.reader_error(
        f"{source}: the process that reads the store ended unexpectedly: {death}"
    )


def ask_reader[Request, Answer](
    make: Callable[[], Callable[[Request], Iterator[Answer]]],
    request: Request,
    source: Path,
    is_cancelled: Callable[[], bool],
) -> Iterator[Answer]:
    """Yield the answers to one request about the damaged store `source`, from a new subprocess.

    `make` is called in that subprocess, and returns the function that handles the request.
    """
    with closing(Helper(make, "salvage", is_cancelled)) as helper:
        try:
            yield from helper.ask(request)
        except HelperDiedError as e:
            raise reader_death_error(source, e) from None


def _has_regions(database: Database) -> bool:
    if "raft" not in database.families:
        return False
    return bool(database.scan("raft", REGION_STATE_PREFIX, REGION_STATE_END).take(1))


class _RequestHandler:
    """Handles requests inside the subprocess, keeping the most recently queried snapshot open."""

    _database: Database
    _source: Path

    def __init__(self) -> None:
        from bkctl.store.db.open_database import open_database

        self._open = open_database
        self._db_dir: Path | None = None

    def __call__(
        self, request: tuple[Path, Path, Callable[..., Iterator[Any]], tuple[object, ...]]
    ) -> Iterator[Any]:
        db_dir, source, query, args = request
        if self._db_dir != db_dir or self._source != source:
            if self._db_dir is not None:
                self._database.close()
            self._database, self._db_dir, self._source = self._open(db_dir, source), db_dir, source
        return query(self, *args)

    def facts(self) -> Iterator[StoreFacts]:
        """Yield the snapshot's column families, last sequence number and identity."""
        database = self._database
        ident = database.get("default", IDENT_KEY)
        if ident is not None:
            self._check_size("default", IDENT_KEY, ident)
        yield StoreFacts(database.families, database.last_sequence, ident, _has_regions(database))

    def records(self, family: str, lower: bytes, upper: bytes) -> Iterator[object]:
        """Yield batches of the records in a key range, which should be small."""
        self._database.require(family)
        scan = self._database.scan(family, lower, upper)
        while records := scan.take_bounded(_BATCH_RECORDS, _BATCH_BYTES):
            for key, value in records:
                if not key.startswith(b"z"):  # Data, such as a table's definition, can be large.
                    self._check_size(family, key, value)
            yield records

    def missing(self, family: str, keys: Sequence[bytes]) -> Iterator[tuple[bytes, ...]]:
        """Yield one tuple with those of `keys` that do not exist in a column family."""
        yield tuple(key for key in keys if not self._database.has(family, key))

    def size(self, family: str, lower: bytes, upper: bytes) -> Iterator[int]:
        """Yield the size of the keys and values of each batch in a key range."""
        columns = self._database.scan_columns(family, lower, upper)
        while (read := columns.take()) is not None:
            yield sum(int(each.lengths.sum()) for each in read)

    def _check_size(self, family: str, key: bytes, value: bytes) -> None:
        if len(key) + len(value) > _MAX_VALUE:
            raise CorruptionError(
                f"{self._source}: the store's metadata is corrupt: a record of "
                f"{len(value)} bytes under the key {private_key(key[:32])} of column family "
                f"{family} is too large to be a metadata record"
            )
