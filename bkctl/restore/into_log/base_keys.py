"""Decides whether `br restore point` could read the files that a restore copies into a log.

br decrypts every SST file of a log with the key of its base backup, and never with the log's own
key. Any earlier backup within the log's range can become that base, so all must have the key of the
copies. Source: `SetCrypter` in br/pkg/task/stream.go.
"""

from __future__ import annotations

from bkctl.codec.tso import compose
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.encrypted_meta import decrypt_meta
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.backupmeta.stream_parser import MAX_META_BYTES
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.listing import read_catalog
from bkctl.storage.base import Storage
from bkctl.storage.stored import open_stored

_UNKNOWN_KEY = "unknown"


def key_obstacle(repository: Storage, cluster_id: int, log_start_ts: int) -> str:
    """Return why copies with the `repository`'s first key, or without one, would not fit, or ""."""
    cipher = repository.meta_cipher
    if repository.stat(META_NAME) is not None:
        return "--storage names one backup, so the key of the others is unknown" if cipher else ""
    own = [
        each
        for each in read_catalog(repository, may_be_brief=True).backups
        if (each.is_complete or each.is_running or each.state is BackupState.ENCRYPTED)
        and each.facts.cluster_id in (None, 0, cluster_id)
        and each.facts.mode != "raw"
        and not repository.is_overlay(each.name)
    ]
    own.sort(key=_end_ts, reverse=True)
    if cipher and not own:
        return "--storage has no backup of this cluster, so the key of its backups is unknown"
    # If the log has no base yet, the newest backup shows which key the next one will have.
    for each in [e for e in own if _end_ts(e) >= log_start_ts] or own[:1]:
        if (key := _key_of(repository, each)) != (cipher.check_value if cipher else ""):
            how = "has another key" if key and cipher else f"is {'' if key else 'not '}encrypted"
            return f"br could not read them after backup {each.name}, which {how}"
    return ""


def _end_ts(backup: BackupSummary) -> int:
    return backup.facts.end_ts or compose(int(backup.created * 1000))


def _key_of(repository: Storage, backup: BackupSummary) -> str:
    """Return the fingerprint of a backup's key, or "" if it is not encrypted."""
    if backup.state is BackupState.ENCRYPTED:
        return _UNKNOWN_KEY
    if backup.key_check or not backup.is_complete or (cipher := repository.meta_cipher) is None:
        return backup.key_check
    # br records no fingerprint.
    name = BackupDir(repository, backup.name).object_name(META_NAME)
    with open_stored(repository, name, MAX_META_BYTES) as meta:
        return next((e.check_value for e in cipher.keys if decrypt_meta(meta, e) is not meta), "")
