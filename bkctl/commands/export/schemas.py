"""Open `export --schemas-from`, which takes TiDB's schemas from another source."""

from __future__ import annotations

import glob
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.commands.export.sources import stores_to_read
from bkctl.commands.options.selection.raw_kv import RawOfVersion
from bkctl.commands.options.source.store import SourceAccess
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.commands.runtime.verdict import current_gate
from bkctl.errors import Advice, BkctlError, CancelledError, UsageError

if TYPE_CHECKING:
    from bkctl.commands.export.options import SchemaSource
    from bkctl.commands.options.stored.encryption import Encryption
    from bkctl.export.model.request import ExportRequest
    from bkctl.export.model.schemas import BorrowedSchemas
    from bkctl.export.output.destination import Destination
    from bkctl.storage.url import StorageSpec


def read_schemas(
    source: SchemaSource,
    request: ExportRequest,
    access: SourceAccess,
    encryption: Encryption,
    destination: Destination,
    is_cancelled: Callable[[], bool],
) -> BorrowedSchemas | None:
    """Return the schemas of --schemas-from, or None if it is not set.

    Raise UsageError if that source has no TiDB schemas, and the errors of reading it.
    """
    where = source.schemas_from
    if source.schemas_backup is not None and (where is None or _is_store(where)):
        raise UsageError(
            "--schemas-backup requires a backup repository; specify it with --schemas-from"
        )
    if where is None:
        return None
    from bkctl.export.sources.borrowed_schemas import schemas_of_backup

    try:
        if _is_store(where):
            found = _of_stores(where, request, access, destination, is_cancelled)
        else:
            cipher = encryption.cipher()
            spec = parse_storage_option(where, cipher)
            _check_apart(request, spec)
            found = schemas_of_backup(spec, source.schemas_backup, cipher, current_gate())
    except CancelledError:
        raise
    except BkctlError as e:
        e.args = (f"cannot read --schemas-from: {e}",)
        raise
    if not found.schemas.tables:
        raise UsageError(
            f"--schemas-from {found.origin}: it has no TiDB schemas; specify another backup or "
            "store"
        ).advising(
            Advice(
                "To export rows by table ID",
                {
                    "skip_damaged": True,
                    "schemas_from": None,
                    "schemas_backup": None,
                    "tables": None,
                },
            )
        )
    return found


def _is_store(where: str) -> bool:
    """Return whether `where` is a TiKV store, a directory of stores or a pattern for stores."""
    from bkctl.store.datadir.layout import stores_in

    paths = [where] if os.path.exists(where) else glob.glob(where)
    return any(
        stores_in(Path(path))
        or any(os.path.exists(f"{path}/{each}") for each in ("CURRENT", "db/CURRENT", "db/LOCK"))
        for path in paths
    )


def _check_apart(request: ExportRequest, spec: StorageSpec) -> None:
    from bkctl.export.output.check_destination import check_apart_from_backups
    from bkctl.storage.url import open_storage

    with open_storage(spec) as storage:
        check_apart_from_backups(request.to, spec, storage)


def _of_stores(
    where: str,
    request: ExportRequest,
    access: SourceAccess,
    destination: Destination,
    is_cancelled: Callable[[], bool],
) -> BorrowedSchemas:
    from bkctl.export.output.check_destination import check_apart_from_stores
    from bkctl.export.run import export_workers
    from bkctl.export.sources.borrowed_schemas import schemas_of_stores

    # The options for the logs and for the recovery of the exported stores do not apply here.
    own = SourceAccess(
        allow_minority=True,
        work_dir=access.work_dir,
        master_key=access.master_key,
        data_key=access.data_key,
        read_limit=access.read_limit,
        priority=access.priority,
    )
    fresh = replace(request, resume=False, allow_gaps=True, jobs=1)
    stores = stores_to_read(fresh, [where], None, own, RawOfVersion(), None, destination)
    check_apart_from_stores(request.to, (each.path for each in (stores.source, *stores.others)))
    with export_workers(1) as executor:
        return schemas_of_stores(stores, executor, is_cancelled)
