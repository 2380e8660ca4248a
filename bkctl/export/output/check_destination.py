"""Where an export may go: a folder of its own, apart from what is read."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME
from bkctl.storage.base import Storage
from bkctl.storage.url import StorageSpec


def folder_of(spec: StorageSpec) -> tuple[StorageSpec, str]:
    """The place that the folder is in, and its name there; UsageError for a whole bucket.

    A symbolic link stands for what it leads to.
    """
    if spec.scheme == "noop":
        return spec, "export"
    if spec.scheme == "local":
        path = PurePosixPath(os.path.realpath(spec.path))
        if not path.name:
            raise UsageError("--to /: name a folder in it, like /export")
        return replace(spec, path=str(path.parent)), path.name
    place = PurePosixPath(spec.prefix)
    if not place.name:
        shown = f"{spec.scheme}://{spec.bucket}"
        raise UsageError(f"--to {shown}: name a folder in it, like {shown}/export")
    parent = "" if str(place.parent) == "." else str(place.parent)
    return replace(spec, prefix=parent), place.name


def check_apart_from_stores(to: StorageSpec, stores: Iterable[Path]) -> None:
    """Raise UsageError where an export would go into a store, which is only read."""
    if to.scheme != "local":
        return
    folder = Path(os.path.realpath(to.path))
    for store in stores:
        real = Path(os.path.realpath(store))
        if folder.is_relative_to(real.parent if real.name == "db" else real):
            raise UsageError(f"--to {to.path}: lies in the store {store}; give another --to")


def check_apart_from_backups(to: StorageSpec, backups: StorageSpec, storage: Storage) -> None:
    """Raise UsageError where an export would go into a backup, or be taken for one.

    `storage` is that of the backups.
    """
    if (to.scheme, to.bucket, to.option("endpoint")) != (
        backups.scheme,
        backups.bucket,
        backups.option("endpoint"),
    ):
        return
    try:
        first, *others = PurePosixPath(_path(to)).relative_to(_path(backups)).parts
    except ValueError:  # it is elsewhere, or the same place, where there is something
        return
    is_backup = any(storage.stat(f"{first}/{name}") for name in (META_NAME, LOCK_NAME))
    # If the URL is that of a single backup, its subdirectories are not listed as unfinished ones.
    if is_backup or not (others or storage.stat(META_NAME)):
        raise UsageError(
            f"--to {to}: lies among the backups of --storage, and would be taken for one; give "
            "another --to"
        )


def _path(spec: StorageSpec) -> str:
    return os.path.realpath(spec.path) if spec.scheme == "local" else f"/{spec.prefix}"
