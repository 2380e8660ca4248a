"""Resets keys of a running cluster to their values in a backup, with a new commit timestamp.

1. scope    select the keys: no TiDB meta keys, and only tables whose schema is unchanged
2. compare  scan the backup and the cluster in key order; equal key-value pairs are left alone
3. write    commit a small change set in one transaction; ingest a large one as SST files, or
            commit it in several transactions if ingestion has a hazard, during which other clients
            must not write to the keys; write RawKV data as a client would
4. compare  compare again if other clients could have written concurrently

An interrupted run needs no cleanup: the next run finds fewer differences to write.
"""

from __future__ import annotations

import shlex
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from itertools import chain as chained

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.health.blocked_stores import check_stores
from bkctl.clients.ingest.splitting import split_regions
from bkctl.clients.kv.locks import LockResolver, OpenLock
from bkctl.clients.kv.one_phase import write_marker
from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import Advice, ClusterError, UsageError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.maintain.fetch.progress import Advance, FileCounter
from bkctl.mvcc.format.keys import MAX_TS, split_versioned
from bkctl.process import interrupts
from bkctl.process.deadline import RetryCause
from bkctl.process.folders import PrivateFolder
from bkctl.regions.keyspace import Keyspace
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.lost_keys import advising_skip_damaged
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch, in_batches, unexpired
from bkctl.restore.cluster.checks.ingest_hazards import (
    Hazard,
    find_ingest_bug,
    find_unlisted,
    refuse_ingestion,
)
from bkctl.restore.cluster.checks.keyspaces import check_keyspaces
from bkctl.restore.cluster.checks.other_applications import warn_of_other_application
from bkctl.restore.cluster.checks.preflight import (
    Layout,
    Reader,
    check_layout,
    warn_of_unknown_release,
)
from bkctl.restore.cluster.checks.space import LOGGED_COPIES, Space
from bkctl.restore.cluster.checks.subscribers import Subscribers, describe_bypass, find_subscribers
from bkctl.restore.cluster.mvcc_sst_writer import PIECE_BYTES, Change, RecordFile, write_records
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.cluster.verify import CLOCK_SKEW_SECONDS
from bkctl.restore.plan import to_export
from bkctl.restore.reset.differences import Counts, differences
from bkctl.restore.reset.foreign_keys import OrphanWatch
from bkctl.restore.reset.schema_match import ResetScope, find_reset_scope, unique_index_keys
from bkctl.restore.reset.ttl import ExpiryWatch
from bkctl.source.gc_hold import GcHold
from bkctl.source.locks import OnlineCluster
from bkctl.sst.read.reader import SstReader
from bkctl.storage.url import open_storage
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.ingest_record import IngestRecord
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import SCHEMA_KEYS, table_of
from bkctl.user_data import private, private_key
from bkctl.verdict.kinds import Flag, Overrule
from bkctl.verdict.notice import Notify, routine

MOST_KEYS, MOST_BYTES = 50_000, 32 << 20
"""The maximum number of keys and bytes in one transaction."""

_RAW_KEYS, _RAW_BYTES = 1024, 1 << 20
_LOCKS_SECONDS = 60.0
_TEMPORARY = "bkctl-as-new-"


class Announcer:
    """Writes markers to the cluster that name the tables into which a restore ingests data.

    A log backup misses ingested data but captures these `IngestRecord` markers, so its readers can
    detect the gap. `ts` is the commit timestamp of the ingested keys.
    """

    def __init__(self, stores: StoreClient, tables: Sequence[TableInfo], ts: int) -> None:
        self._stores, self._ts = stores, ts
        self._known = {each for table in tables for each in table.physical_ids}
        self._ids: set[int] = set()

    def announced(self, changes: Iterator[PairBatch]) -> Iterator[PairBatch]:
        """Yield each batch of `changes` after writing an ingestion marker for its tables.

        The marker is written first, so that it exists even if the restore crashes.
        """
        for batch in changes:
            keys = batch.keys
            ends = [keys[0], keys[len(keys) - 1]] if len(keys) else []
            found = set(map(table_of, ends))
            if len(found) > 1:
                found = set(map(table_of, keys.tolist()))
            if new := {each for each in found if each in self._known} - self._ids:
                self._ids |= new
                self._write(IngestRecord(self._ts, tuple(sorted(new))))
            yield batch

    def finish(self) -> None:
        """Write one ingestion marker for all changed tables, and then delete it from the cluster.

        A log backup then shows the ingestion even after a base backup taken during the restore.
        """
        if self._ids:
            record = IngestRecord(self._ts, tuple(sorted(self._ids)))
            self._write(record)
            self._write(record, deletes=True)

    def _write(self, record: IngestRecord, *, deletes: bool = False) -> None:
        write_marker(self._stores, record.key, None if deletes else record.value)


