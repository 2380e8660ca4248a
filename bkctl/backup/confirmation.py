"""Decide whether TiKV may be asked to confirm a backup, and tell the user if it has not."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.backup.findings import record_base_damage
from bkctl.backup.request import BackupRequest
from bkctl.codec.tso import physical_ms
from bkctl.errors import ClusterError, StorageError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.process.events import Routine
from bkctl.process.phases import phase
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.source.model.base import BaseBackup
from bkctl.storage.base import Storage

if TYPE_CHECKING:
    from bkctl.clients.pd import PdClient

_PD_SECONDS = 15.0
# TiDB's minimum for tidb_gc_life_time, less the time for one request.
_SAFE_FROM_GC_SECONDS = 8 * 60

ScanAgain = Callable[[KeySet], "tuple[Report, Sequence[BackupFile], KeySet] | None"]
"""Saves keys in full; returns the backup's new report and files, and the replaced keys."""


class Confirmer:
    """Has TiKV confirm the backup of `request`.

    Create it between the end timestamp and the store snapshots. An import that changes the data
    at that timestamp after the snapshots is then running.
    """

    def __init__(
        self,
        request: BackupRequest,
        is_cancelled: Callable[[], bool],
        notify: Callable[[str], None],
    ) -> None:
        self._request, self._is_cancelled, self._notify = request, is_cancelled, notify
        self._was_importing = False
        if request.confirms:
            from bkctl.clients.etcd import is_importing

            with suppress(ClusterError, UsageError), self._connect() as pd:
                self._was_importing = is_importing(pd)

    def confirmed(
        self,
        report: Report,
        files: Sequence[BackupFile],
        storage: Storage,
        window: KeyRange,
        api_version: int,
        base: BaseBackup,
        *,
        is_live: bool,
        saw_damage: bool,
        scan_again: ScanAgain = lambda keys: None,
    ) -> Report:
        """Return the report of a backup that is ready to be published, with its confirmation.

        `is_live` means that some store was running, and `saw_damage` that some store is corrupt.
        """
        request = self._request
        if not request.confirms or request.cluster is None or storage.discards:
            return report
        # Imported late, because they load NumPy.
        from bkctl.confirm.chain import Draft
        from bkctl.confirm.run import ConfirmRequest, confirm, not_compared

        def redraft(keys: KeySet) -> tuple[Draft, KeySet] | None:
            nonlocal report
            if (scanned := scan_again(keys)) is None:
                return None
            report, files, replaced = scanned
            return Draft(report, files), replaced

        has_failed_before = False
        if saw_damage or report.repairs or report.is_damaged:
            found = not_compared(base.chain, "a store is damaged, and reading it could crash TiKV")
        elif report.start_ts and base.chain is None:
            found = not_compared(None, "the incremental backup has no base")
        elif not is_live and request.cluster.is_stopped():
            found = not_compared(base.chain, "TiKV is stopped")
        else:
            wanted = ConfirmRequest(
                storage=storage,
                base=base.chain,
                cipher=request.cipher,
                window=window,
                tables=request.tables,
                share=request.confirm_share,
                api_version=api_version,
                read_limit=request.source.read_limit,
                resolves_locks=request.resolve_locks,
                is_archive=request.storage.is_archive,
                was_importing=self._was_importing,
                connect=self._connect,
                check_gc=partial(self._check_gc, report.end_ts),
                scan_again=redraft,
                note_corruption=partial(self._note_corruption, storage, base),
                is_cancelled=self._is_cancelled,
                notify=self._notify,
            )
            with phase("comparing the backup with TiKV's checksums"):
                found = confirm(Draft(report, files), wanted)
            before = base.chain.confirmation if base.chain else None
            has_failed_before = before is not None and not before.share
        if found.reason and not found.share and has_failed_before:
            self._notify(
                f"TiKV has confirmed nothing of this backup or the one before: {found.reason}. "
                "Remove that cause, or specify --confirm none"
            )
        elif found.reason:
            what = "some keys were" if found.share else "the backup was"
            self._notify(Routine(f"{what} not compared with TiKV's checksums: {found.reason}"))
        return replace(
            report, confirmation=found, seconds=round(time.time() - report.started_at, 3)
        )

    def _connect(self) -> PdClient:
        from bkctl.clients.pd import PdClient

        assert self._request.cluster is not None
        return PdClient(self._request.cluster.pd, self._request.cluster.tls, seconds=_PD_SECONDS)

    def _check_gc(self, end_ts: int) -> None:
        """Raise ClusterError unless GC is kept from `end_ts`.

        PD's safe point does not tell, because TiDB deletes dropped tables before it advances it.
        """
        hold = self._request.gc_hold
        if hold is not None and hold.is_set and hold.protects(end_ts):
            hold.confirm()
        elif time.time() - physical_ms(end_ts) / 1000 > _SAFE_FROM_GC_SECONDS:
            raise ClusterError("no service safe point holds GC at the end timestamp")

    def _note_corruption(self, storage: Storage, base: BaseBackup, message: str) -> None:
        with suppress(StorageError):  # The warning has been given.
            record_base_damage(storage, base, self._request.cipher, message, self._notify)
