"""Take backups through bkctl's Python functions, without the command line."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from bkctl.backup.pipeline import take_backup
from bkctl.backup.request import BackupRequest
from bkctl.process.events import DoneRange, JobRange, OperationCounts
from bkctl.regions import pd
from bkctl.regions.region_map import RegionMap, whole_key_space
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.source.dispatch.local_executor import backup_workers
from bkctl.source.model.request import RegionMapLoader
from bkctl.source.model.scope import Scope
from bkctl.sst.write.writer import SstFormat
from bkctl.storage.url import open_storage, parse_storage
from bkctl.store.open_store import SourceOptions
from tests.support.forked import worker_ids


class Quiet:
    """A silent listener that records failures, and calls `on_event` with each event's name."""

    def __init__(self, on_event: Callable[[str], None] = lambda name: None) -> None:
        self.on_event = on_event
        self.failed: list[str] = []

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        self.on_event("started")

    def range_started(self, worker: int, backup_range: JobRange) -> None:
        self.on_event("range_started")

    def advanced(self, worker: int, kvs: int, plain_bytes: int) -> None:
        self.on_event("advanced")

    def range_done(self, worker: int, done: DoneRange) -> None:
        self.on_event("range_done")

    def range_failed(self, worker: int, backup_range: JobRange, kind: str, message: str) -> None:
        self.failed.append(message)
        self.on_event("range_failed")

    def gave_up(self, keys: object) -> None:
        self.on_event("gave_up")

    def finished(self) -> None:
        self.on_event("finished")

    def storage_used(self, counts: Sequence[OperationCounts]) -> None:
        self.on_event("storage_used")


def regions_from(path: Path) -> RegionMapLoader:
    return lambda source: (RegionMap.build(pd.load(path)), [])


def whole(source: object) -> tuple[RegionMap, list[Any]]:
    return whole_key_space(), []


def with_sst_format(options: dict[str, Any]) -> dict[str, Any]:
    """Return `options` with `compression` and `sst_max_size` replaced by an SstFormat, `sst`."""
    names = {"compression": "compression", "sst_max_size": "max_size"}
    sst = SstFormat(**{names[name]: options[name] for name in options if name in names})
    return {"sst": sst} | {name: options[name] for name in options if name not in names}


def request(store: Path, repository: Path, **options: Any) -> BackupRequest:
    map_file = store.parent / f"{store.name}.regions.json"
    options.setdefault("load_regions", regions_from(map_file) if map_file.exists() else whole)
    of = {name: options.pop(name) for name in Scope.__struct_fields__ if name in options}
    return BackupRequest(
        source=SourceOptions(store),
        storage=parse_storage(str(repository)),
        scope=Scope(**of),
        **with_sst_format(options),
    )


def backup(store: Path, repository: Path, **options: Any) -> Report:
    return take_backup(request(store, repository, **options), Quiet())


def cut_short(store: Path, repository: Path, **options: Any) -> Report:
    """Take a backup that is cancelled after its first range, and return its report.

    One of its two workers is stopped until then, so that some ranges remain unfinished.
    """
    seen: list[str] = []
    with backup_workers(2) as executor:
        held = worker_ids(executor.pool)[1]
        os.kill(held, signal.SIGSTOP)

        def one_is_done() -> bool:
            if "range_done" in seen:
                os.kill(held, signal.SIGCONT)
            return "range_done" in seen

        begun = request(store, repository, jobs=2, **options)
        return take_backup(begun, Quiet(seen.append), one_is_done, executor)


def files_of(repository: Path, name: str) -> tuple[BackupFile, ...]:
    with open_storage(parse_storage(str(repository))) as storage:
        return BackupDir(storage, name).read_meta().files
