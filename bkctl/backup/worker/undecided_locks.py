"""Find all keys whose transaction locks cannot be resolved, so that a salvage can omit them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress

from bkctl.backup.worker.key_routes import Routes
from bkctl.backup.worker.messages import RangeJob
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import decode_data_key
from bkctl.mvcc.format.lock import parse_lock
from bkctl.mvcc.scan.lock_resolution import LockDecider
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database

_BATCH = 1024


def find_undecided_locks(job: RangeJob) -> Iterator[list[bytes]]:
    """Yield, in batches, the raw user keys in the job's ranges that such a lock blocks."""
    task = job.task
    with ExitStack() as stack:
        stores = [
            stack.enter_context(closing(open_database(view.deciding_dir, view.source)))
            for view in task.views
        ]
        routes = Routes(()) if task.routes is None else Routes.read(task.routes)

        def home(raw_key: bytes) -> Database | None:
            number = routes.view_of(raw_key)
            return None if number is None else stores[number]

        decider = LockDecider(lambda: stores, home)
        for _, brange in job.ranges:
            scan = stores[brange.view].scan("lock", brange.data_start_key, brange.data_end_key)
            while records := scan.take(_BATCH):
                keys = []
                for data_key, value in records:
                    with suppress(CorruptionError):  # The scan of the range reports this key.
                        raw_key, lock = decode_data_key(data_key), parse_lock(value)
                        if lock.blocks(raw_key, task.end_ts) and not decider.decide(raw_key, lock):
                            keys.append(raw_key)
                yield keys
