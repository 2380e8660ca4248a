"""Check a log against the commit timestamps in a later backup or in the running cluster.

Both keep the commit timestamp of a row, also of an ingested one. A row that was committed within
the log's time range, but is not in the log, proves a gap. Only a table's first rows are examined,
so the cost does not grow with the table. That finds imports, which fill an empty table.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_PREFIX, split_versioned
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.storage.base import DeniedError, Storage

if TYPE_CHECKING:
    from bkctl.security import Tls

_MOST_CHECKED = 4096
_MOST_IN_BACKUP = 100_000

Commits = Iterator[tuple[bytes, int]]
"""Raw user keys in ascending order, each with the timestamp of a put or delete."""


class Witness(Struct, frozen=True):
    """A later backup or the running cluster, whose commit timestamps can reveal gaps in a log.

    - `commits`: yields some of the commits of a key range that are after a timestamp.
    - `observed`: the keys that the log backup task observes, if they are known.
    """

    name: str
    commits: Callable[[KeyRange, int], Commits]
    observed: KeySet | None = None

    def unlogged(self, log: LogWindow, keys: KeyRange, after_ts: int) -> list[int]:
        """Return the commit timestamps that this backup or cluster has, but `log` is missing.

        Only commits to `keys` after `after_ts` and within the log's time range count.
        """
        seen = (each for each in self.commits(keys, after_ts) if each[1] <= log.end_ts)
        missing = set(islice(seen, _MOST_CHECKED))
        if not missing:
            return []
        times = [ts for _, ts in missing]
        window = LogWindow(log.log, min(times) - 1, max(times), log.work_dir)
        for version in window.versions(min(missing)[0], max(missing)[0] + b"\0"):
            missing.discard((version.key, version.commit_ts))
        return sorted({ts for _, ts in missing})


def later_backup(
    storage: Storage, base: ChainReader, log: LogWindow, warn: Callable[[str], None]
) -> Witness | None:
    """Return a backup newer than `base` whose commit timestamps can reveal gaps in `log`, or None.

    Prefer the first backup at or after the end of `log`, or else the newest backup. It serves only
    as a cross-check, so a failure to read it is passed to `warn` and not raised.
    """
    catalog = read_catalog(storage, may_be_brief=True)
    later = sorted(
        (
            (each.facts.end_ts or 0, each.name, each)
            for each in catalog.backups
            if each.is_whole
            and each.facts.mode != "raw"
            and log.log.is_of_cluster(each.facts.cluster_id or 0)
            and (each.facts.end_ts or 0) > base.end_ts
        ),
        key=lambda each: each[:2],
    )
    if not later:
        return None
    later = [each for each in later if each[2].facts.scope.is_unlimited] or later
    later = [each for each in later if not catalog.chains.problem(each[2])] or later
    _, name, backup = next((each for each in later if each[0] >= log.end_ts), later[-1])
    readers: list[ChainReader] = []
    failures: list[Exception] = []

    def commits(keys: KeyRange, after_ts: int) -> Commits:
        # A corrupt file spoils only its own keys, but any other failure would repeat.
        if failures and not (readers and isinstance(failures[-1], DamagedBackupError)):
            return
        try:
            if not readers:
                chain = load_chain(storage, catalog.chains.chain_of(backup))
                readers.append(ChainReader(chain, base.cipher))
            yield from _backup_commits(readers[0], base, keys, after_ts)
        except (CorruptionError, DamagedBackupError, DeniedError, UsageError) as e:
            if not failures:
                warn(
                    f"cannot check the log against the later backup {name}: {e}. Check that "
                    "backup with bkctl verify"
                )
            failures[:] = [e]

    return Witness(f"the later backup {name}", commits)


def _backup_commits(
    later: ChainReader, base: ChainReader, keys: KeyRange, after_ts: int
) -> Commits:
    shared = len(base.backups) if later.backups[: len(base.backups)] == base.backups else 0
    if shared and not any(
        KeySet((keys,)).meets(file.keys)
        for backup in later.chain.backups[shared:]
        for file in backup.meta.files
    ):
        return
    count = 0
    for batch in later.batches(keys.start_key, keys.end_key):
        for at in (batch.commit_ts > after_ts).nonzero()[0].tolist():
            yield batch.keys[at], int(batch.commit_ts[at])
        if (count := count + len(batch)) >= _MOST_IN_BACKUP:
            return


@contextlib.contextmanager
def running_cluster(
    endpoints: str | None, tls: Tls | None, log: LogBackup
) -> Iterator[Witness | None]:
    """Yield the cluster at the PD `endpoints`, or None if there is none or it is not the log's."""
    if endpoints is None:
        yield None
        return
    from bkctl.clients.blocked_stores import check_stores
    from bkctl.clients.log_task import read_task_ranges
    from bkctl.clients.pd import PdClient
    from bkctl.clients.reading import pairs_of, raw_pages
    from bkctl.clients.tikv import StoreClient

    with PdClient(endpoints, tls) as pd:
        if pd.cluster_id != log.cluster_id:
            yield None
            return
        check_stores(pd, lambda message: None)  # A read from a blocked store reports it.
        stores = StoreClient(pd, is_raw=True)

        def commits(keys: KeyRange, after_ts: int) -> Commits:
            pages = raw_pages(stores, "write", encode(keys.start_key), encode(keys.end_key))
            for key, record in islice(pairs_of(pages), _MOST_CHECKED):
                raw_key, ts = split_versioned(DATA_PREFIX + key)
                if ts > after_ts and record[0] in (PUT, DELETE):
                    yield raw_key, ts

        ranges = read_task_ranges(pd, log.task_start_ts)
        observed = None if ranges is None else KeySet.of(KeyRange(*each) for each in ranges)
        yield Witness("the cluster", commits, observed)
