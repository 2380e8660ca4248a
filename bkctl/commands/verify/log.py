"""Add the comparison with later backups and stores to the verification of a log."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.repository.catalog.log_comparisons import Extent
from bkctl.verify.log_comparison import LogComparer, LogRequest

if TYPE_CHECKING:
    from bkctl.source.model.replica_check import ReplicaCheck
    from bkctl.storage.url import StorageSpec
    from bkctl.verify.against.comparison_plan import Against
    from bkctl.verify.jobs.dispatcher import VerifyWorkers
    from bkctl.verify.result import Verification


def spec_within(repository: StorageSpec, name: str) -> StorageSpec:
    """Return the location of the directory `name` in a repository."""
    if repository.scheme == "local":
        return replace(repository, path=str(Path(repository.path) / name))
    return replace(repository, prefix=f"{repository.prefix}/{name}".lstrip("/"))


def with_comparisons(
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
