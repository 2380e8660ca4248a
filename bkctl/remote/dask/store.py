"""Hold a store open in its remote agent, answer the coordinator, and adapt jobs to the store."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from msgspec import Struct, structs

from bkctl.errors import CorruptionError, WorkerDiedError
from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import decode_data_key
from bkctl.mvcc.format.lock import parse_lock
from bkctl.mvcc.scan.lock_watch import LockNews, LockQuery, LockWatch
from bkctl.process.folders import PrivateFolder, refuse_work_dir_in, temp_file_errors
from bkctl.raft.raft_apply.replayer import RaftReplayer
from bkctl.raft.replayed_store import RaftSource
from bkctl.raft.salvaged_stores import Inspection, open_alone, require_region_records
from bkctl.regions.local_state import Flashback
from bkctl.remote.dask.messages import Parcel
from bkctl.remote.dask.statuses import pack_statuses
from bkctl.source.dispatch.executor import StoreJob
from bkctl.source.dispatch.local_executor import check_store, has_store_files, list_undecided_keys
from bkctl.source.worker.messages import RangeJob, ScanTask
from bkctl.storage.scratch import scratch_cipher
from bkctl.storage.url import RELAY
from bkctl.store.datadir.log_cache import CACHE_VARIABLE
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.format.manifest import LiveFile
from bkctl.store.format.version_state import Lineage
from bkctl.store.open_store import SourceOptions
from bkctl.store.titan.manifest import BlobFileMeta

if TYPE_CHECKING:
    from bkctl.raft.raft_log.excerpt import Excerpt, LogEnd


class RemoteStoreFacts(Struct, frozen=True):
    """The properties of a TiKV store that a remote agent reports after it has opened the store."""

    ident: StoreIdent
    path: Path
    db_dir: Path
    families: tuple[str, ...]
    is_live: bool
    is_encrypted: bool
    is_ttl_known: bool
    is_log_ignored: bool
    flashbacks: tuple[Flashback, ...]
    has_regions: bool
    replica_statuses: list[Parcel]
    live_files: tuple[LiveFile, ...]
    blob_files: tuple[BlobFileMeta, ...]
    written_at: float
    lineage: Lineage
    warnings: tuple[str, ...]


def _with_own_cache(options: SourceOptions) -> SourceOptions:
    """Return `options` with this machine's directory for the log cache, if it has one."""
    folder = os.environ.get(CACHE_VARIABLE)
    if options.cache is None or not folder:
        return structs.replace(options, cache=None)
    return structs.replace(options, cache=structs.replace(options.cache, folder=Path(folder)))


