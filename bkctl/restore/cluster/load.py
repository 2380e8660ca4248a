"""Fetches, validates and ingests a backup's files, on this machine or on the cluster's hosts.

The backups are ingested oldest first. The `default` and `write` files of one key range form a
group, which is ingested in one request, so neither a reader nor TiFlash finds only one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain, groupby
from operator import attrgetter
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.maintain.fetch.download import FetchMethod, FileFetcher, PlannedFile
from bkctl.process import bugs, heartbeat
from bkctl.restore.cluster.changed_sums import ChangedSums
from bkctl.restore.cluster.checks.space import Space, stored_size
from bkctl.restore.cluster.jobs.host_worker import HostContext
from bkctl.restore.cluster.jobs.workers import Workers, in_jobs
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile
from bkctl.restore.cluster.verify import Expected, ExpectedSource, ReadBack, read_with_copies
from bkctl.restore.plan import RestoreRequest
from bkctl.restore.sst_check_and_build import OnRecords, validated
from bkctl.verify.files.file import DEFAULT, Finding

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

Group = tuple[PlannedFile, ...]

OnLoaded = Callable[[PlannedFile], None]
"""Receives each file once it is completely ingested, in the thread that runs the restore."""


def in_groups(files: Iterable[PlannedFile]) -> Iterator[Group]:
    """Group the SST files to restore by backup and key range, and yield them in ingestion order.

    Within a backup, default CF files without a write CF file of the same range come first.
    """
    for _, own in groupby(files, attrgetter("backup")):
        groups: dict[object, Group] = {}
        for planned in own:
            groups[planned.keys] = (*groups.get(planned.keys, ()), planned)
        yield from sorted(groups.values(), key=lambda e: (_stage(e), e[0].keys.start_key))


def load_files(
    groups: Iterable[Group],
    on_loaded: OnLoaded,
    what: RestoreRequest,
    workers: Workers,
    space: Space,
    read_back: ReadBack | None,
) -> tuple[Finding, ...]:
    """Have the workers fetch, validate and ingest groups of SST files.

    `on_loaded` receives each ingested file. Stop at the first corrupt file, and return the finding
    about it. Return an empty tuple on success.
    """

    def job_of(some: Sequence[Group]) -> tuple[bytes, _LoadJob]:
        key = some[0][0].keys.start_key
        space.take(key, stored_size(chain.from_iterable(some)))
        sources = [
            [
                e
                for own in group
                for e in read_back.sources_with(own.backup, own.file.name)
                if own.window is None
            ]
            if read_back
            else []
            for group in some
        ]
        return key, _LoadJob(some, what.fetching.verify, what.backup.cipher, sources)

    for stage in _stages(groups):
        jobs = map(job_of, in_jobs(stage, stored_size))
        with closing(workers.run(_load, jobs)) as results:
            for job, result in results:
                if isinstance(result, Finding):
                    return (result,)
                if read_back is not None:
                    read_back.remember(result)
                for planned in chain.from_iterable(job.groups):
                    on_loaded(planned)
    return ()


class _LoadJob(Struct, frozen=True):
    groups: Sequence[Group]
    verify: bool
    cipher: Cipher | None
    sources: Sequence[Sequence[ExpectedSource]]


def _load(host: HostContext, job: _LoadJob) -> Finding | list[Expected]:
    fetcher = FileFetcher(
        host.storage,
        host.local_root,
        host.folder,
        verify=job.verify,
        cipher=job.cipher,
        scratch=host.loader.cipher,
    )
    expected: list[Expected] = []
    for group, sources in zip(job.groups, job.sources, strict=True):
        names = " and ".join(each.shown_name for each in group)
        with bugs.working_on(names):
            files, changed = [], _changed_sums(host, group, sources) if job.verify else None
            copies: dict[bytes, RecordFile] = {}
            for planned in group:
                heartbeat.beat()
                properties = host.loader.properties_for(planned.family)
                look = partial(_pass_on, properties.add, changed, planned.family)
                ready = validated(fetcher.fetch(planned), look, validates=job.verify)
                if ready.finding is not None:
                    return ready.finding
                if ready.path is not None:
                    files.append(
                        RecordFile(ready.path, planned.family, properties.finish(), ready.cipher)
                    )
                    if planned.file.sha256 and ready.how is not FetchMethod.REWRITTEN:
                        copies[planned.file.sha256] = files[-1]
            own = [replace(sources[0], sums=changed.sums())] if changed else sources
            expected += read_with_copies(own, host.storage, copies)
            host.loader.load_all(files, names)
    return expected


def _changed_sums(
    host: HostContext, group: Group, sources: Sequence[ExpectedSource]
) -> ChangedSums | None:
    """Return the means to derive a range's totals, if `group` is its files of the full backup."""
    if len(sources) != 1 or (full := sources[0].full) is None:
        return None
    excerpt = sources[0].excerpt
    whole = {(e.file.name, e.file.sha256) for e in group if e.window is None}
    if whole != {(e.name, e.sha256) for e in excerpt.layers[0].files}:
        return None
    return ChangedSums.read(excerpt, full, host.storage)


def _pass_on(
    add: OnRecords, changed: ChangedSums | None, family: str, keys: ByteStrings, values: ByteStrings
) -> None:
    add(keys, values)
    if changed is not None:
        changed.see(family, keys, values)


def _stages(groups: Iterable[Group]) -> Iterator[list[Group]]:
    """Split file groups into stages to ingest one by one. Within a stage, any order works."""
    return (list(found) for _, found in groupby(groups, _stage))


def _stage(group: Group) -> tuple[str, bool]:
    return group[0].backup, group[-1].family != DEFAULT
