"""Verify the logs in a repository, and compare a log with later backups and stores."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.commands.options.source.region_map import naming_region_map
from bkctl.commands.verify.run import Run, notify_or_doubt, with_place
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.repository.catalog.logs.log_comparisons import Extent
from bkctl.verify.log_comparison import LogComparer, LogRequest

if TYPE_CHECKING:
    from bkctl.process.events import Listener
    from bkctl.source.model.replica_check import ReplicaCheck
    from bkctl.storage.url import StorageSpec
    from bkctl.verify.against.comparison_plan import Against
    from bkctl.verify.jobs.dispatcher import VerifyWorkers
    from bkctl.verify.result import Verification
    from bkctl.verify.verifier import Verifier

    _Compare = Callable[[Verification, StorageSpec], Verification]


def verify_logs(
    run: Run,
    verifier: Verifier,
    spec: StorageSpec,
    names: list[str],
    compare: _Compare | None,
    *,
    is_alone: bool,
) -> None:
    """Verify the br log backups `names` in the repository, and record their results.

    `compare`, if set, compares a log backup with later backups or stores. An error ends the run
    only if there is nothing else to verify (`is_alone`).
    """

    def check(name: str, listener: Listener) -> Verification:
        found = verifier.verify(name, listener)
        return found if compare is None else compare(found, _spec_within(spec, name))

    for name in names:
        found = run.attempt(verifier, name, check, is_alone=is_alone)
        verifier.record(found, _spec_within(spec, name))
        run.load_table_names(found, spec)
        run.add(with_place(found, verifier.workers.hosts))


def comparer(
    run: Run,
    verifier: Verifier,
    spec: StorageSpec,
    names: list[str] | None,
    against: Against | None,
) -> _Compare:
    """Return a function that compares a log backup with the backups `names` and the stores."""
    replicas = next((each.replicas for each in reversed(run.found) if each.replicas), None)
    options, keys = run.options, run.options.log_backup.keys()
    means = run.cipher, keys, options.backups.store_id, options.access.work_dir

    def compare(found: Verification, log_spec: StorageSpec) -> Verification:
        request = LogRequest(spec, log_spec, *means, run.listener, notify_or_doubt)
        with naming_region_map(run.stores.region_map):
            return _with_comparisons(found, request, verifier.workers, names, against, replicas)

    return compare


def _spec_within(repository: StorageSpec, name: str) -> StorageSpec:
    """Return the location of the directory `name` in a repository."""
    if repository.scheme == "local":
        return replace(repository, path=str(Path(repository.path) / name))
    return replace(repository, prefix=f"{repository.prefix}/{name}".lstrip("/"))


def _with_comparisons(
    found: Verification,
    request: LogRequest,
    workers: VerifyWorkers,
    names: Sequence[str] | None,
    against: Against | None,
    replicas: ReplicaCheck | None,
) -> Verification:
    """Compare a verified log backup with the backups `names`, and with the stores `against`.

    Return its verification result `found`, with the differences added. An empty `names` selects the
    newest backups within the log's time range, and None selects all such backups.
    """
    if (log_range := found.log.times) is None:
        return found  # The damage has been reported.
    if found.log.lacks_key:  # The signs are all that checks the time after the newest backup.
        found = found.with_log(not_compared=found.not_checked, extent=Extent.INCOMPLETE)
        found = replace(found, not_checked=())
    started_at = time.monotonic()
    try:
        comparer = LogComparer(request, workers, found)
    except (CorruptionError, DamagedBackupError):
        if found.damages:
            return found  # The reported damage makes the whole log unreadable.
        raise
    with contextlib.closing(comparer):
        comparer.with_backups(names, is_optional=against is not None)
        if against is not None:
            comparer.with_stores(against, names[-1] if names else None, replicas)
    comparer.warn()
    compared, seconds = comparer.found, round(found.seconds + time.monotonic() - started_at, 3)
    is_wrong = compared.status in ("differs", "damaged")
    if found.status == "ok" and (is_wrong or compared.log.extent is Extent.INCOMPLETE):
        # The first note describes the log's range, all of which had seemed restorable.
        times = f"br log backup from {log_range.describe()}"
        compared = replace(compared, notes=(times, *compared.notes[1:]))
    return replace(compared, seconds=seconds)
