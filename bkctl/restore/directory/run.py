"""Restores a backup chain into a new RocksDB directory.

1. plan     select the backups, their files, and the key range needed from each file
2. fetch    fetch the missing files into a temporary directory next to the target, and check them
3. ingest   ingest the backups, oldest first, into a new store in the temporary directory
4. publish  atomically rename the store to the target, which is unchanged until then

Fetched files are kept after a failure, for the next attempt. `--update` works the same way: it
reuses the files of the earlier restore, builds a complete new store, and atomically exchanges the
two directories.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.maintain.fetch.download import FetchMethod, FileFetcher, ReadyFile
from bkctl.maintain.fetch.local_files import FETCHED, LocalFileCache
from bkctl.maintain.fetch.progress import Advance, FileCounter
from bkctl.restore.directory.manifest import write_record
from bkctl.restore.directory.target_dir import (
    TargetDirectory,
    building,
    check_target,
    planned_contents,
    publish,
)
from bkctl.restore.plan import RestorePlan, RestoreRequest, planning
from bkctl.restore.sst_check_and_build import ValidatingStoreBuilder
from bkctl.storage.base import Storage
from bkctl.storage.limit import RateLimit, TokenBucket
from bkctl.storage.url import StorageSpec
from bkctl.verdict.notice import Notify
from bkctl.verify.files.file import Finding


class RestoreResult(Struct, frozen=True):
    """The outcome of a restore into a directory.

    If there are `findings`, the backup is corrupt and the target is unchanged. `counts` says how
    many files were obtained in each way, such as by download or by hard link. All counts are 0 if
    the target was already up to date.
    """

    plan: RestorePlan
    target: Path
    findings: tuple[Finding, ...]
    counts: tuple[tuple[FetchMethod, int], ...]
    seconds: float


def checked_target(request: RestoreRequest) -> TargetDirectory:
    """Return the directory to restore into; raise UsageError if no backup could go there."""
    return check_target(request, _local_root(request.backup.storage))


def plan_restore(request: RestoreRequest) -> RestorePlan:
    """Return the plan for a restore into a directory, without changing anything.

    Data files are read only with `--skip-damaged`, to find the lost keys.

    Raise UsageError for an invalid target, backup or key range, and StorageError if the repository
    cannot be read.
    """
    target = checked_target(request)
    with planning(request) as (_, plan):
        return _compared_with_target(plan, request, target)


def restore(
    request: RestoreRequest,
    advance: Advance = lambda progress: None,
    notify: Notify = lambda message: None,
) -> RestoreResult:
    """Restore a backup chain into the directory `request.target`, and return the outcome.

    Corrupt backup files are listed in the outcome's `findings`. If there are none, the directory is
    complete and synced to disk. `advance` receives progress updates.

    Raise UsageError before anything is started, and StorageError if the repository or the target
    fails. After any failure the target is unchanged. Downloaded files may be kept next to the
    target for the next attempt, and `notify` then receives a message with their location.
    """
    started_at = request.started_at()
    target = checked_target(request)
    with (
        ValidatingStoreBuilder(request.fetching) as builder,
        planning(request) as (storage, planned),
    ):
        plan = _compared_with_target(planned, request, target)
        findings, counts = plan.findings, dict.fromkeys(FetchMethod, 0)
        if not findings and not plan.is_held:
            with building(target, notify) as folder:
                ready = _fetch(request, plan, storage, target, folder.path, builder, advance)
                for file in ready:
                    counts[file.how] += 1
                findings = tuple(file.finding for file in ready if file.finding is not None)
                hashes = _hashes_by_inode(ready)
                findings = findings or builder.build(ready, folder.path / "db")
                if not findings:
                    if request.tables is None and not plan.differs_from_backup:
                        write_record(folder.path / "db", planned_contents(plan, request), hashes)
                    publish(folder.path / "db", target)
                    folder.close()
    seconds = round(time.monotonic() - started_at, 3)
    return RestoreResult(plan, target.path, findings, tuple(counts.items()), seconds)


def _compared_with_target(
    plan: RestorePlan, request: RestoreRequest, target: TargetDirectory
) -> RestorePlan:
    is_held = not plan.findings and target.is_up_to_date(planned_contents(plan, request))
    return replace(plan, is_held=is_held)


def _local_root(spec: StorageSpec) -> Path | None:
    return Path(spec.path) if spec.scheme == "local" else None


def _fetch(
    request: RestoreRequest,
    plan: RestorePlan,
    storage: Storage,
    target: TargetDirectory,
    folder: Path,
    builder: ValidatingStoreBuilder,
    advance: Advance,
) -> list[ReadyFile]:
    staging = folder / "files"
    staging.mkdir()
    older = target.older.files() if target.older is not None else {}
    local_files = LocalFileCache(folder / FETCHED, older)
    local_files.forget_all_but(planned.file.sha256 for planned in plan.files)
    rate = request.fetching.rate_limit
    bucket = rate and TokenBucket(RateLimit(rate, folder / "rate"))
    fetcher = FileFetcher(
        storage,
        _local_root(request.backup.storage),
        staging,
        verify=request.fetching.verify,
        cipher=request.backup.cipher,
        local_files=local_files,
        rate=rate,
        take=bucket.take if bucket else lambda nbytes: None,
    )
    counter = FileCounter(len(plan.files), plan.size, advance)
    try:
        return builder.validate_files(
            fetcher.fetch_all(plan.files, request.fetching.jobs), counter.add
        )
    finally:
        if bucket:
            bucket.close()


def _hashes_by_inode(ready: Iterable[ReadyFile]) -> dict[int, bytes]:
    """Return the SHA-256 of each SST file that is ingested unchanged, keyed by inode number.

    File names cannot serve as keys, because RocksDB renames the files that it ingests.
    """
    return {
        file.path.stat().st_ino: file.planned.file.sha256
        for file in ready
        if file.path is not None and file.how is not FetchMethod.REWRITTEN
    }
