"""Decides whether a backup's indexes can be trusted to match its rows, as they did in TiKV."""

from __future__ import annotations

from bkctl.pitr.log.base import recovery_point
from bkctl.repository.backupmeta.br_compat import is_own
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.plan import RestorePlan, RestoreRequest
from bkctl.verdict.decision import is_doubt


def is_sound(what: RestoreRequest, plan: RestorePlan) -> bool:
    """Return whether the planned chain is a snapshot of one moment, without any known fault.

    A log and br's incremental backups can lack ingested entries. A backup that may lack its last
    commits can have only a part of a transaction.
    """
    return (
        not (what.backup.storage.overlay or plan.is_inexact)
        and not any(map(is_doubt, what.verdict.notices))
        and not any(each.findings or each.difference for each in plan.chain)
        and all(is_own(each.meta.br_version) for each in plan.loaded.backups[1:])
        and recovery_point(ChainReader(plan.loaded, what.backup.cipher)) >= plan.end_ts
    )
