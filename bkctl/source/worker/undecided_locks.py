"""Find all keys whose transaction locks cannot be resolved, so that a salvage can omit them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import cache
from itertools import count, islice

from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import decode_data_key, encode_ts
from bkctl.mvcc.format.lock import parse_lock
from bkctl.mvcc.scan.lock_resolution import DecidedLocks, Decider, LockDecider
from bkctl.regions.plan import BackupRange
from bkctl.source.worker.key_routes import Routes
from bkctl.source.worker.messages import RangeJob
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database

_BATCH = 1024
_MOST_LISTED = 1000


def find_undecided_locks(job: RangeJob) -> Iterator[list[KeyRange]]:
    """Yield, in batches, the job's raw user keys whose transaction locks cannot be resolved."""
    task = job.task
    with ExitStack() as stack:

        @cache
        def store(number: int) -> Database:
            snapshot = task.snapshots[number]
            return stack.enter_context(
                closing(open_database(snapshot.deciding_dir, snapshot.source))
            )

        routes = Routes(()) if task.routes is None else Routes.read(task.routes)

        def find_store(raw_key: bytes) -> Database | None:
            number = routes.store_index_of(raw_key)
            return None if number is None else store(number)

        decider: Decider = LockDecider(lambda: map(store, range(len(task.snapshots))), find_store)
        if job.decided is not None:  # The other stores are on other machines.
            decider = DecidedLocks(job.decided)
        numbers = count()
        for _, brange in job.ranges:
            runs = _undecided_runs(store(brange.store_index), brange, task.end_ts, decider, numbers)
            while batch := list(islice(runs, _BATCH)):
                yield batch


def _undecided_runs(
    store: Database, brange: BackupRange, end_ts: int, decider: Decider, numbers: Iterator[int]
) -> Iterator[KeyRange]:
    """Yield a key range for each key in `brange` that an unresolvable transaction lock blocks.

    `numbers` is a running count of such keys. Once it is large, consecutive blocked keys share one
    range, to keep the list short.
    """
    scan = store.scan("lock", brange.data_start_key, brange.data_end_key)
    run: KeyRange | None = None
    previous = b""
    while records := scan.take(_BATCH):
        for data_key, value in records:
            before, previous = previous, b""
            try:
                raw_key, lock = decode_data_key(data_key), parse_lock(value)
                if not lock.blocks(raw_key, end_ts) or decider.decide(raw_key, lock):
                    continue
            except CorruptionError:
                continue  # The scan of the range reports this key.
            may_join = next(numbers) >= _MOST_LISTED and before
            if run is not None and not (may_join and _are_neighbors(store, before, data_key)):
                yield run
                run = None
            run = KeyRange(raw_key if run is None else run.start_key, raw_key + b"\0")
            previous = data_key
    if run is not None:
        yield run


def _are_neighbors(store: Database, first: bytes, second: bytes) -> bool:
    """Return whether the store has no MVCC version of any key between two data keys."""
    try:
        return not store.scan("write", first + encode_ts(0) + b"\0", second, readahead=0).take(1)
    except CorruptionError:
        return False
