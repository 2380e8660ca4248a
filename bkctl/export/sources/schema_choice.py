"""Decides which schemas an export uses: the source's own, those of --schemas-from, or none."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.errors import (
    Advice,
    BkctlError,
    CancelledError,
    DamagedBackupError,
    KeyIsLockedError,
    ShortageError,
    SourceError,
    StorageError,
    UsageError,
    WorkerDiedError,
)
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.schemas import BorrowedSchemas, Schemas
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag

_BORROW = "take the schemas from a backup or another store with --schemas-from"


def choose_schemas(
    request: ExportRequest, read_own: Callable[[], Schemas], cluster_id: int, end_ts: int
) -> Schemas:
    """Return the schemas for an export of the cluster `cluster_id` as of `end_ts`.

    `read_own` reads those of the source. If that fails and the request allows it, the result has no
    tables and says why. Raise UsageError if --schemas-from belongs to another cluster.
    """
    if request.borrowed is not None:
        return _checked(request.borrowed, cluster_id, end_ts)
    try:
        return read_own()
    except (CancelledError, StorageError, ShortageError, WorkerDiedError):
        raise
    except BkctlError as e:
        is_gap = isinstance(e, SourceError)
        if isinstance(e, UsageError) and not is_gap:
            raise
        if request.tables is not None or not (
            request.skips_damaged or (is_gap and request.allow_gaps)
        ):
            option = Flag.ALLOW_GAPS if is_gap else Flag.SKIP_DAMAGED
            e.args = (f"{e}. You can also {_BORROW}",)
            if request.tables is not None and isinstance(e, DamagedBackupError):
                e.advising(way_out(option))  # The schemas in backupmeta may serve instead.
            if not request.accounts:
                by_id = {option.value: True, "tables": None}
                e.advising(Advice("To export rows by table ID", by_id))
            raise
        note = (
            f"{e}. Without TiDB's schemas, rows are exported by table ID; to get table and column "
            f"names, {_BORROW}"
        )
        is_locked = isinstance(e, KeyIsLockedError)
        what = "the keys with the prefix 'm', including " if is_locked else ""
        loss = f"{what}TiDB's schemas: {e}" if request.skips_damaged else ""
        return Schemas(notes=(note,), loss=loss, is_locked=is_locked)


def describe_damaged_schemas(reason: str) -> str:
    """Return the line of damaged-rows.txt for schemas that are partly lost or uncertain."""
    return f"some of TiDB's schemas, so table definitions may be missing or outdated: {reason}"


def _checked(borrowed: BorrowedSchemas, cluster_id: int, end_ts: int) -> Schemas:
    if cluster_id and borrowed.cluster_id not in (0, cluster_id):
        raise UsageError(
            f"--schemas-from {borrowed.origin}: its cluster ID is {borrowed.cluster_id}, but the "
            f"data is from cluster {cluster_id}, where the same table IDs mean other tables; "
            "specify a backup or store of that cluster"
        )
    notes, loss = list(borrowed.schemas.notes), borrowed.schemas.loss
    if not cluster_id or not borrowed.cluster_id:
        notes.append(
            f"cannot check that {borrowed.origin} is from the same cluster, because a cluster ID "
            "is not recorded; schemas of another cluster would give wrong rows"
        )
    when = f"as of {format_ts(borrowed.ts)}" if borrowed.ts else "as last written there"
    if borrowed.ts != end_ts:
        notes.append(
            f"the schemas are from {borrowed.origin} {when}, but the rows are as of "
            f"{format_ts(end_ts)}. If a table was altered or truncated in between, its columns or "
            "rows can be missing or wrong. Check AUTO_INCREMENT values and sequences after loading"
        )
        loss = loss or "any changes of TiDB's schemas between their time and that of the rows"
    return replace(borrowed.schemas, notes=tuple(notes), loss=loss, may_lack_tables=True)