class WorkerStore:
    """A TiKV store that a remote agent holds open on behalf of the backup coordinator.

    Call `open`, `open_alone` or `open_none` first. Methods raise BkctlError on failure.
    """

    _source: RaftSource
    _replaying: AbstractContextManager[RaftReplayer | None]
    _replayer: RaftReplayer | None
    _watch: LockWatch
    _loan: Iterator[list[Excerpt]]

    def __init__(self, is_cancelled: Callable[[], bool]) -> None:
        self._is_cancelled = is_cancelled
        self._held = ExitStack()
        self._staging: Path | None = None
        self._place = ""
        # Set only without a store, because a store snapshot has its own policy for its readers.
        self.lowers_priority = False
        self._folder: Path | None = None
        self._received: dict[Path, Path] = {}
        self._tasks: tuple[ScanTask, ScanTask] | None = None

    def open(self, options: SourceOptions, place: str) -> bool:
        """Take a snapshot of the TiKV store, and return whether the store has a Raft log.

        If it has one, the caller must replay the log with `apply`. `place` is a unique ID for this
        process. Backup jobs carry that ID to show which process holds the snapshot they refer to.
        """
        self._place = place
        self._source = RaftSource(_with_own_cache(options), self._is_cancelled, is_led=True)
        self._held.callback(self._source.close)
        self._replaying = self._source.replaying()
        self._replayer = self._replaying.__enter__()
        return self._replayer is not None

    def open_alone(self, options: SourceOptions, place: str, why: str) -> RemoteStoreFacts:
        """Open only the KV RocksDB of a damaged store, without its Raft log, for the reason `why`.

        Call this instead of `open` and `finish`. `place` is a unique ID for this process.
        """
        self._place = place
        self._source = open_alone(_with_own_cache(options), why, self._is_cancelled, check_store)
        self._held.callback(self._source.close)
        return self._facts()

    def open_none(self, work_dir: Path | None, is_low_priority: bool) -> None:
        """Prepare for jobs that read no store, and create a temporary directory for them."""
        self.lowers_priority = is_low_priority
        self._folder = self._held.enter_context(PrivateFolder("bkctl-staging-", work_dir))

    def has_store_files(self, path: Path) -> bool:
        return has_store_files(path)

    def run_on_host(self, function: Callable[..., Any], *args: Any) -> Any:
        return function(self._source, *args)

    def inspect(self, inspection: Inspection[Any]) -> Any:
        return inspection(self._source, self._is_cancelled)

    def call(
        self, function: Callable[[SourceOptions, Callable[[], bool]], Any], options: SourceOptions
    ) -> Any:
        """Return the result of `function`, which opens the store itself from its `options`.

        No earlier call of `open` is needed.
        """
        return function(_with_own_cache(options), self._is_cancelled)

    def log_ends(self) -> tuple[int, dict[int, LogEnd]]:
        assert self._replayer is not None
        return self._replayer.log_ends()

    def begin_loan(self, keep_from: Mapping[int, int], wanted: Mapping[int, LogEnd]) -> None:
        """Prepare to send the Raft entries that another store lacks; `lend` returns the batches.

        By Region ID, `wanted` says where the other store's logs end, and `keep_from` has the first
        index that this or a later call needs. Call `lend` until it returns an empty list.
        """
        assert self._replayer is not None
        self._loan = self._replayer.lend(keep_from, wanted)

    def lend(self) -> list[Excerpt]:
        return next(self._loan, [])

    def borrow(self, lender: str, excerpts: list[Excerpt]) -> None:
        assert self._replayer is not None
        self._replayer.borrow(lender, excerpts)

    def is_live(self) -> bool:
        return self._source.is_live

    def read(self) -> tuple[StoreIdent, list[Parcel]]:
        """Return the store's identity and replica statuses; the store must have a Raft log."""
        assert self._replayer is not None
        ident, statuses = self._replayer.read()
        return ident, pack_statuses(statuses)

    def apply(self, decided: Mapping[int, int]) -> list[Parcel]:
        assert self._replayer is not None
        return pack_statuses(self._replayer.apply(decided))

    def finish(self) -> RemoteStoreFacts:
        """Finish applying the Raft log and opening the store, and return the store's properties."""
        source = self._source
        if self._replayer is not None:
            self._replayer.finish()
        self._replaying.__exit__(None, None, None)
        source.finish_opening()
        check_store(source)
        # Only a single store gets here without a Raft log. Reading it alone needs a rebuild.
        if source.options.salvages and (self._replayer is not None or source.options.rebuilds):
            require_region_records(source)
        return self._facts()

    def _facts(self) -> RemoteStoreFacts:
        source = self._source
        return RemoteStoreFacts(
            ident=source.ident,
            path=source.path,
            db_dir=source.db_dir,
            families=tuple(source.families),
            is_live=source.is_live,
            is_encrypted=source.is_encrypted,
            is_ttl_known=source.is_ttl_known,
            is_log_ignored=source.is_log_ignored,
            flashbacks=source.flashbacks,
            has_regions=source.has_region_records(),
            replica_statuses=pack_statuses(source.replica_statuses),
            live_files=source.live_files(),
            blob_files=source.blob_files,
            written_at=source.written_at,
            lineage=structs.replace(source.lineage, files={}),
            warnings=source.warnings,
        )

    def region_records(self) -> list[tuple[bytes, bytes]]:
        return list(self._source.region_records())

    def records(self, family: str, lower: bytes, upper: bytes) -> list[tuple[bytes, bytes]]:
        return list(self._source.records(family, lower, upper))

    def watch_locks(self) -> None:
        """Start to watch for transaction locks that TiKV has released since the store snapshot."""
        self._watch = LockWatch(self._source.options, self._source.mark)
        self._held.callback(self._watch.close)

    def look_at_locks(self, query: LockQuery) -> LockNews:
        return self._watch.look(query)

    def blocking_locks(
        self, spans: Sequence[tuple[bytes, bytes]], end_ts: int
    ) -> list[tuple[list[tuple[bytes, bytes]], str]]:
        """Return for each key range the transaction locks that block a read at `end_ts`.

        Each result is (locks, error). A lock is a key-value pair of the lock column family. A
        transaction can have millions of locks, so only its first is returned. The error describes
        the corruption that ended the list, or is "" if the list is complete.
        """
        answers = []
        for span in spans:
            found: dict[tuple[int, bytes], tuple[bytes, bytes]] = {}
            error = ""
            try:
                for data_key, value in self._source.records("lock", *span):
                    with suppress(CorruptionError):  # The scan of the range reports this key.
                        lock = parse_lock(value)
                        if lock.blocks(decode_data_key(data_key), end_ts):
                            found.setdefault((lock.start_ts, lock.primary), (data_key, value))
            except CorruptionError as e:
                error = str(e)
            answers.append((list(found.values()), error))
        return answers

    def undecided_keys(self, job: RangeJob) -> list[KeyRange]:
        """Return the job's keys that are locked by transactions of unknown outcome.

        The known outcomes are in `job.decided`.
        """
        task = self._local_task(job.task, job.ranges[0][1].store_index)
        return list_undecided_keys(structs.replace(job, task=task), self._is_cancelled)

    def owns_file(self, path: Path) -> bool:
        """Return whether this machine has a file at `path` that belongs to this process's user."""
        try:
            return path.stat().st_uid == os.geteuid()
        except OSError:
            return False

    def receive_file(self, path: Path, content: bytes) -> None:
        """Keep a copy of the coordinator's file `path`, for tasks that refer to that path."""
        name = f"shared-{uuid4().hex}"
        if self._folder is None:
            self._received[path] = self._source.add_file(name, [content])
            return
        with temp_file_errors(self._folder):
            for earlier in self._received.values():
                earlier.unlink()
            self._received = {path: self._folder / name}
            self._received[path].write_bytes(content)

    def localise(self, job: RangeJob | StoreJob) -> RangeJob | StoreJob:
        """Return a copy of a backup job whose paths are valid on this machine.

        The paths are those of the store snapshot, the staging directory and the rate limit file.
        """
        if isinstance(job, StoreJob):
            if job.place not in ("", self._place):
                raise WorkerDiedError(
                    "the bkctl process that was reading this store has exited or was restarted"
                )
            if self._folder is not None and hasattr(job.job, "work_dir"):
                return structs.replace(job, job=structs.replace(job.job, work_dir=self._folder))
            return job
        if self._tasks is None or self._tasks[0] != job.task:
            self._tasks = job.task, self._local_task(job.task, job.ranges[0][1].store_index)
        return structs.replace(job, task=self._tasks[1])

    def _with_copies[Settings: Struct](self, settings: Settings) -> Settings:
        """Return `settings` with the paths of this machine's copies of the coordinator's files."""
        copies: dict[str, Any] = {
            name: self._received[value]
            for name, value in structs.asdict(settings).items()
            if isinstance(value, Path) and value in self._received
        }
        return structs.replace(settings, **copies)

    def _local_task(self, task: ScanTask, number: int) -> ScanTask:
        task = self._with_copies(task)
        if task.consumer is not None:
            task = structs.replace(task, consumer=self._with_copies(task.consumer))
        if self._folder is not None:
            has_key = task.chain is not None and task.chain.storage.has_key
            return self._writing_here(task, self._folder, self._folder, has_key)
        source = self._source
        source.rest()
        snapshot = task.snapshots[number]
        if snapshot.place != self._place:
            # The task refers to another agent's snapshot; this agent's full snapshot is equivalent.
            snapshot = structs.replace(
                snapshot, db_dir=source.db_dir, source=source.path, deciding_dir=source.db_dir
            )
        snapshots = (*task.snapshots[:number], snapshot, *task.snapshots[number + 1 :])
        task = structs.replace(task, snapshots=snapshots)
        return self._writing_here(
            task, source.db_dir.parent, source.options.work_dir, source.is_encrypted
        )

    def _writing_here(
        self, task: ScanTask, own: Path, work_dir: Path | None, is_encrypted: bool
    ) -> ScanTask:
        """Return the scan settings `task` with temporary paths that are valid on this machine.

        The rate limiter's state file goes in the directory `own`. Files that must be uploaded are
        staged under `work_dir`, and are not readable there if the source `is_encrypted`.
        """
        storage, staging = task.storage, task.staging
        if storage.rate_limit is not None:
            limit = structs.replace(storage.rate_limit, state=own / "rate-limit")
            storage = structs.replace(storage, rate_limit=limit)
        if storage.scheme != "local":
            if task.cipher is not None and storage.scheme != RELAY:
                refuse_work_dir_in(storage.path, work_dir)
            if self._staging is None:
                self._staging = self._held.enter_context(PrivateFolder("bkctl-staging-", work_dir))
            staging = self._staging
            task = structs.replace(
                task, staging_cipher=scratch_cipher(is_encrypted and task.cipher is None)
            )
        return structs.replace(task, storage=storage, staging=staging)

    def close(self) -> None:
        """Close the store, and remove its snapshot and staging directories."""
        self._held.close()
