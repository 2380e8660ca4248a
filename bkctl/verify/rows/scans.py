"""Scan keys of a backup or of stores on workers, to check rows against indexes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.errors import CancelledError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.process.folders import PrivateFolder, temp_file_errors
from bkctl.regions.spans import keys_span
from bkctl.source.model.output import ScanOutput
from bkctl.storage.scratch import write_scratch
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.verify.rows.task import RowCheckPass

if TYPE_CHECKING:
    from bkctl.source.interface import PlannedSource
    from bkctl.source.model.context import RunContext
    from bkctl.source.results import RunResult
    from bkctl.verify.rows.tables import CheckedTables

_NOWHERE = StorageSpec("noop")

Scan = Callable[..., "RunResult"]
"""Scans a `KeySet`; keyword arguments are fields of `RowCheckPass`."""


@contextlib.contextmanager
def sharing(
    tables: CheckedTables, context: RunContext, work_dir: Path | None
) -> Iterator[RowCheckPass]:
    """Write the table schemas to an encrypted temporary file, and yield a task that reads it."""
    with PrivateFolder("bkctl-rows-", work_dir) as folder:
        path, cipher = folder / "tables", random_cipher()
        with temp_file_errors(folder):
            write_scratch(path, tables.encode(), cipher)
        context.workers.share_file(path)
        yield RowCheckPass(path, cipher)


@contextlib.contextmanager
def scanning(
    source: PlannedSource, tables: CheckedTables, context: RunContext, work_dir: Path | None
) -> Iterator[Scan]:
    """Share the table schemas with the workers, and yield a function that scans `source`.

    The function takes the keys to scan, and `RowCheckPass` fields that say what to compute.

    The function raises CancelledError, and the error of a host that made a range fail.
    """
    with sharing(tables, context, work_dir) as task, open_storage(_NOWHERE) as storage:

        def scan(keys: KeySet, **fields: Any) -> RunResult:
            others = [keys_span(each, is_raw=False) for each in (ALL_KEYS - keys).ranges]
            output = ScanOutput(storage, _NOWHERE, "rows", consumer=replace(task, **fields))
            result = source.scan(output, others, context)
            if result.cancelled:
                raise CancelledError(0)
            for failure in result.failures:
                if failure.host_error is not None:
                    raise failure.host_error(failure.message)
            return result

        yield scan


def read_keys(source: PlannedSource, result: RunResult) -> KeySet:
    """Return the keys that a scan has read, without the keys that are lost or uncertain."""
    done = KeySet.of(KeyRange(e.raw_start_key, e.raw_end_key) for e in result.done_ranges)
    damaged = (*source.lost, *source.omitted, *source.uncertain, *result.lost, *result.uncertain)
    return done - KeySet.of(each.keys for each in damaged)
