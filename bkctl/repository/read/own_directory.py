"""Find the repository of a backup whose own directory the user has named as the storage."""

from __future__ import annotations

from bkctl.repository.backupmeta.names import CHECKS_FOLDER, LATEST, META_NAME
from bkctl.repository.catalog.listing import read_catalog
from bkctl.storage.base import DeniedError, NotFoundError
from bkctl.storage.url import StorageSpec, open_storage, split_url


def enclosing_repository(spec: StorageSpec) -> tuple[StorageSpec, str] | None:
    """Return the repository that has the only backup in `spec`, and its name there, or None.

    A read of a log needs that repository's records and later backups. A parent without records of
    checks may be any directory, so it does not count.
    """
    repository, name = split_url(spec)
    if name in ("", LATEST):
        return None
    try:
        with open_storage(spec) as own:
            if own.stat(META_NAME) is None:
                return None
            with open_storage(repository) as parent:
                if next(parent.list(CHECKS_FOLDER), None) is None:
                    return None
                if name not in parent.list_folders():
                    return None
            is_alone = len(read_catalog(own, may_be_brief=True).backups) == 1
    except (DeniedError, NotFoundError):  # Access is often limited to the backup itself.
        return None
    return (repository, name) if is_alone else None