class ResetResult(Struct, frozen=True):
    """The outcome of `restore --as-new`, or of its dry run.

    That command resets keys of a running cluster to their state in a backup.

    - `counts`: how many keys differed from the backup before the restore.
    - `tables`: the names of the affected TiDB tables.
    - `uncovered`: requested keys that the backup does not cover, which are left unchanged.
    - `commit_ts`: the timestamp from which all changes are visible; 0 if nothing was written
      or the data is RawKV.
    - `analyze`: the statement that updates TiDB's statistics, or "" if no table has changed.
    - `keyspaces`: the recorded API V2 keyspaces within the restored keys.
    - `disable_ttl`: a statement for each table in which TiDB may delete restored rows as expired.
    - `orphan_queries`: a query for each foreign key whose rows may have lost their parents.
    - `is_incomplete`: the backup lacks requested keys that it was meant to have, or a log backup
      task or a changefeed has missed ingested changes.
    """

    cluster_id: int
    backups: tuple[str, ...]
    end_ts: int
    counts: Counts
    tables: tuple[str, ...] = ()
    uncovered: KeySet = NO_KEYS
    commit_ts: int = 0
    seconds: float = 0.0
    analyze: str = ""
    keyspaces: tuple[Keyspace, ...] = ()
    disable_ttl: tuple[str, ...] = ()
    orphan_queries: tuple[str, ...] = ()
    is_incomplete: bool = False

    @property
    def needs_attention(self) -> bool:
        """Whether the user has to keep, check or complete the restored rows."""
        return bool(self.disable_ttl or self.orphan_queries) or self.is_incomplete


def reset(
    request: ClusterRequest,
    warn: Notify,
    advance: Advance = lambda progress: None,
    *,
    dry_run: bool = False,
) -> ResetResult:
    """Reset the requested keys in a running cluster to their state in the backup.

    This implements `restore --as-new`. With `dry_run`, only count the keys that differ.

    After a UsageError, the cluster is unchanged. After a ClusterError, it is unchanged if the
    restore fits in one transaction. Otherwise the keys written so far stay, and running the restore
    again completes it.

    An API V2 cluster is an exception even for a small restore: TiDB's keys and the keys in
    keyspaces are written in separate steps, and a failed step does not undo an earlier one.
    """
    started_at, what = request.what.started_at(), request.what
    with ExitStack() as stack:
        storage = stack.enter_context(open_storage(what.backup.storage))
        chain = what.backup.open(storage)
        what.backup.gate.authenticate(what.backup.storage, chain.chain, chain.catalog)
        _check_backup(chain, request)
        for warning in chain.warnings:
            warn(warning)
        pd = stack.enter_context(PdClient(request.pd, request.tls, stall_seconds=request.deadline))
        check_stores(pd, warn)
        hold = stack.enter_context(GcHold(OnlineCluster(request.pd, request.tls), 0, warn))
        if chain.newest[1].cluster_id not in (0, pd.cluster_id):
            warn(
                f"the backup was taken from cluster {chain.newest[1].cluster_id}, but is being "
                f"restored into cluster {pd.cluster_id}; if that is not intended, interrupt the "
                "restore and check --pd"
            )
        stack.enter_context(advising_skip_damaged())
        run = _ResetRun(request, chain, pd, warn, advance)
        chain.admit(what.backup.gate, what.backup.storage, run.keys_read)
        hold.begin(pd.cluster_id, 0, run.ts)
        commit_ts = run.write() if not dry_run else run.count()
        return ResetResult(
            pd.cluster_id,
            chain.backups,
            chain.end_ts,
            run.counts,
            run.tables,
            run.uncovered,
            commit_ts,
            round(time.monotonic() - started_at, 3),
            run.analyze if commit_ts else "",
            run.keyspaces,
            tuple(run.expiry.statements),
            tuple(map(private, run.orphans.queries)),
            run.is_incomplete,
        )


