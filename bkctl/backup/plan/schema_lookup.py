"""Read TiDB's schemas from the stores before planning, to resolve table names and filters.

The TiDB meta keys are backed up like any other keys, at the same timestamp and by the same workers,
into a private temporary directory that is removed after they are read.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from bkctl.backup.dispatch.dispatcher import BackupRun, FairShares
from bkctl.backup.dispatch.executor import Executor
from bkctl.backup.dispatch.lock_retry import LOCKED
from bkctl.backup.model.key_coverage import compute_coverage
from bkctl.backup.plan.build_plan import Regions, find_refused, plan_regions, view_of
from bkctl.backup.worker.messages import DEFAULT_SST_MAX_SIZE, BackupTask
from bkctl.cluster.stores import Stores
from bkctl.errors import BkctlError, CancelledError, KeyIsLockedError, SourceError, UsageError
from bkctl.process.events import Listener
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.sst.write.writer import Compression
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.codec.cipher import Cipher

_FOLDER, _NAME = "bkctl-schemas-", "schemas"


@contextlib.contextmanager
def open_store_schemas(
    stores: Stores,
    regions: Regions,
    end_ts: int,
    executor: Executor,
    window: tuple[bytes, bytes] = (SCHEMAS, SCHEMAS_END),
    *,
    work_dir: Path | None = None,
    resolves_locks: bool = False,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> Iterator[SchemaReader]:
    """Yield a reader of TiDB's table definitions in the stores, as of the timestamp `end_ts`.

    `window` is the range of TiDB meta keys to read. Raise SourceError if the stores lack part of
    that range, KeyIsLockedError if a transaction has locked a key in it, and CorruptionError if its
    data is corrupt.
    """
    if not executor.reaches_local_files:
        raise UsageError(
            "table names cannot be resolved for stores on other machines with --executor; use "
            "--topology, or remove --filter and specify keys by table ID, such as t100_r500"
        )
    store_id = stores.ident.store_id or None
    plan = plan_regions(regions, window, store_id, is_raw=False)
    refused = find_refused(plan, regions, stores, store_id)
    uncovered = compute_coverage(plan, KeySet((KeyRange(*window),)), 0, is_raw=False).uncovered
    if stores.ident.api_version != API_V1 or refused or uncovered:
        reason = refused[0].message if refused else uncovered[0].reason if uncovered else "API V2"
        raise SourceError(
            f"{stores.path}: cannot resolve table names, because TiDB's schemas (the keys with "
            f"the prefix 'm') cannot be read from this store: {reason}"
        )
    cipher = _cipher(stores)
    with PrivateFolder(_FOLDER, work_dir) as folder:
        spec = StorageSpec("local", path=str(folder / "files"))
        task = BackupTask(
            views=tuple(view_of(source, source.ident.store_id) for source in stores.sources),
            start_ts=0,
            end_ts=end_ts,
            is_raw=False,
            family="default",
            compression=Compression("lz4"),
            sst_max_size=DEFAULT_SST_MAX_SIZE,
            storage=spec,
            name=_NAME,
            staging=folder,
            decides_locks=resolves_locks,
            cipher=cipher,
        )
        if resolves_locks:
            task = executor.route_locks(task, plan.ranges, stores, None)
        executor.staff(len(plan.ranges))
        shares = FairShares(plan.ranges, executor)
        result = BackupRun(executor, task, shares, Listener(), is_cancelled=is_cancelled).run()
        if result.cancelled:
            raise CancelledError(0)
        for failure in result.failures:
            message = f"TiDB's schemas cannot be read: {failure.message}"
            raise KeyIsLockedError(message) if failure.kind == LOCKED else BkctlError(message)
        with open_storage(spec) as storage:
            yield SchemaReader(
                BackupSnapshot(BackupDir(storage, _NAME), result.files, cipher).pairs
            )


def _cipher(stores: Stores) -> Cipher | None:
    """Return a random cipher if any store is encrypted, so that no plaintext is written to disk."""
    if not any(source.is_encrypted for source in stores.sources):
        return None
    from bkctl.codec.cipher import random_cipher

    return random_cipher()
