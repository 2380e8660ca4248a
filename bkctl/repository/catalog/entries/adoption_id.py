"""Identify a backup without an HMAC, so that an authenticated backup can adopt it."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import REPORT_NAME
from bkctl.storage.base import NotFoundError
from bkctl.storage.stored import open_stored

_MAX_REPORT_BYTES = 1 << 30


def adoption_id(backup_dir: BackupDir, meta_sha256: bytes) -> str:
    """Return the entry that adopts a backup: a hash of its backupmeta and its report."""
    digest, name = hashlib.sha256(meta_sha256), backup_dir.object_name(REPORT_NAME)
    with suppress(NotFoundError), open_stored(backup_dir.storage, name, _MAX_REPORT_BYTES) as own:
        digest.update(own.sha256())
    return digest.hexdigest()[:32]


def id_without_report(meta_sha256: bytes) -> str:
    """Return the result of `adoption_id` for a backup that has no report."""
    return hashlib.sha256(meta_sha256).hexdigest()[:32]