def check_reset(preview: ClusterRequest) -> None:
    """Raise the errors of `reset` that a log's changes to rows cannot resolve.

    `preview` selects a backup without these changes. Warnings are left to the restore.
    """
    with open_storage(preview.what.backup.storage) as storage:
        chain = preview.what.backup.open(storage)
        _check_backup(chain, preview)
        with PdClient(preview.pd, preview.tls) as pd:
            check_stores(pd, lambda message: None)
            _ResetRun(preview, chain, pd, lambda message: None, lambda progress: None)


def _check_backup(chain: ChainReader, request: ClusterRequest) -> None:
    """Raise UsageError if keys that are to be restored may be missing from the backup.

    That is the case if the backup was taken from a corrupt store (a partial backup), or if it has
    gaps in the requested key range.
    """
    what, name = request.what, chain.backups[-1]
    if chain.is_partial:
        raise UsageError(
            f"backup {name} is partial, so --as-new would delete the keys that are missing from "
            "it (it was taken from a corrupt store, or as of a time that GC had passed). Specify a "
            "different backup"
        ).advising(to_export(Flag.ALLOW_GAPS))
    asked = KeySet.of([what.keys])
    holes = [hole for hole in chain.coverage.holes if hole.keys & asked]
    # The gaps in selected tables are checked per table.
    if holes and not what.allow_gaps and what.tables is None:
        raise UsageError(
            f"backup {name} does not cover all requested keys: {holes[0]}. Specify a different "
            "backup"
        ).advising(Advice("To leave those keys unchanged", {Flag.ALLOW_GAPS: True}))


