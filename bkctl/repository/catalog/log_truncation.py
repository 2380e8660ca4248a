"""Determine how much of a br log backup the repository's backups no longer need."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping

from msgspec import Struct

from bkctl.repository.backup_dir.recovery_point import UNKNOWN_TIME
from bkctl.repository.catalog.health import LogHealth
from bkctl.repository.catalog.listing import Catalog, open_backup
from bkctl.repository.catalog.log_backup import LogRange
from bkctl.repository.catalog.summary import BackupState
from bkctl.storage.base import Storage
from bkctl.storage.spec import StorageSpec


class Truncation(Struct, frozen=True):
    """The `log` is not needed before `until_ts`."""

    log: StorageSpec
    until_ts: int

    @property
    def command(self) -> str:
        """The command that removes that part."""
        return f"br log truncate --until {self.until_ts} --storage {shlex.quote(self.log.argument)}"


def find_truncations(
    storage: Storage, spec: StorageSpec, catalog: Catalog, named: Mapping[StorageSpec, LogHealth]
) -> Iterator[Truncation]:
    """Yield a truncation for each log with an unneeded part: the `named` ones, and those listed.

    `storage`, `spec` and `catalog` are the repository's.
    """
    listed = [
        (
            spec.below(open_backup(storage, each.name).object_name("")),
            each.facts.cluster_id or 0,
            LogRange(each.facts.start_ts or 0, each.facts.end_ts or 0),
        )
        for each in catalog.backups
        if each.state is BackupState.LOG
    ]
    logs = *listed, *((log, health.cluster_id, health.range) for log, health in named.items())
    for log, cluster_id, times in {each[0].display: each for each in logs}.values():
        if (until_ts := _needed_from(catalog, cluster_id, times)) > times.start_ts:
            yield Truncation(log, until_ts)


def _needed_from(catalog: Catalog, cluster_id: int, log: LogRange) -> int:
    """Return the earliest time from which a backup continues with the log, or 0 if unknown.

    Unfinished and unreadable backups count too, because they can become usable.
    """
    points, has_base = [], False
    for each in catalog.backups:
        facts = each.facts
        is_other = cluster_id and facts.cluster_id not in (None, cluster_id)
        if is_other or facts.mode in ("raw", "log"):
            continue
        if not facts.end_ts:
            if each.state is not BackupState.UNFINISHED:
                return 0
        elif facts.end_ts >= log.start_ts:
            # The log supplies the writes between a backup's recovery point and its end.
            points.append(facts.reach if facts.reach > UNKNOWN_TIME else facts.end_ts)
            has_base |= each.is_whole and facts.end_ts <= log.end_ts
    return min(points) if has_base else 0
