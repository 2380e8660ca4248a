"""Determine how much of a br log backup the repository's backups no longer need."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from bkctl.repository.backup_dir.recovery_point import UNKNOWN_TIME
from bkctl.repository.backupmeta.names import is_backup_name
from bkctl.repository.catalog.entries.summary import BackupState
from bkctl.repository.catalog.listing import Catalog, open_backup
from bkctl.repository.catalog.logs.log_backup import LogRange
from bkctl.repository.catalog.restorability.health import ChainHealth, LogHealth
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

    @property
    def clean_up_command(self) -> str:
        """The command that then removes the files of restores and compactions, since br 8.5.5.

        It cannot replace the first one, because it does not write the file from which br reads the
        log's start. Source: `RunStreamTruncate` in br/pkg/task/stream.go.
        """
        return f"{self.command} --clean-up-compactions"


def find_truncations(
    storage: Storage,
    spec: StorageSpec,
    catalog: Catalog,
    chains: Sequence[ChainHealth],
    named: Mapping[StorageSpec, LogHealth],
) -> Iterator[Truncation]:
    """Yield a truncation for each log with an unneeded part: the `named` ones, and those listed.

    The other arguments are the repository's. A truncation cannot be undone, so it needs an intact
    backup of all data in the log's time, and a repository of which nothing is unknown.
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
    if not logs or catalog.checks_error or not all(map(_is_examined, storage.list_folders())):
        return
    bases = [
        each.facts
        for chain in chains
        for each in chain.restorable
        if each.facts.mode == "txn"
        and each.facts.scope.is_unlimited
        and not (each.facts.is_lacking or catalog.chains.doubt(each))
    ]
    for log, cluster_id, times in {each[0].display: each for each in logs}.values():
        has_base = any(
            cluster_id in (0, each.cluster_id) and times.start_ts <= each.reach <= times.end_ts
            for each in bases
        )
        if has_base and (until_ts := _needed_from(catalog, cluster_id, times)) > times.start_ts:
            yield Truncation(log, until_ts)


def _is_examined(folder: str) -> bool:
    return is_backup_name(folder) or folder.startswith(".bkctl")


def _needed_from(catalog: Catalog, cluster_id: int, log: LogRange) -> int:
    """Return the earliest time from which a backup continues with the log, or 0 if unknown.

    Unfinished backups count too, because they can become usable. A directory without a timestamp
    can be a running backup of br, or hold further backups.
    """
    points = []
    for each in catalog.backups:
        facts = each.facts
        is_other = cluster_id and facts.cluster_id not in (None, cluster_id)
        if is_other or facts.mode in ("raw", "log") or each.name == "lost+found":
            continue
        if not facts.end_ts:
            return 0
        if facts.end_ts >= log.start_ts:
            if each.has_corrupt_metadata or each.state is BackupState.UNREADABLE:
                return 0
            # The log supplies the writes between a backup's recovery point and its end.
            points.append(facts.reach if facts.reach > UNKNOWN_TIME else facts.end_ts)
    return min(points, default=0)
