"""Compare a base backup plus a log with a later backup or a store, in one key range.

Nothing is restored. The only temporary data is the sorted log of the range, if it exceeds the
sorter's memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from copy import copy
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.damage import LogSalvage
from bkctl.pitr.log.keys import LogKeys
from bkctl.pitr.replay.comparing.comparison import Sides, logged_in, sides_of
from bkctl.pitr.replay.comparing.differences import Certainty, ReplayCounts
from bkctl.pitr.replay.versions import LogWindow
from bkctl.process.host.sqlite_files import sqlite_files_in
from bkctl.regions.plan import to_data_bounds
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.file_batches import pairs_of_records
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.db.database import Database
from bkctl.verify.files.file import Advance

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class ReplaySpec(Struct, frozen=True):
    """The inputs for comparing a base backup plus a log backup with a later backup or stores.

    - `token`: identifies the comparison.
    - `base`, `later`: the names of the chains' backups. `later` is empty for stores.
    - `start_ts`, `end_ts`: the log's commits in this time range are applied.
    """

    token: str
    base: tuple[str, ...]
    later: tuple[str, ...]
    start_ts: int
    end_ts: int
    cipher: Cipher | None
    log_keys: LogKeys
    work_dir: Path | None


class ReplayReader:
    """Replays a log backup onto its base, and compares the result with a later backup or a store.

    A worker opens one reader for all key ranges of a comparison. It must be closed.
    """

    def __init__(self, spec: ReplaySpec, repository: StorageSpec, log: StorageSpec) -> None:
        self.spec = spec
        self._open = ExitStack()
        self._open.enter_context(sqlite_files_in(spec.work_dir))
        storage, log_storage = (
            self._open.enter_context(open_storage(e)) for e in (repository, log)
        )
        self._base = ChainReader(load_chain(storage, spec.base), spec.cipher)
        self._later = spec.later and ChainReader(load_chain(storage, spec.later), spec.cipher)
        opened = open_log(log_storage, spec.log_keys)
        self._log = LogWindow(opened, spec.start_ts, spec.end_ts, spec.work_dir)

    def salvaging(self) -> ReplayReader:
        """Return a copy of this reader that skips corrupt log backup data instead of failing."""
        view = copy(self)
        view._log = replace(self._log, log=self._log.log.salvaging(LogSalvage()))
        return view

    def close(self) -> None:
        self._open.close()

    def compare_with_backup(
        self, keys: KeySet, certainty: Certainty, advance: Advance
    ) -> ReplayCounts:
        """Replay the log for `keys`, and return the differences from the later backup chain."""
        later = self._later
        assert isinstance(later, ChainReader)
        return sides_of(self._base, self._log, later, keys).compare(keys, certainty, advance)

    def compare_with_store(
        self, database: Database, keys: KeySet, certainty: Certainty, advance: Advance
    ) -> ReplayCounts:
        """Replay the log for `keys`, and return the differences from the store `database`.

        Transaction locks do not matter, because a log backup has only commits.
        """
        newest_ts = 0

        def stored(each: KeyRange) -> Iterator[PairBatch]:
            nonlocal newest_ts
            bounds = to_data_bounds(each.start_key, each.end_key, False)
            scanner = EntryScanner(database, *bounds, 0, self.spec.end_ts, self.spec.start_ts)
            yield from pairs_of_records(scanner.shown(), scanner.long_values.fetch)
            newest_ts = max(newest_ts, scanner.newest_ts)

        sides = Sides(
            lambda each: self._base.batches(each.start_key, each.end_key),
            self._log.ingested_batches,
            lambda: logged_in(self._log.newest, keys),
            stored,
        )
        found = sides.compare(keys, certainty, advance)
        found.newest_ts = newest_ts
        return found
