"""Reads the schemas for `export --schemas-from` from a backup or from stores."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.export.model.schemas import BorrowedSchemas, Schemas, read_schemas, schemas_at_end
from bkctl.export.sources.schema_choice import describe_damaged_schemas
from bkctl.process.events import Listener
from bkctl.repository.read.chain_reader import open_chain
from bkctl.repository.read.lost_keys import Loss, losses_within
from bkctl.source.model.context import RunContext
from bkctl.source.stores import StoreSource, opened_stores
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.tablecodec import POLICIES, SCHEMA_KEYS

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.repository.read.gate import ReadGate
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.workers import Executor


def schemas_of_backup(
    spec: StorageSpec, name: str | None, cipher: Cipher | None, gate: ReadGate
) -> BorrowedSchemas:
    """Read the schemas of the backup `name` in `spec`, or of the newest backup if it is None."""
    with open_storage(spec) as storage:
        reader = open_chain(storage, name, cipher=cipher)
        reader.admit(gate, spec, SCHEMA_KEYS)
        schemas = replace(schemas_at_end(reader), notes=tuple(map(str, reader.warnings)))
        schemas = _with_damage(schemas, reader.damaged(SCHEMA_KEYS))
        origin = f"{spec} (backup {reader.backups[-1]})"
        return BorrowedSchemas(schemas, origin, reader.newest[1].cluster_id, reader.end_ts)


def schemas_of_stores(
    request: SourceRequest, executor: Executor, is_cancelled: Callable[[], bool]
) -> BorrowedSchemas:
    """Read the newest schemas in the stores of `request`."""
    context = RunContext(executor, Listener(), is_cancelled)
    with opened_stores(request, context, _read_newest) as borrowed:
        return borrowed


def _read_newest(source: StoreSource) -> BorrowedSchemas:
    found, end_ts = source.check_schemas(), source.request.scope.end_ts
    with source.schemas(found, end_ts) as reader:
        schemas = read_schemas(reader)
    with source.schemas(found, end_ts, POLICIES) as reader:
        schemas = replace(schemas, policies=tuple(reader.policies()))
    if (damage := found.regions.assignment) is not None and found.regions.skips_damaged:
        damaged = losses_within((*damage.lost, *damage.uncertain), SCHEMA_KEYS)
        schemas = _with_damage(schemas, damaged)
    return BorrowedSchemas(schemas, str(source.stores.path), source.stores.ident.cluster_id, 0)


def _with_damage(schemas: Schemas, damaged: list[Loss]) -> Schemas:
    """Mark `schemas` as incomplete if any of their keys are lost or uncertain."""
    if not damaged:
        return schemas
    return replace(schemas, loss=describe_damaged_schemas(f"--schemas-from: {damaged[0].reason}"))