class _ResetRun:
    """Compares a backup chain with the cluster as of `ts`, and writes the differences."""

    def __init__(
        self,
        request: ClusterRequest,
        chain: ChainReader,
        pd: PdClient,
        warn: Notify,
        advance: Advance,
    ) -> None:
        self._request, self._chain, self._pd, self._warn = request, chain, pd, warn
        what, meta = request.what, chain.newest[1]
        families = {file_column_family(file) for file in meta.files} if meta.is_raw_kv else set()
        family = min(families, default="default")
        self._layout = Layout(meta.api_version, meta.is_raw_kv, family)
        check_layout(pd, self._layout)
        warn_of_unknown_release(pd, warn)
        self.ts = pd.tso()
        asked = KeySet.of([what.keys])
        if not meta.is_raw_kv:
            self._scope = find_reset_scope(chain, self._reader(self.ts), what)
        elif what.tables is not None:
            raise UsageError(
                "cannot use --filter: the backup contains RawKV data, not tables. Omit --filter"
            )
        else:
            self._scope = ResetScope(asked & chain.coverage.complete_keys)
        self.keys_read = self._scope.keys | (SCHEMA_KEYS if self._scope.tables else NO_KEYS)
        check_keyspaces(request, chain, self._scope.keys, warn, self._reader(self.ts))
        warn_of_other_application(chain, self._scope.keys, warn)
        self.keyspaces = chain.chain.keyspaces_within(self._scope.keys)
        self.uncovered = asked - chain.coverage.complete_keys if what.tables is None else NO_KEYS
        coverage = chain.coverage
        gaps = (coverage.uncovered - coverage.excluded, *(each.keys for each in coverage.holes))
        self.is_incomplete = not chain.chain.is_temporary and any(e & self.uncovered for e in gaps)
        self.is_incomplete |= bool(self._scope.skipped)
        self.uncovered |= self._scope.skipped
        self.tables = tuple(private(each.full_name) for each in self._scope.tables)
        self._names = [(each.database.name, each.name) for each in self._scope.tables]
        listed = ", ".join(quoted(*name) for name in self._names)
        self.analyze = listed and f"ANALYZE TABLE {private(listed)}"
        self.expiry = ExpiryWatch(self._scope.tables if request.disable_ttl else (), self.ts)
        self.orphans = OrphanWatch(self._scope.links)
        self.counts = Counts()
        self._on_scanned = _scan_reporter(chain, self._scope.keys, advance)

    def count(self) -> int:
        """Do a dry run of `write`: count the keys that differ from the backup in `self.counts`.

        Return 0 as the commit timestamp, because nothing is committed.
        """
        for part in self._parts():
            part.wait_for_locks(self.ts)
            changes = self._changes(part, self.counts)
            if not self._layout.is_raw and not _take_one_transaction(changes)[1]:
                self._choose_ingestion(part)
            for _batch in changes:
                pass
        return 0

    def _changes(self, part: _ResetPart, counts: Counts) -> Iterator[PairBatch]:
        """Yield the changes to write, and note what they mean for TTL and foreign keys."""
        for batch in part.changes(self.ts, counts):
            self.expiry.add(batch)
            self.orphans.add(batch)
            yield batch

    def _choose_ingestion(self, part: _ResetPart) -> bool:
        """Return whether large changes are ingested, and not written in several transactions.

        Raise UsageError if both are unsafe, unless the hazards of ingestion are overruled.
        """
        found = find_subscribers(self._pd)
        hazards = [
            *map(Hazard.of, found.of_keys(part.keys, self._names or None)),
            *find_unlisted(self._request, found),
            *find_ingest_bug(self._pd),
        ]
        if not hazards:
            return True
        has_feed = any(each.kind is Overrule.CHANGEFEED for each in hazards)
        if not has_feed or (table := self._find_moved_unique_value(part, found)) is None:
            labels = " and ".join(each.label for each in hazards)
            self._warn(routine(f"the changes take several transactions, for {labels}"))
            return False
        old = self._scope.old_names[table.id]
        name, copy = quoted(*old), quoted(old[0], f"{old[1][:55]}_restored")
        options = shlex.join(["--filter", name, "--rename", f"{name}={copy}"])
        refuse_ingestion(
            hazards,
            self._request.what.verdict,
            f"changes of more than {MOST_KEYS:,} keys or {MOST_BYTES >> 20} MiB",
            "Several transactions could stop a changefeed, because a unique value of "
            f"{private(table.full_name)} has moved to another row. Restore a copy of that table, "
            "and switch to it with SQL: in place of --as-new and any --filter, specify --tidb "
            f"HOST:4000 {private(options)}",
        )
        self._warn_of_subscribers(part)
        return True

    def _find_moved_unique_value(self, part: _ResetPart, found: Subscribers) -> TableInfo | None:
        """Return a replicated table in which a unique value has another row than in the backup.

        Only then can two rows have the same value between two transactions.
        """
        for table, name in zip(self._scope.tables, self._names, strict=True):
            if found.feeds and not any(feed.takes(name) for feed in found.feeds):
                continue
            keys, counts = unique_index_keys(table) & part.keys, Counts()
            indexes = replace(part, keys=keys, on_scanned=lambda key: None)
            if any(counts.changed for _batch in indexes.changes(self.ts, counts)):
                return table
        return None

    def _warn_of_subscribers(self, part: _ResetPart) -> None:
        """Warn about each log backup task and changefeed that misses the ingested changes."""
        for each in find_subscribers(self._pd).of_keys(part.keys, self._names or None):
            self._warn(describe_bypass(each, "the changes"))
            self.is_incomplete = True

    def write(self) -> int:
        """Overwrite or delete the cluster's keys that differ from the backup, so that they match.

        Return the highest commit timestamp, or 0 if nothing was written or the data is RawKV.
        """
        return max([self._write(part) for part in self._parts()], default=0)

    def _parts(self) -> Iterator[_ResetPart]:
        """Group the keys to restore by the TiKV API version that their requests must use.

        Yield one object per group, which compares and writes the keys of that group.
        """
        layout = self._layout
        for api_version, mode in layout.modes:
            if keys := self._scope.keys & KeySet.of([mode]):
                stores = StoreClient(self._pd, api_version, is_raw=layout.has_plain_keys)
                yield _ResetPart(
                    self._chain, layout, self._pd, stores, keys, self._on_scanned, time.time()
                )

    def _reader(self, ts: int) -> Reader:
        return Reader(self._layout, self._pd, ts)

    def _write(self, part: _ResetPart) -> int:
        counts, commit_ts = Counts(), 0
        part.wait_for_locks(self.ts)
        changes = self._changes(part, counts)
        if self._layout.is_raw:
            with self._warn_if_interrupted():
                part.write_raw(changes)
            skips_recheck = self._request.read_back is False
        else:
            first, skips_recheck = _take_one_transaction(changes)
            if not skips_recheck:
                commit_ts = self._write_large(part, chained(in_batches(first), changes))
            elif first:
                commit_ts = self._commit(part, [(each.key, each.value) for each in first])
        self.counts.add(counts)
        if self._request.read_back or not skips_recheck:
            self._compare_again(part)
        return commit_ts

    def _compare_again(self, part: _ResetPart) -> None:
        """Compare the restored keys with the backup once more, after writing them.

        Raise ClusterError if other clients wrote to the keys or altered the tables meanwhile.
        """
        ts, left = self._pd.tso(), 0
        part.wait_for_locks(ts)
        for batch in part.changes(ts, Counts()):
            # RawKV pairs keep expiring during the restore.
            left += sum(map(len, unexpired([batch], time.time() + CLOCK_SKEW_SECONDS)))
        self._scope.check(self._reader(ts))
        if left:
            raise ClusterError(
                f"{left:,} keys still differ from the backup because other clients wrote to them "
                "during the restore",
                remedy="Stop those writes, and run the command again",
            )

    @contextmanager
    def _warn_if_interrupted(self) -> Iterator[None]:
        """Warn that the keys restored so far stay in the cluster, if the `with` block fails."""
        try:
            yield
        except BaseException:
            self._warn(
                "the restore did not finish; the keys restored so far stay in the cluster. "
                "Run the same command again to continue"
            )
            raise

    def _commit(self, part: _ResetPart, changes: Sequence[Change]) -> int:
        """Write the changes in one transaction, and return its commit timestamp."""
        transaction = Transaction(part.stores, self.ts, changes, self._request.what.fetching.jobs)

        def check(commit_ts: int) -> None:
            # An index build that starts after this point meets the locks and waits for them.
            self._scope.check(self._reader(commit_ts))

        try:
            with transaction.kept_alive():
                transaction.prewrite()
                with interrupts.handled_by(_ignore_signal):
                    return transaction.commit(check)
        except BaseException:
            with interrupts.handled_by(_ignore_signal):
                transaction.roll_back()
            raise

    def _write_large(self, part: _ResetPart, changes: Iterator[PairBatch]) -> int:
        """Write changes that exceed one transaction, and return their last commit timestamp."""
        is_ingested = self._choose_ingestion(part)
        lock = part.find_live_lock()
        if lock is not None:
            raise UsageError(
                f"cannot restore: key {private_key(lock.key)} is locked since {lock.start_ts} "
                f"({lock.why}), and the restore is too large for one transaction, so it cannot "
                "run while other clients write. Stop writes to the restored keys, and run the "
                "command again"
            )
        if not is_ingested:
            return self._commit_in_steps(part, changes)
        commit_ts = self._load(part, changes)
        self._warn_of_subscribers(part)
        return commit_ts

    def _commit_in_steps(self, part: _ResetPart, changes: Iterator[PairBatch]) -> int:
        """Write the changes in short transactions, and return the last commit timestamp."""
        request, jobs = self._request, self._request.what.fetching.jobs
        space, commit_ts = Space(request, part.stores, is_in_use=True), 0
        running: deque[Future[int]] = deque()
        with (
            self._warn_if_interrupted(),
            PrivateFolder(_TEMPORARY, request.what.fetching.work_dir) as folder,
            self._pd.threads(jobs, "transaction") as threads,
        ):
            write = request.loader(part.stores, self._layout, folder).writer.overwrite
            for batch in changes:
                space.take(batch.keys[0], batch.size * LOGGED_COPIES)
                running.append(threads.submit(write, batch.keys, batch.values, batch.is_deleted))
                if len(running) >= jobs:
                    commit_ts = max(commit_ts, running.popleft().result())
            return max([commit_ts, *(each.result() for each in running)])

    def _load(self, part: _ResetPart, changes: Iterator[PairBatch]) -> int:
        """Ingest the changes as batches of SST files, and return their commit timestamp."""
        request, jobs = self._request, self._request.what.fetching.jobs
        ts = self._pd.tso()
        announcer = Announcer(part.stores, self._scope.tables, ts)
        loading: deque[Future[None]] = deque()
        with (
            self._warn_if_interrupted(),
            PrivateFolder(_TEMPORARY, request.what.fetching.work_dir) as folder,
            self._pd.threads(jobs, "load") as threads,
        ):
            space = Space(request, part.stores, is_in_use=True)
            loader = request.loader(part.stores, self._layout, folder)

            def load(files: Sequence[RecordFile]) -> None:
                # TiKV would split the Regions of ingested data only after a delay.
                split_regions(part.stores, [_first_key(files[-1])])
                loader.load_all(files)

            announced = announcer.announced(changes)
            for files in write_records(announced, ts, folder, PIECE_BYTES, cipher=loader.cipher):
                space.take(_first_key(files[-1]), sum(each.path.stat().st_size for each in files))
                loading.append(threads.submit(load, files))
                if len(loading) >= jobs:
                    loading.popleft().result()
            for future in loading:
                future.result()
            announcer.finish()
        return ts


