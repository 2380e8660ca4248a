"""Turn the unflushed writes of a large WAL into SST files in one pass, without RocksDB.

Otherwise, the writes are copied (`wal_copies`), and RocksDB checks and parses them again before it
sorts them (`wal_replay`), which takes twice as long. That remains the way for a WAL with anything
but puts and deletions in ascending order of their sequence numbers, and for rescues.

A subprocess does the work, so that it can have a low priority. It waits after each step, while the
caller checks the free space.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CancelledError, TempSpaceError
from bkctl.process import phases
from bkctl.process.folders import temp_file_errors
from bkctl.process.host import priority
from bkctl.process.host.heap import keep_memory
from bkctl.process.host.temp_space import require_temp_space
from bkctl.process.workers.helper import Helper, HelperDiedError
from bkctl.store.datadir.read_policy import PolicyReader
from bkctl.store.format.manifest import ColumnFamily, LiveFile
from bkctl.store.format.wal_files import matching_files
from bkctl.store.format.wal_reader import WalProgress, WalSummary
from bkctl.store.snapshot.open_file import OpenFile
from bkctl.store.snapshot.wal_filtering import SharedFile, reader_lost
from bkctl.store.snapshot.wal_replay import FLUSH_BUFFER

if TYPE_CHECKING:
    from bkctl.store.format.memtable import Memtable

_SUFFIX = ".replayed"


class WalTables(Struct, frozen=True):
    """The SST files that were made from a WAL, and the summary of each WAL file.

    The files are numbered from 0, and are at `table_path` until they are added to the snapshot.
    """

    files: list[LiveFile]
    summaries: list[WalSummary]


class Conversion(Struct, frozen=True):
    """A request to write the unflushed writes of the WAL files `logs`, by number, to `db_dir`.

    `flushed` has the IDs of the column families that no longer need each file.
    """

    logs: dict[int, SharedFile]
    flushed: dict[int, tuple[int, ...]]
    families: Sequence[ColumnFamily]
    has_titan: bool
    db_dir: Path
    reads: PolicyReader


class _Step(Struct, frozen=True):
    """The bytes of the WAL that a step has read, and the space that the next step needs."""

    read: int = 0
    needed: int = 0


def table_path(db_dir: Path, file: LiveFile) -> Path:
    """Return where one of the files in WalTables is, under a name that RocksDB ignores."""
    return db_dir / f"{file.number}{_SUFFIX}"


def remove_tables(db_dir: Path) -> None:
    """Delete the files that `convert_logs` has written."""
    with temp_file_errors(db_dir):
        for path in matching_files(db_dir, f"*{_SUFFIX}"):
            path.unlink()


def convert_logs(
    request: Conversion, source: Path, check: Callable[[], None], is_cancelled: Callable[[], bool]
) -> WalTables | None:
    """Write the SST files, or return None if the WAL is unusual or they do not fit.

    `source` is the store's directory, for messages. `check` can raise to stop after any step.
    """
    size = sum(file.size for file in request.logs.values())
    with (
        closing(Helper(_Converter, "wal", is_cancelled)) as helper,
        phases.measuring(f"the WAL of {source}", size) as advance,
    ):
        try:
            (step,) = helper.ask(request)
            while isinstance(step, _Step):
                check()
                if is_cancelled():
                    raise CancelledError(0)
                advance(step.read)
                if step.needed:
                    require_temp_space(request.db_dir, step.needed, "")
                (step,) = helper.ask(None)
        except TempSpaceError:  # Copying the WAL finds out how much space is missing.
            return None
        except HelperDiedError as e:
            raise reader_lost(source, e) from None
    return step if isinstance(step, WalTables) else None


class _Converter:
    """Runs in a subprocess, and takes one step for each request; only the first has content."""

    _steps: Iterator[_Step | WalTables]

    def __call__(self, request: Conversion | None) -> list[_Step | WalTables | None]:
        if request is not None:
            keep_memory()
            if request.reads.policy.is_low_priority:
                priority.lower()
            self._steps = _Replay(request).steps()
        return [next(self._steps, None)]


class _UnusualError(Exception):
    """Raised for writes that are left to RocksDB."""


class _Replay:
    def __init__(self, request: Conversion) -> None:
        self._request = request
        self._memtables: dict[ColumnFamily, Memtable] = {}
        self._files: list[LiveFile] = []
        self._next_sequence = 0

    def steps(self) -> Iterator[_Step | WalTables]:
        """Yield the steps, and then the result unless the WAL is unusual."""
        summaries = []
        try:
            for number, shared in self._request.logs.items():
                progress = WalProgress()
                with shared.opened(self._request.reads) as file:
                    yield from self._read(file, number, progress)
                summaries.append(progress.summary)
        except _UnusualError:
            return
        yield from self._flush(0)
        yield WalTables(self._files, summaries)

    def _read(self, file: OpenFile, number: int, progress: WalProgress) -> Iterator[_Step]:
        # Imported late because they load NumPy.
        from bkctl.store.format.memtable import Memtable, writes_by_family
        from bkctl.store.format.wal_chunks import summarized_chunks

        flushed = self._request.flushed[number]
        unflushed = {each.id: each for each in self._request.families if each.id not in flushed}
        offset = 0
        for chunk in summarized_chunks(file, number, progress):
            starts, ends = chunk.sequences, chunk.sequences + chunk.counts
            if starts[0] < self._next_sequence or (starts[1:] < ends[:-1]).any():
                raise _UnusualError
            self._next_sequence = int(ends[-1])
            found = writes_by_family(chunk, unflushed, has_titan=self._request.has_titan)
            if found is None:
                raise _UnusualError
            for family, writes in found.items():
                self._memtables.setdefault(unflushed[family], Memtable()).add(writes)
            yield _Step(chunk.file_end - offset)
            offset = chunk.file_end
            yield from self._flush(FLUSH_BUFFER)

    def _flush(self, least: int) -> Iterator[_Step]:
        """Write each memtable that has at least `least` bytes to an SST file."""
        for family in [each for each, held in self._memtables.items() if held.size >= least]:
            yield _Step(needed=self._memtables[family].size)
            self._write(family)

    def _write(self, family: ColumnFamily) -> None:
        table = self._memtables.pop(family).sorted()
        (lowest, highest), keys = table.sequences, table.keys
        bounds = keys[0], keys[len(keys) - 1]
        file = LiveFile(len(self._files), family.name, 0, 0, *bounds, highest, family.id, lowest)
        path = table_path(self._request.db_dir, file)
        with temp_file_errors(path), path.open("xb") as out:
            out.writelines(table.encode())
            self._files.append(replace(file, size=out.tell()))
