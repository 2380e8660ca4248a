"""Fetches, validates and ingests a backup's files, on this machine or on the cluster's hosts.

The backups are ingested oldest first, each with `default` before `write`, so that a concurrent
reader never finds a write record without its value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing
from itertools import chain, groupby
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.maintain.check.file import Finding
from bkctl.maintain.fetch.download import FileFetcher, PlannedFile, ReadyFile
from bkctl.process import heartbeat
from bkctl.restore.cluster.host_worker import Host
from bkctl.restore.cluster.hosts import HostWork, in_jobs
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.plan import RestoreRequest
from bkctl.restore.sst_check_and_build import SstValidator, validated

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_FILES_PER_JOB = 4

OnLoaded = Callable[[PlannedFile], None]
"""Receives each file once it is completely ingested, in the thread that runs the restore."""


def load_here(
    files: Iterable[PlannedFile],
    on_loaded: OnLoaded,
    what: RestoreRequest,
    host: Host,
    validator: SstValidator,
) -> tuple[Finding, ...]:
    """Load files through this machine. Stop at corrupt ones, and return the findings about them."""
    local_root = Path(what.storage.path) if what.storage.scheme == "local" else None
    size = what.jobs * _FILES_PER_JOB
    batches = (
        stage[at : at + size] for stage in _stages(files) for at in range(0, len(stage), size)
    )
    loading: list[Future[PlannedFile]] = []
    with host.loader.stores.pd.threads(what.jobs, "load") as threads:
        # The final empty batch waits for the files that are still in flight.
        for batch in chain(batches, [[]]):
            fetcher = FileFetcher(
                host.storage, local_root, host.folder, verify=what.verify, cipher=what.cipher
            )
            ready = validator.validate_files(fetcher.fetch_all(batch, what.jobs), lambda file: None)
            # The next batch is fetched while this one is being ingested.
            for future in loading:
                on_loaded(future.result())
            if findings := tuple(file.finding for file in ready if file.finding is not None):
                return findings
            loading = [threads.submit(_ingest, host.loader, file) for file in ready]
    return ()


def load_on_hosts(
    files: Iterable[PlannedFile], on_loaded: OnLoaded, what: RestoreRequest, hosts: HostWork
) -> tuple[Finding, ...]:
    """Do as `load_here` does, on the hosts."""
    for stage in _stages(files):
        jobs = (
            (some[0].keys.start_key, _Files(some, what.verify, what.cipher))
            for some in in_jobs(stage, lambda planned: planned.file.size)
        )
        with closing(hosts.run(_load_on_host, jobs)) as results:
            for job, finding in results:
                if finding is not None:
                    return (finding,)
                for planned in job.files:
                    on_loaded(planned)
    return ()


class _Files(Struct, frozen=True):
    files: Sequence[PlannedFile]
    verify: bool
    cipher: Cipher | None


def _load_on_host(host: Host, job: _Files) -> Finding | None:
    fetcher = FileFetcher(host.storage, None, host.folder, verify=job.verify, cipher=job.cipher)
    for planned in job.files:
        heartbeat.beat()
        ready = fetcher.fetch(planned)
        ready = validated(ready) if job.verify else ready
        if ready.finding is not None:
            return ready.finding
        _ingest(host.loader, ready)
    return None


def _ingest(loader: Loader, file: ReadyFile) -> PlannedFile:
    if file.path is not None:
        loader.load(file.path, file.planned.shown_name, file.planned.family)
        file.path.unlink()
    return file.planned


def _stages(files: Iterable[PlannedFile]) -> Iterator[list[PlannedFile]]:
    """Group the files by backup and column family. A group is ingested before the next starts."""

    def stage(planned: PlannedFile) -> tuple[str, str]:
        return planned.shown_name.split("/", 1)[0], planned.family

    return (list(found) for _, found in groupby(files, stage))
