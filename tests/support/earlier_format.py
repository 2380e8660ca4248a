"""Publish encrypted backups as 0.23 did: with plaintext metadata, and without an HMAC."""

from contextlib import contextmanager

import pytest

from bkctl.repository.backup_dir.directory import BackupDir


@contextmanager
def without_hmac():
    with pytest.MonkeyPatch.context() as patch:
        for name in ("write_index", "publish"):
            patch.setattr(BackupDir, name, _without_key(getattr(BackupDir, name)))
        yield


def _without_key(method):
    return lambda backup_dir, *args: method(backup_dir.without_key(), *args)
