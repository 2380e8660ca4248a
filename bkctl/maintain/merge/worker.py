"""Merge a batch of ranges in a worker process, by backing up a temporary store.

1. fetch     fetch and verify the batch's files, or hard-link them if they are local
2. layer     build a store from them, with each backup of the chain over its base
3. back up   back up the batch's ranges at the chain's end timestamp
4. remove    delete the temporary store
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import groupby
from pathlib import Path

from msgspec.structs import replace

from bkctl.errors import BkctlError, CancelledError, CorruptionError
from bkctl.maintain.fetch.download import FileFetcher, ReadyFile
from bkctl.maintain.merge.plan import LayeredFile, MergeRange
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.process import heartbeat
from bkctl.process.files.trees import remove_folder
from bkctl.process.folders import temp_file_errors
from bkctl.process.shortage import describe_failure
from bkctl.source.worker.main import Emit, close_opened, run_job
from bkctl.source.worker.messages import BackupTask, RangeFailed, RangeJob
from bkctl.sst.check.validation import check_ends
from bkctl.sst.format.file_reader import FileReader
from bkctl.storage.url import OpenedStorage
from bkctl.store.build.layered_store import LayeredStore, LayerFile, build_layers
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.store.db.database import Database

_SHOWN_FILES = 2
FETCHES = 4
"""The number of files that a worker fetches concurrently."""


class MergeTask(BackupTask, frozen=True):
    """The settings of a merge, as passed to its worker processes.

    A worker merges files by loading them into a temporary RocksDB store and backing that store up.
    That is why this class extends BackupTask.

    - `views[0].db_dir`: the directory in which the temporary stores are built.
    - `local_root`: the repository's directory if the storage is local.
    - `layered`: the temporary store that is currently being backed up.
    """

    local_root: Path | None = None
    layered: LayeredStore | None = None

    @property
    def records_files(self) -> bool:
        """False, because no later backup reads the temporary store."""
        return False

    def note_current_store(self, view: int) -> None:
        """Do nothing: a merge reads backup files, so there is no TiKV store to report."""

    def open_view(self, view: int) -> Database:
        if self.layered is None:
            raise ValueError(
                "internal error: the merge tried to open its temporary RocksDB store before "
                "building it"
            )
        return self.layered.open()


_source = OpenedStorage()


def run_portion(job: RangeJob, emit: Emit, cancelled: Callable[[], bool]) -> None:
    """Merge one batch of a backup chain's key ranges into new SST files, in a worker process.

    `emit` receives one RangeDone or RangeFailed event per range. A corrupt file fails all ranges of
    the batch, with the file's name in the error.
    """
    task = job.task
    assert isinstance(task, MergeTask)
    with ExitStack() as stack:
        try:
            layered = stack.enter_context(_portion_store(task, _files_to_merge(job), cancelled))
        except CancelledError:
            return
        except BkctlError as e:
            _fail(job, emit, e.kind, str(e))
            return
        except (OSError, MemoryError) as e:
            _fail(job, emit, "other", describe_failure(e))
            return
        run_job(RangeJob(replace(task, layered=layered), job.ranges), emit, cancelled)


def _fail(job: RangeJob, emit: Emit, kind: str, message: str) -> None:
    for number, _ in job.ranges:
        emit(RangeFailed(number, kind, message))


def _files_to_merge(job: RangeJob) -> list[LayeredFile]:
    """Return the SST files that a batch of key ranges needs, each once, oldest backup first."""
    files: dict[int, LayeredFile] = {}
    for _, merge_range in job.ranges:
        assert isinstance(merge_range, MergeRange)
        files |= {file.planned.number: file for file in merge_range.files}
    return [files[number] for number in sorted(files)]


@contextmanager
def _portion_store(
    task: MergeTask, files: list[LayeredFile], cancelled: Callable[[], bool]
) -> Iterator[LayeredStore]:
    """Build a temporary RocksDB store from backup files, for the duration of a `with` block.

    Records of newer backups override those of older ones, so backing this store up merges the
    files.
    """
    stores = task.views[0].db_dir
    with temp_file_errors(stores):
        folder = Path(tempfile.mkdtemp(prefix="portion-", dir=stores))
    try:
        ready = _fetch(task, files, folder, cancelled)
        layers = [
            [_layer_file(task, file, path) for file, path in layer if path is not None]
            for _, layer in groupby(
                zip(files, ready, strict=True), key=lambda entry: entry[0].layer
            )
        ]
        heartbeat.note(_summarize_file_names(files))
        yield build_layers(folder / "db", layers)
    finally:
        # Close the store first, so that nothing keeps its deleted files open.
        close_opened()
        remove_folder(folder)


def _fetch(
    task: MergeTask, files: list[LayeredFile], folder: Path, cancelled: Callable[[], bool]
) -> list[Path | None]:
    """Fetch backup files into `folder`, and return their local paths.

    The path is None for a file that has none of the keys being merged.
    """
    staging = folder / "files"
    staging.mkdir()
    fetcher = FileFetcher(
        _source.get(task.storage), task.local_root, staging, verify=True, cipher=task.cipher
    )
    paths: list[Path | None] = []
    damaged: list[ReadyFile] = []
    for ready in fetcher.fetch_all([file.planned for file in files], FETCHES):
        if cancelled():
            raise CancelledError(0)
        paths.append(ready.path)
        if ready.finding is not None:
            damaged.append(ready)
    if damaged:
        raise CorruptionError("; ".join(str(ready.finding) for ready in damaged))
    for file, path in zip(files, paths, strict=True):
        if path is None:
            continue
        # RocksDB does not validate the parts of a file that it reads during ingestion.
        with FileReader(path) as reader:
            check_ends(reader, file.planned.shown_name)
    return paths


def _summarize_file_names(files: list[LayeredFile]) -> str:
    """Return the names of the first few files and a count of the rest, for a message."""
    names = ", ".join(file.planned.shown_name for file in files[:_SHOWN_FILES])
    more = len(files) - _SHOWN_FILES
    return f"{names} and {more} more" if more > 0 else names


def _layer_file(task: MergeTask, file: LayeredFile, path: Path) -> LayerFile:
    planned = file.planned
    is_plain = has_plain_keys(task.is_raw, task.api_version)
    bounds = EntryBounds(planned.keys.start_key, planned.keys.end_key, 0, MAX_TS, is_plain)
    return LayerFile(planned.shown_name, path, planned.family, bounds.lower(), bounds.upper())
