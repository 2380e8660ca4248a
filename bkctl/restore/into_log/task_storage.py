"""Opens the storage of a log backup task, if bkctl can prove that it is the task's own.

A copy of the log must never get a restore's files, or the log itself would lack the rows. Any
storage must be a log of this cluster with all checkpoints that the stores have saved. A bucket must
also have the task's name, prefix and endpoint. The path of a directory proves nothing, so every
store must read a file that bkctl has just put there.

The task's credentials are never used. A bucket is reached like `--log`, or else like `--storage`.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from bkctl.clients.etcd.log_task import TaskInfo, read_saved_checkpoints
from bkctl.clients.ingest.shared_folder import PROBE_KEY, read_problem
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto.backup_pb2 import BackupMeta
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.process.files.reads import is_dir
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.catalog.logs.log_backup import CHECKPOINT_FOLDER, MIGRATIONS_FOLDER
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.mvcc_sst_writer import write_records
from bkctl.restore.into_log.migrations import append_obstacle, open_log
from bkctl.storage.base import Storage, map_concurrently
from bkctl.storage.spec import StorageSpec

RESTORES_FOLDER = f"{LOG_DATA_FOLDER}/ext_backups"
_MOST_META_BYTES = 1 << 20
_PROBE = "bkctl-probe-"
# The URL options that say how the user reaches a service, and not how files are stored there.
_ACCESS = frozenset(
    [
        "access-key",
        "account-key",
        "account-name",
        "ca",
        "credentials-file",
        "endpoint",
        "external-id",
        "force-path-style",
        "profile",
        "provider",
        "role-arn",
        "sas-token",
        "secret-access-key",
        "session-token",
        "timeout",
    ]
)
_ENDPOINT_VARIABLES = {
    "s3": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
    "gcs": ("STORAGE_EMULATOR_HOST",),
}


def check_writable(spec: StorageSpec) -> None:
    """Raise StorageError unless this machine can create, replace and delete files in a log."""
    with open_log(spec) as storage:
        storage.read(META_NAME, _MOST_META_BYTES)
        name = _probe_name()
        storage.write(name, b"1")
        try:
            storage.write(name, b"2")
        finally:
            storage.delete(name)


def remove_probes(spec: StorageSpec) -> None:
    """Delete the test files that killed runs have left in a log.

    At worst, a restore that is using its own at this moment writes transactions.
    """
    with suppress(StorageError), open_log(spec) as storage:  # They do no harm.
        left = (each for each in storage.list_names(LOG_DATA_FOLDER) if each.startswith(_PROBE))
        storage.delete_all([f"{LOG_DATA_FOLDER}/{each}" for each in left])


class TaskStorageFinder(Struct, frozen=True):
    """Looks for the storage of `task`, for the restore `owner`.

    `known` are the storages that the user has named, with `--log` first. A dry run writes nothing,
    so it cannot tell a directory from a copy that is up to date.
    """

    stores: StoreClient
    task: TaskInfo
    known: Sequence[StorageSpec]
    owner: str
    work_dir: Path | None
    is_dry_run: bool

    def find(self) -> StorageSpec | str:
        """Return the task's storage, or the reason why no files can be left there."""
        obstacle = "neither --log nor --storage says how to reach its storage service"
        for spec in dict.fromkeys(self._candidates()):
            try:
                with open_log(spec) as storage:
                    found = self._identity_problem(storage) or self._write_problem(spec, storage)
            except (StorageError, CorruptionError, UsageError, OSError) as e:
                obstacle = str(e)
                continue
            if not found:
                return spec
            obstacle = f"{spec}: {found}"
        return obstacle

    def _candidates(self) -> Iterator[StorageSpec]:
        scheme, settings = self.task.scheme, dict(self.task.settings)
        known = [each for each in self.known if each.scheme == scheme]
        if scheme == "local":
            # --log can name another mount point of the directory.
            paths = settings.get("path", ""), *(each.path for each in known)
            yield from (StorageSpec(scheme, os.path.normpath(e)) for e in paths if os.path.isabs(e))
            return
        bucket, prefix = settings.pop("bucket", ""), settings.pop("prefix", "").strip("/")
        endpoint = _normalized(settings.pop("endpoint", ""))
        for each in known:
            account = each.option("account-name") or settings.get("account-name")
            if _endpoint(each) == endpoint and account == settings.get("account-name"):
                options = settings | {name: e for name, e in each.options if name in _ACCESS}
                yield StorageSpec(scheme, "", bucket, prefix, tuple(sorted(options.items())))

    def _identity_problem(self, storage: Storage) -> str:
        pd = self.stores.pd
        meta = parsed(BackupMeta, storage.read(META_NAME, _MOST_META_BYTES), storage.url)
        # A task that is started in an earlier task's storage leaves that file as it is.
        is_log = not meta.end_version and 0 < meta.start_version <= self.task.start_ts
        if meta.cluster_id != pd.cluster_id or not is_log:
            return "it is not the task's log"
        # A store writes the file first.
        for store, ts in read_saved_checkpoints(pd, self.task).items():
            if int.from_bytes(storage.read(f"{CHECKPOINT_FOLDER}/{store}.ts", 8), "little") < ts:
                return f"it lacks the latest checkpoint of store {store}, so it is a copy"
        return ""

    def _write_problem(self, spec: StorageSpec, storage: Storage) -> str:
        if obstacle := append_obstacle(storage, self.owner):
            return obstacle
        if spec.scheme == "local":
            for folder in (LOG_DATA_FOLDER, MIGRATIONS_FOLDER, RESTORES_FOLDER):
                path = Path(spec.path, folder)
                nearest = next(filter(is_dir, (path, *path.parents)))
                if not os.access(nearest, os.W_OK | os.X_OK):
                    return f"this user may not write to {nearest}"
        if self.is_dry_run:
            return ""
        check_writable(spec)
        return self._sharing_problem(storage) if spec.scheme == "local" else ""

    def _sharing_problem(self, storage: Storage) -> str:
        name, path = _probe_name(), dict(self.task.settings)["path"]
        ids = [each.id for each in self.stores.pd.stores() if each.is_up and not each.is_tiflash]
        pair = PairBatch.of_columns(ByteStrings.of([PROBE_KEY]), ByteStrings.of([b"0"]))
        with PrivateFolder("bkctl-probe-", self.work_dir) as folder:
            ((file,),) = write_records([pair], 1, folder)
            storage.save_file(name, file.path)
        try:
            problems = map_concurrently(lambda id: read_problem(self.stores, id, path, name), ids)
        finally:
            storage.delete(name)
        failed = ((id, why) for id, why in zip(ids, problems, strict=True) if why)
        return next((f"store {id} does not see a new file there ({why})" for id, why in failed), "")


def _probe_name() -> str:
    return f"{LOG_DATA_FOLDER}/{_PROBE}{uuid.uuid4().hex}"


def _endpoint(spec: StorageSpec) -> str:
    variables = map(os.environ.get, _ENDPOINT_VARIABLES.get(spec.scheme, ()))
    return _normalized(next(filter(None, (spec.option("endpoint"), *variables)), ""))


def _normalized(endpoint: str) -> str:
    return endpoint.rstrip("/").removesuffix("/storage/v1")
