"""Fetches, validates and ingests a backup's files, on this machine or on the cluster's hosts.

The backups are ingested oldest first. The `default` and `write` files of one key range form a
group, which is ingested in one request, so neither a reader nor TiFlash finds only one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing
from itertools import chain, groupby, islice
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.maintain.fetch.download import FileFetcher, PlannedFile, ReadyFile
from bkctl.process import heartbeat
from bkctl.restore.cluster.host_worker import HostContext
from bkctl.restore.cluster.hosts import HostWork, in_jobs
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile
from bkctl.restore.plan import RestoreRequest
from bkctl.restore.sst_check_and_build import SstValidator, validated
from bkctl.verify.files.file import DEFAULT, Finding

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_GROUPS_PER_JOB = 4

Group = tuple[PlannedFile, ...]

OnLoaded = Callable[[PlannedFile], None]
"""Receives each file once it is completely ingested, in the thread that runs the restore."""


def in_groups(files: Iterable[PlannedFile]) -> Iterator[Group]:
    """Group the SST files to restore by backup and key range, and yield them in ingestion order.

    Within a backup, default CF files without a write CF file of the same range come first.
    """
    for _, own in groupby(files, _backup_of):
        groups: dict[object, Group] = {}
        for planned in own:
            groups[planned.keys] = (*groups.get(planned.keys, ()), planned)
        yield from sorted(groups.values(), key=lambda e: (_stage(e), e[0].keys.start_key))


def load_here(
    groups: Iterable[Group],
    on_loaded: OnLoaded,
    what: RestoreRequest,
    host: HostContext,
    validator: SstValidator,
) -> tuple[Finding, ...]:
    """Fetch, validate and ingest groups of SST files through this machine.

    `on_loaded` receives each ingested file. Stop at the first batch that has corrupt files, and
    return the findings about them. Return an empty tuple on success.
    """
    backup, fetching = what.backup, what.fetching
    local_root = Path(backup.storage.path) if backup.storage.scheme == "local" else None
    size = fetching.jobs * _GROUPS_PER_JOB
    batches = (
        stage[at : at + size] for stage in _stages(groups) for at in range(0, len(stage), size)
    )
    loading: list[Future[Group]] = []
    with host.loader.stores.pd.threads(fetching.jobs, "load") as threads:
        # The final empty batch waits for the files that are still in flight.
        for batch in chain(batches, [[]]):
            fetcher = FileFetcher(
                host.storage, local_root, host.folder, verify=fetching.verify, cipher=backup.cipher
            )
            fetched = fetcher.fetch_all(list(chain.from_iterable(batch)), fetching.jobs)
            ready = validator.validate_files(fetched, lambda size: None)
            # The next batch is fetched while this one is being ingested.
            for future in loading:
                for planned in future.result():
                    on_loaded(planned)
            if findings := tuple(file.finding for file in ready if file.finding is not None):
                return findings
            rest = iter(ready)
            loading = [threads.submit(_ingest, host.loader, [*islice(rest, len(e))]) for e in batch]
    return ()


def load_on_hosts(
    groups: Iterable[Group], on_loaded: OnLoaded, what: RestoreRequest, hosts: HostWork
) -> tuple[Finding, ...]:
    """Have the cluster's hosts fetch, validate and ingest groups of SST files.

    `on_loaded` receives each ingested file. Stop at the first corrupt file, and return the finding
    about it. Return an empty tuple on success.
    """
    for stage in _stages(groups):
        jobs = (
            (some[0][0].keys.start_key, _LoadJob(some, what.fetching.verify, what.backup.cipher))
            for some in in_jobs(stage, lambda group: sum(each.file.size for each in group))
        )
        with closing(hosts.run(_load_on_host, jobs)) as results:
            for job, finding in results:
                if finding is not None:
                    return (finding,)
                for planned in chain.from_iterable(job.groups):
                    on_loaded(planned)
    return ()


class _LoadJob(Struct, frozen=True):
    groups: Sequence[Group]
    verify: bool
    cipher: Cipher | None


def _load_on_host(host: HostContext, job: _LoadJob) -> Finding | None:
    fetcher = FileFetcher(host.storage, None, host.folder, verify=job.verify, cipher=job.cipher)
    for group in job.groups:
        heartbeat.beat()
        ready = [validated(each, validates=job.verify) for each in map(fetcher.fetch, group)]
        if findings := [each.finding for each in ready if each.finding is not None]:
            return findings[0]
        _ingest(host.loader, ready)
    return None


def _ingest(loader: Loader, ready: Sequence[ReadyFile]) -> Group:
    files = [RecordFile(each.path, each.planned.family) for each in ready if each.path is not None]
    loader.load_all(files, " and ".join(each.planned.shown_name for each in ready))
    return tuple(each.planned for each in ready)


def _stages(groups: Iterable[Group]) -> Iterator[list[Group]]:
    """Split file groups into stages to ingest one by one. Within a stage, any order works."""
    return (list(found) for _, found in groupby(groups, _stage))


def _stage(group: Group) -> tuple[str, bool]:
    return _backup_of(group[0]), group[-1].family != DEFAULT


def _backup_of(planned: PlannedFile) -> str:
    return planned.shown_name.rpartition("/")[0].partition("/")[0]
