"""Reads the schemas for `export --schemas-from` from a backup or from stores."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.export.loading.placement_policy import POLICIES
from bkctl.export.model.schemas import BorrowedSchemas, Schemas, read_schemas, schemas_at_end
from bkctl.export.sources.schema_choice import describe_damaged_schemas
from bkctl.repository.read.chain_reader import open_chain
from bkctl.repository.read.chain_salvage import SCHEMA_KEYS
from bkctl.repository.read.lost_keys import Loss, losses_within
from bkctl.source.plan.open_stores import RenewableStores, open_request
from bkctl.source.plan.replan import build_plan_input, plan_and_check
from bkctl.source.plan.schema_lookup import open_store_schemas
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.source.dispatch.executor import Executor
    from bkctl.source.model.request import BackupRequest


def schemas_of_backup(
    spec: StorageSpec, name: str | None, cipher: Cipher | None
) -> BorrowedSchemas:
    """Read the schemas of the backup `name` in `spec`, or of the newest backup if it is None."""
    with open_storage(spec) as storage:
        reader = open_chain(storage, name, cipher=cipher)
        schemas = replace(schemas_at_end(reader), notes=tuple(reader.all_warnings))
        schemas = _with_damage(schemas, reader.damaged(SCHEMA_KEYS))
        origin = f"{spec} (backup {reader.backups[-1]})"
        return BorrowedSchemas(schemas, origin, reader.newest[1].cluster_id, reader.end_ts)


def schemas_of_stores(
    request: BackupRequest, executor: Executor, is_cancelled: Callable[[], bool]
) -> BorrowedSchemas:
    """Read the newest schemas in the stores of `request`."""
    scope = replace(request.scope, start_key=SCHEMAS, end_key=SCHEMAS_END)
    with RenewableStores(partial(open_request, request, executor, is_cancelled)) as opened:
        ident = opened.stores.ident
        found = plan_and_check(
            opened, build_plan_input(request, scope, ident.store_id, is_cancelled)
        )
        peek = partial(
            open_store_schemas,
            opened.stores,
            found.regions,
            scope.end_ts,
            executor,
            work_dir=request.source.work_dir,
            resolves_locks=request.resolve_locks,
            is_cancelled=is_cancelled,
        )
        with peek() as reader:
            schemas = read_schemas(reader)
        with peek(POLICIES) as reader:
            schemas = replace(schemas, policies=tuple(reader.policies()))
        if (damage := found.regions.assignment) is not None and found.regions.skips_damaged:
            damaged = losses_within((*damage.lost, *damage.uncertain), SCHEMA_KEYS)
            schemas = _with_damage(schemas, damaged)
        return BorrowedSchemas(schemas, str(opened.stores.path), ident.cluster_id, 0)


def _with_damage(schemas: Schemas, damaged: list[Loss]) -> Schemas:
    """Mark `schemas` as incomplete if any of their keys are lost or uncertain."""
    if not damaged:
        return schemas
    return replace(schemas, loss=describe_damaged_schemas(f"--schemas-from: {damaged[0].reason}"))
