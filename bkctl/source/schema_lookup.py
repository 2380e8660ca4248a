"""Read TiDB's schemas from the stores before planning, to resolve table names and filters.

The TiDB meta keys are scanned like any other keys, at the same timestamp and by the same workers,
into a private temporary directory, with a random key. It is removed after they are read.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.errors import (
    AccessError,
    BkctlError,
    CancelledError,
    CorruptionError,
    KeyIsLockedError,
    LowSpaceError,
    SourceError,
    StorageError,
    UsageError,
)
from bkctl.keys import KeyRange, KeySet
from bkctl.process.events import Listener
from bkctl.process.folders import PrivateFolder
from bkctl.process.phases import phase
from bkctl.regions.plan import to_data_bounds
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.source.model.context import Reading, ReadPlan, RunContext
from bkctl.source.model.key_coverage import compute_coverage
from bkctl.source.model.output import TEMPORARY_SST, ScanOutput
from bkctl.source.model.scope import Scope
from bkctl.source.plan.build_plan import (
    CheckedPlan,
    Regions,
    find_refused,
    plan_reads,
    plan_regions,
)
from bkctl.source.results import LOCKED, RunResult
from bkctl.source.scan.run import scan_plan
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

_FOLDER, _NAME = "bkctl-schemas-", "schemas"


@contextlib.contextmanager
def open_store_schemas(
    reading: Reading,
    regions: Regions,
    context: RunContext,
    window: tuple[bytes, bytes] = (SCHEMAS, SCHEMAS_END),
    note_omitted: Callable[[list[UncoveredKeys]], None] = lambda keys: None,
) -> Iterator[SchemaReader]:
    """Yield a reader of TiDB's table definitions in the stores, as of the end of `reading.scope`.

    `window` is the range of TiDB meta keys to read. Raise SourceError if the stores lack part of
    that range, KeyIsLockedError if a transaction has locked a key in it, and CorruptionError if its
    data is corrupt. With `reading.may_omit`, `note_omitted` receives such keys instead.
    """
    if not context.executor.reaches_local_files:
        raise UsageError(
            "table names cannot be resolved for stores on other machines with --executor; use "
            "--topology, or remove --filter and specify keys by table ID, such as t100_r500"
        )
    reading = replace(reading, scope=Scope(reading.scope.end_ts, 0, *window), keeps_files=True)
    read, cipher = _plan(reading, regions, window), random_cipher()
    context = RunContext(context.executor, Listener(), context.is_cancelled, context.notify)
    with PrivateFolder(_FOLDER, reading.request.source.work_dir) as folder:
        spec = StorageSpec("local", path=str(folder / "files"))
        with open_storage(spec) as storage:
            output = ScanOutput(storage, spec, _NAME, sst=TEMPORARY_SST, cipher=cipher)
            with phase("reading the table definitions"):
                result = scan_plan(reading, read, output, (), context, renews=False)
            _check(result)
            for message in dict.fromkeys(result.repairs):
                context.notify(message)
            if result.lost:
                note_omitted(result.lost)
                context.notify(
                    f"some of TiDB's schemas were left out ({result.lost[0].reason}), so a table "
                    "may not be found by its name; if so, back up all tables"
                )
            files = sorted(result.files, key=lambda file: file.start_key)
            yield SchemaReader(BackupSnapshot(BackupDir(storage, _NAME), files, cipher).pairs)


def _plan(reading: Reading, regions: Regions, window: tuple[bytes, bytes]) -> ReadPlan:
    """Plan the scan of the TiDB meta keys in `window`; raise SourceError if some are missing."""
    stores, damage = reading.stores, regions.assignment
    store_id = stores.ident.store_id or None
    plan = plan_regions(regions, window, store_id, is_raw=False)
    refused = find_refused(plan, regions, stores, store_id)
    uncovered = compute_coverage(plan, KeySet((KeyRange(*window),)), 0, is_raw=False).uncovered
    if damage is not None and refused and refused[0].kind == CorruptionError.kind:
        raise CorruptionError(f"TiDB's schemas cannot be read: {refused[0].message}")
    if stores.ident.api_version != API_V1 or refused or uncovered:
        reason = refused[0].message if refused else uncovered[0].reason if uncovered else "API V2"
        raise SourceError(
            f"{stores.path}: cannot resolve table names, because TiDB's schemas (the keys "
            f"with the prefix 'm') cannot be read from this store: {reason}; specify keys by "
            "table ID instead, such as t100_r500"
        )
    read = plan_reads(reading, CheckedPlan(regions, plan, ()), lost=damage.lost if damage else ())
    # Dividing the other files among the workers would only take time.
    lower, upper = to_data_bounds(*window, False)
    reads = tuple(
        replace(
            each, files=[f for f in each.files if f.largest_key >= lower and f.smallest_key < upper]
        )
        for each in read.reads
    )
    return replace(read, reads=reads)


def _check(result: RunResult) -> None:
    if result.cancelled:
        raise CancelledError(0)
    for failure in result.failures:
        if failure.kind == LowSpaceError.kind:
            raise LowSpaceError(failure.message)
        message = f"TiDB's schemas cannot be read: {failure.message}"
        if failure.kind == LOCKED:
            raise KeyIsLockedError(message)
        is_io = issubclass(failure.error, StorageError | AccessError)
        raise (failure.host_error or (StorageError if is_io else BkctlError))(message)
