"""Checks that an export goes to its own directory, outside the stores or backups it reads."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME
from bkctl.storage.base import Storage
from bkctl.storage.url import StorageSpec


def split_destination(spec: StorageSpec) -> tuple[StorageSpec, str]:
    """Split an export destination into its parent location and its directory name.

    Symbolic links are resolved. Raise UsageError for the root of a file system or bucket.
    """
    if spec.scheme == "noop":
        return spec, "export"
    if spec.scheme == "local":
        path = PurePosixPath(os.path.realpath(spec.path))
        if not path.name:
            raise UsageError(
                "--to /: cannot export into the root directory; specify a subdirectory such "
                "as /export"
            )
        return replace(spec, path=str(path.parent)), path.name
    place = PurePosixPath(spec.prefix)
    if not place.name:
        bucket_url = f"{spec.scheme}://{spec.bucket}"
        raise UsageError(
            f"--to {bucket_url}: cannot export into the root of a bucket; specify a prefix such as "
            f"{bucket_url}/export"
        )
    parent = "" if str(place.parent) == "." else str(place.parent)
    return replace(spec, prefix=parent), place.name


def check_apart_from_stores(to: StorageSpec, stores: Iterable[Path]) -> None:
    """Raise UsageError if the export directory is inside a store, which bkctl never writes to."""
    if to.scheme != "local":
        return
    folder = Path(os.path.realpath(to.path))
    for store in stores:
        real = Path(os.path.realpath(store))
        if folder.is_relative_to(real.parent if real.name == "db" else real):
            raise UsageError(
                f"--to {to.path}: cannot export into the store {store}; specify a directory "
                "outside it"
            )


def check_apart_from_backups(to: StorageSpec, backups: StorageSpec, storage: Storage) -> None:
    """Raise UsageError if the export directory `to` is inside a backup, or would look like one.

    `backups` is the location of the backup repository, and `storage` is that repository, opened.
    """
    if (to.scheme, to.bucket, to.option("endpoint")) != (
        backups.scheme,
        backups.bucket,
        backups.option("endpoint"),
    ):
        return
    try:
        first, *others = PurePosixPath(_path(to)).relative_to(_path(backups)).parts
    except ValueError:  # outside the repository, or its root, which is refused as not empty
        return
    is_backup = any(storage.stat(f"{first}/{name}") for name in (META_NAME, LOCK_NAME))
    # If the URL is that of a single backup, its subdirectories are not listed as unfinished ones.
    if is_backup or not (others or storage.stat(META_NAME)):
        raise UsageError(
            f"--to {to}: cannot export among the backups of --storage, where the export would be "
            "mistaken for a backup; specify a location outside the repository"
        )


def check_apart_from_log(to: StorageSpec, log: StorageSpec) -> None:
    """Raise UsageError if the output directory `to` is inside the log backup at `log`."""
    is_same_storage = (to.scheme, to.bucket) == (log.scheme, log.bucket)
    if is_same_storage and PurePosixPath(_path(to)).is_relative_to(_path(log)):
        raise UsageError(f"--to {to}: cannot write into the log backup; specify another location")


def _path(spec: StorageSpec) -> str:
    return os.path.realpath(spec.path) if spec.scheme == "local" else f"/{spec.prefix}"
