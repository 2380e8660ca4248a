"""Puts keys of a living cluster back as a backup has them, by writes of now: an undo.

1. scope    which keys: none of TiDB's schemas, and only tables that are laid out as they were
2. compare  the backup and what the cluster shows, both read in order; what is equal stays
3. write    few changes in one transaction; many as SST files, which nobody else may be writing to;
            raw pairs as clients write them
4. compare  again, where writers could have come between

Nothing has to be undone after a run that was cut off: the next one finds less to write.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from itertools import chain as chained
from itertools import islice

from msgspec import Struct

from bkctl.backup.dispatch.resolve_locks import LivingCluster
from bkctl.backup.incremental.service_safe_point import GcHold
from bkctl.errors import ClusterError, UsageError
from bkctl.maintain.fetch.progress import Advance, Passage
from bkctl.mvcc.format.keys import MAX_TS, split_versioned
from bkctl.process import interrupts
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backupmeta.key_set import NO_KEYS, KeyRange, KeySet
from bkctl.repository.catalog.file_stats import family_of_file
from bkctl.repository.read.chain_reader import Answer, ChainReader, open_chain
from bkctl.restore.cluster.mvcc_sst_writer import PIECE_BYTES, Change, RecordFile, write_records
from bkctl.restore.cluster.preflight import Layout, Reader, check_layout
from bkctl.restore.cluster.run import ClusterRequest, loader_for
from bkctl.restore.overwrite.schema_match import OverwriteScope, scope_of
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.storage.url import open_storage
from bkctl.tikv.deadline import RetryCause
from bkctl.tikv.locks import LockResolver, OpenLock
from bkctl.tikv.pd import PdClient
from bkctl.tikv.raw_writes import RawChange, write_raw
from bkctl.tikv.splitting import split_regions
from bkctl.tikv.tikv import StoreClient
from bkctl.tikv.transaction import Transaction

MOST_KEYS, MOST_BYTES = 50_000, 32 << 20
"""So much goes into one transaction."""

_RAW_KEYS, _RAW_BYTES = 1024, 1 << 20
_LOCKS_SECONDS = 60.0
_TEMPORARY = "bkctl-as-new-"

Warn = Callable[[str], None]


class AsNewResult(Struct, frozen=True):
    """What was put back, or would be.

    `counts` are of keys, as they were before. `tables` are those of TiDB, `commit_ts` is from when
    on all shows; 0 where nothing was written, or raw pairs were. `uncovered` are keys that were
    asked for and that the backup does not know: they stay as they are.
    """

    cluster_id: int
    backups: tuple[str, ...]
    end_ts: int
    counts: Counts
    tables: tuple[str, ...] = ()
    uncovered: KeySet = NO_KEYS
    commit_ts: int = 0
    seconds: float = 0.0


def put_back(
    request: ClusterRequest,
    warn: Warn,
    advance: Advance = lambda progress: None,
    *,
    dry_run: bool = False,
) -> AsNewResult:
    """Make the keys of `request.what` in the cluster as the backup has them; or only count them.

    Raises UsageError before anything is changed. ClusterError: where a transaction is enough
    nothing was changed; else what was done until then stays, and doing it again goes on from there.
    """
    begun, what = time.monotonic(), request.what
    with ExitStack() as stack:
        storage = stack.enter_context(open_storage(what.storage))
        chain = open_chain(storage, what.name, what.at, store_id=what.store_id, cipher=what.cipher)
        _check_backup(chain, request)
        for warning in chain.all_warnings:
            warn(warning)
        pd = stack.enter_context(PdClient(request.pd, request.tls))
        hold = stack.enter_context(GcHold(LivingCluster(request.pd, request.tls), 0, warn))
        if chain.newest[1].cluster_id not in (0, pd.cluster_id):
            warn(f"the backup is of cluster {chain.newest[1].cluster_id}, not {pd.cluster_id}")
        run = _OverwriteRun(request, chain, pd, warn, advance)
        hold.begin(pd.cluster_id, 0, run.ts)
        commit_ts = run.write() if not dry_run else run.count()
        return AsNewResult(
            pd.cluster_id,
            chain.backups,
            chain.end_ts,
            run.counts,
            run.tables,
            run.uncovered,
            commit_ts,
            round(time.monotonic() - begun, 3),
        )


def _check_backup(chain: ChainReader, request: ClusterRequest) -> None:
    """Raise UsageError unless a backup tells of every key whether it was there."""
    what, name = request.what, chain.backups[-1]
    if chain.is_partial:
        raise UsageError(
            f"backup {name} is partial: keys that its store had lost would be deleted; name another"
        )
    asked = KeySet.of([KeyRange(what.start_key, what.end_key)])
    holes = [hole for hole in chain.coverage.holes if hole.keys & asked]
    # Of tables all is needed, whatever is allowed.
    if holes and not what.allow_gaps and what.tables is None:
        raise UsageError(
            f"backup {name} does not tell of all keys: {holes[0]}; name another, or leave those as "
            "they are with --allow-gaps"
        )


class _OverwriteRun:
    """One undo: a chain of backups, and the cluster as it is from `ts` on."""

    def __init__(
        self,
        request: ClusterRequest,
        chain: ChainReader,
        pd: PdClient,
        warn: Warn,
        advance: Advance,
    ) -> None:
        self._request, self._chain, self._pd, self._warn = request, chain, pd, warn
        what, meta = request.what, chain.newest[1]
        families = {family_of_file(file) for file in meta.files} if meta.is_raw_kv else set()
        family = min(families, default="default")
        self._layout = Layout(meta.api_version, meta.is_raw_kv, family)
        check_layout(pd, self._layout)
        self.ts = pd.tso()
        window = KeyRange(what.start_key, what.end_key)
        asked = KeySet.of([window])
        if not meta.is_raw_kv:
            self._scope = scope_of(chain, self._reader(self.ts), window, what.tables)
        elif what.tables is not None:
            raise UsageError("the backup has raw pairs, and no tables; leave --filter out")
        else:
            self._scope = OverwriteScope(asked & chain.coverage.whole)
        self.uncovered = asked - chain.coverage.whole if what.tables is None else NO_KEYS
        self.tables = tuple(f"{each.database.name}.{each.name}" for each in self._scope.tables)
        self.counts = Counts()
        self._passage = Passage(chain.files, self._scope.keys, advance)

    def count(self) -> int:
        """Only compare."""
        for part in self._parts():
            part.free_of_locks(self.ts)
            for _change in part.changes(self.ts, self.counts):
                pass
        return 0

    def write(self) -> int:
        """Put all back; the timestamp from which on it shows, 0 where there is none."""
        return max([self._write(part) for part in self._parts()], default=0)

    def _parts(self) -> Iterator[_Part]:
        """What requests of one API version are for."""
        layout = self._layout
        for api_version, mode in layout.modes:
            if keys := self._scope.keys & KeySet.of([mode]):
                stores = StoreClient(self._pd, api_version, is_raw=layout.has_plain_keys)
                yield _Part(self._chain, layout, self._pd, stores, keys, self._passage)

    def _reader(self, ts: int) -> Reader:
        return Reader(self._layout, self._pd, ts)

    def _write(self, part: _Part) -> int:
        counts, commit_ts = Counts(), 0
        part.free_of_locks(self.ts)
        changes = part.changes(self.ts, counts)
        if self._layout.is_raw:
            with self._staying():
                part.write_raw(changes)
            is_alone = not self._request.read_back
        else:
            found = ((key, None if then is None else then.value) for key, then in changes)
            few, is_alone = _first_of(found)
            if not is_alone:
                commit_ts = self._load(part, chained(few, found))
            elif few:
                commit_ts = self._commit(part, few)
        self.counts.add(counts)
        if self._request.read_back or not is_alone:
            self._compare_again(part)
        return commit_ts

    def _compare_again(self, part: _Part) -> None:
        """Raise ClusterError if others wrote to the keys, or changed tables, meanwhile."""
        ts, left = self._pd.tso(), Counts()
        part.free_of_locks(ts)
        for _change in part.changes(ts, left):
            pass
        self._scope.check(self._reader(ts))
        if left.different:
            raise ClusterError(
                f"{left.different:,} keys are not as in the backup, as others wrote to them "
                "meanwhile; let them rest, and run it again"
            )

    @contextmanager
    def _staying(self) -> Iterator[None]:
        """Within the block, what is written stays if it is broken off."""
        try:
            yield
        except BaseException:
            self._warn("what was put back until now stays; run it again to go on from there")
            raise

    def _commit(self, part: _Part, changes: Sequence[Change]) -> int:
        """Write few changes, all at once."""
        transaction = Transaction(part.stores, self.ts, changes, self._request.what.jobs)

        def check(commit_ts: int) -> None:
            # Whoever builds an index from then on meets the locks, and waits for them.
            self._scope.check(self._reader(commit_ts))

        try:
            transaction.prewrite()
            with interrupts.handled_by(_pass_over):
                return transaction.commit(check)
        except BaseException:
            with interrupts.handled_by(_pass_over):
                transaction.roll_back()
            raise

    def _load(self, part: _Part, changes: Iterator[Change]) -> int:
        """Write many changes, a piece after the other, by files that regions take in."""
        request, jobs = self._request, self._request.what.jobs
        stays = part.lock_in_the_way()
        if stays is not None:
            raise UsageError(
                f"key {stays.key.hex().upper()} is locked since {stays.start_ts} ({stays.why}): "
                "there is too much to put back for one transaction, so writers must rest meanwhile"
            )
        ts = self._pd.tso()
        loading: deque[Future[None]] = deque()
        with (
            self._staying(),
            PrivateFolder(_TEMPORARY, request.work_dir) as folder,
            self._pd.threads(jobs, "load") as threads,
        ):
            loader = loader_for(request, part.stores, self._layout, folder)

            def load(files: Sequence[RecordFile]) -> None:
                # Of what comes in, TiKV makes regions only after a while.
                split_regions(part.stores, [_first_key(files[-1])])
                loader.load_all(files)

            for files in write_records(changes, ts, folder, PIECE_BYTES):
                loading.append(threads.submit(load, files))
                if len(loading) >= jobs:
                    loading.popleft().result()
            for future in loading:
                future.result()
        return ts


class _Part(Struct, frozen=True):
    """Keys of one kind, and what reads and writes them."""

    chain: ChainReader
    layout: Layout
    pd: PdClient
    stores: StoreClient
    keys: KeySet
    passage: Passage

    def changes(self, ts: int, counts: Counts) -> Iterator[tuple[bytes, Answer | None]]:
        """What is not as in the backup, as of `ts`; see `differences`."""
        now = Reader(self.layout, self.pd, ts)
        for keys in self.keys.ranges:
            pairs = now.pairs(keys.start_key, keys.end_key)
            yield from differences(self._then(keys), pairs, counts)

    def _then(self, keys: KeyRange) -> Iterator[Answer]:
        seconds = time.time()
        for found in self.chain.scan(keys.start_key, keys.end_key):
            if found.key >= self.passage.next_key:
                self.passage.reach(found.key)
            if not 0 < found.expiry <= seconds:
                yield found

    def write_raw(self, changes: Iterator[tuple[bytes, Answer | None]]) -> None:
        """Write raw pairs; each lives for as long as it still had to."""
        family = self.layout.family if self.layout.has_plain_keys else ""
        batch: list[RawChange] = []
        size = 0
        for key, then in changes:
            value = None if then is None else then.value
            ttl = max(1, then.expiry - int(time.time())) if then and then.expiry else 0
            batch.append(RawChange(key, value, ttl))
            size += len(key) + len(value or b"")
            if size >= _RAW_BYTES or len(batch) >= _RAW_KEYS:
                write_raw(self.stores, family, batch)
                batch, size = [], 0
        write_raw(self.stores, family, batch)

    def free_of_locks(self, ts: int) -> None:
        """Wait until nothing keeps the keys from being read as of `ts`; ClusterError in the end."""
        deadline = self.pd.deadline(_LOCKS_SECONDS)
        while not self.layout.is_raw and (stays := self.lock_in_the_way(ts)) is not None:
            deadline.wait(RetryCause.BUSY, str(stays))

    def lock_in_the_way(self, ts: int = MAX_TS) -> OpenLock | None:
        """A lock up to `ts` whose transaction is alive; others are ended."""
        resolver = LockResolver(self.stores)
        found = (resolver.resolve(keys.start_key, keys.end_key, ts) for keys in self.keys.ranges)
        return next(filter(None, found), None)


def _pass_over(signum: int, frame: object) -> None:
    """A signal that comes too late, or to what ends by itself."""


def _first_of(changes: Iterator[Change]) -> tuple[list[Change], bool]:
    """So many changes as a transaction may have, and whether these are all."""
    few: list[Change] = []
    size = 0
    for key, value in islice(changes, MOST_KEYS + 1):
        few.append((key, value))
        size += len(key) + len(value or b"")
        if size > MOST_BYTES:
            return few, False
    return few, len(few) <= MOST_KEYS


def _first_key(file: RecordFile) -> bytes:
    """The first user key of a file."""
    with FileReader(file.path) as reader:
        return split_versioned(next(SstReader(reader, file.path.name).entries(None))[0])[0]


class Counts(Struct):
    """Keys of the backup that the cluster lacks, has otherwise, and has; and those it has alone."""

    missing: int = 0
    changed: int = 0
    equal: int = 0
    surplus: int = 0

    @property
    def different(self) -> int:
        """All that are not as in the backup."""
        return self.missing + self.changed + self.surplus

    def add(self, other: Counts) -> None:
        """Count others, too."""
        self.missing += other.missing
        self.changed += other.changed
        self.equal += other.equal
        self.surplus += other.surplus


def differences(
    then: Iterable[Answer], now: Iterable[tuple[bytes, bytes]], counts: Counts
) -> Iterator[tuple[bytes, Answer | None]]:
    """Yield each key that is not as it was `then`, with what it was, or None if it was not there.

    Both are in order of keys. `counts` is right once all is read.
    """
    pairs = iter(now)
    key, value = next(pairs, (None, b""))
    for answer in then:
        wanted = answer.key
        while key is not None and key < wanted:
            counts.surplus += 1
            yield key, None
            key, value = next(pairs, (None, b""))
        if key != wanted:
            counts.missing += 1
            yield wanted, answer
            continue
        if value == answer.value:
            counts.equal += 1
        else:
            counts.changed += 1
            yield wanted, answer
        key, value = next(pairs, (None, b""))
    while key is not None:
        counts.surplus += 1
        yield key, None
        key, value = next(pairs, (None, b""))
