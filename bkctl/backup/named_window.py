"""Finds the keys of a backup that are given by the names of tables, before it is planned."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.backup.peek import peek_schemas
from bkctl.backup.replan import plan_and_check, wanted_by
from bkctl.tidb.keys import SCHEMAS, SCHEMAS_END

if TYPE_CHECKING:
    from bkctl.backup.job import RunContext
    from bkctl.backup.opening import Opened
    from bkctl.backup.request import BackupRequest


def with_window(
    request: BackupRequest, opened: Opened, store_id: int, context: RunContext
) -> BackupRequest:
    """The request with the keys that are meant; raises as `peek_schemas` does, and UsageError."""
    if request.read_window is None:
        return request
    scope = structs.replace(request.scope, start_key=SCHEMAS, end_key=SCHEMAS_END)
    found = plan_and_check(opened, wanted_by(request, scope, store_id, context.is_cancelled))
    with peek_schemas(
        opened.stores,
        found.regions,
        scope.end_ts,
        context.executor,
        work_dir=request.source.work_dir,
        resolves_locks=request.resolve_locks,
        is_cancelled=context.is_cancelled,
    ) as schemas:
        start, end = request.read_window(schemas)
    scope = structs.replace(request.scope, start_key=start, end_key=end)
    return structs.replace(request, scope=scope, read_window=None)