class _ResetPart(Struct, frozen=True):
    """Compares a set of key ranges with the backup, and writes the differences to the cluster.

    All of its requests use one TiKV API version. A restore into an API V2 cluster can need several
    `_ResetPart` objects, because TiDB's keys need V1 requests and other keys need V2 requests.
    """

    chain: ChainReader
    layout: Layout
    pd: PdClient
    stores: StoreClient
    keys: KeySet
    on_scanned: Callable[[bytes], None]
    started_at: float
    """The Unix time by which pairs of the backup count as expired, in every comparison."""

    def changes(self, ts: int, counts: Counts) -> Iterator[PairBatch]:
        """Yield the puts and deletes that make the cluster, as of `ts`, equal to the backup."""
        now = Reader(self.layout, self.pd, ts)
        for keys in self.keys.ranges:
            current = now.batches(keys.start_key, keys.end_key)
            yield from differences(self._scan_backup(keys), current, counts)

    def _scan_backup(self, keys: KeyRange) -> Iterator[PairBatch]:
        for batch in unexpired(self.chain.batches(keys.start_key, keys.end_key), self.started_at):
            self.on_scanned(batch.keys[len(batch) - 1])
            yield batch

    def write_raw(self, changes: Iterator[PairBatch]) -> None:
        """Write changed RawKV keys to the cluster in batches.

        A key with a TTL keeps its original expiry time.
        """
        family = self.layout.family if self.layout.has_plain_keys else ""
        batch: list[RawChange] = []
        size = 0
        for each in chained.from_iterable(map(PairBatch.versions, changes)):
            ttl = max(1, each.expiry - int(time.time())) if each.expiry else 0
            batch.append(RawChange(each.key, each.value, ttl))
            size += len(each.key) + len(each.value or b"")
            if size >= _RAW_BYTES or len(batch) >= _RAW_KEYS:
                write_raw(self.stores, family, batch)
                batch, size = [], 0
        write_raw(self.stores, family, batch)

    def wait_for_locks(self, ts: int) -> None:
        """Wait until no transaction lock blocks a read at `ts`; raise ClusterError on timeout."""
        deadline = self.pd.region_deadline(_LOCKS_SECONDS)
        while not self.layout.is_raw and (lock := self.find_live_lock(ts)) is not None:
            deadline.wait(RetryCause.BUSY, str(lock))

    def find_live_lock(self, ts: int = MAX_TS) -> OpenLock | None:
        """Return the first lock at or before `ts` whose transaction is still running, if any.

        Locks of finished transactions are resolved along the way.
        """
        resolver = LockResolver(self.stores)
        found = (resolver.resolve(keys.start_key, keys.end_key, ts) for keys in self.keys.ranges)
        return next(filter(None, found), None)


