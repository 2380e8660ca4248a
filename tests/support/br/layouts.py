"""Give br's backups a later schema version, or store them as `--storage-layout repo` does."""

from __future__ import annotations

import hashlib
import json
import shutil
from pathlib import Path

from bkctl.codec.proto import backup_pb2


def set_schema_version(folder: Path, version: int) -> Path:
    """Set `backup_schema_version` in a plaintext backup or log, and return its directory."""
    with (folder / "backupmeta").open("ab") as file:
        file.write(backup_pb2.BackupMeta(backup_schema_version=version).SerializeToString())
    return folder


def snapshot_folder(root: Path, backup_id: str) -> Path:
    """Return the directory with the metadata of a backup in br's repository at `root`."""
    return root / "_meta/snapshot" / f"{int(backup_id):016X}"


def add_snapshot(backup: Path, root: Path) -> str:
    """Copy a plaintext backup of br into br's repository at `root`, and return its ID."""
    meta = backup_pb2.BackupMeta.FromString((backup / "backupmeta").read_bytes())
    backup_id = str(meta.end_version + 1)  # br asks PD for another timestamp.
    own = snapshot_folder(root, backup_id)
    own.mkdir(parents=True)
    for path in (*backup.glob("backupmeta.*"), *backup.glob("backup.lock")):
        shutil.copyfile(path, own / path.name)

    def move(file: backup_pb2.File) -> None:
        name = f"_data/snapshot/{file.name.partition('/')[0]}/{own.name}/{file.name}"
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(backup / file.name, root / name)
        file.name = name

    for file in meta.files:
        move(file)
    for entry in meta.file_index.meta_files:
        node = backup_pb2.MetaFile.FromString((own / entry.name).read_bytes())
        for file in node.data_files:
            move(file)
        (own / entry.name).write_bytes(data := node.SerializeToString())
        entry.sha256, entry.size = hashlib.sha256(data).digest(), len(data)
    meta.backup_schema_version = 2
    (own / "backupmeta").write_bytes(meta.SerializeToString())
    (root / "_meta/repo.json").write_text(json.dumps({"repo_version": 1, "created_by": "br"}))
    (root / "backup.lock").write_text("DO NOT DELETE\n")
    return backup_id