def _ignore_signal(signum: int, frame: object) -> None:
    """Ignore a signal, so that it cannot interrupt a commit or rollback."""


def _take_one_transaction(changes: Iterator[PairBatch]) -> tuple[list[BackedUpVersion], bool]:
    """Read batches of changes from the iterator until they exceed the limits of one transaction.

    Return copies of the changes read, and whether the iterator ended within the limits.
    """
    taken: list[BackedUpVersion] = []
    size = 0
    for batch in changes:
        versions = batch.versions()
        taken += versions
        size += sum(len(each.key) + len(each.value or b"") for each in versions)
        if size > MOST_BYTES or len(taken) > MOST_KEYS:
            return taken, False
    return taken, True


def _first_key(file: RecordFile) -> bytes:
    """Return the first raw user key of an SST file."""
    with file.open() as reader:
        return split_versioned(next(SstReader(reader, file.path.name).entries(None))[0])[0]


def _scan_reporter(chain: ChainReader, keys: KeySet, advance: Advance) -> Callable[[bytes], None]:
    """Return a function that takes the key that a scan of `keys` has reached, and reports progress.

    A file counts as done when the scan has passed its end key.
    """
    files = [(file.keys.end_key, file.size) for file in chain.files if keys.meets(file.keys)]
    counter = FileCounter(len(files), sum(size for _, size in files), advance)
    left = sorted(((end_key, size) for end_key, size in files if end_key), reverse=True)

    def report(raw_key: bytes) -> None:
        sizes = []
        while left and left[-1][0] <= raw_key:
            sizes.append(left.pop()[1])
        if sizes:
            counter.add(*sizes)

    return report
