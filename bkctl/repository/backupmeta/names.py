"""Define and validate the names of backups and of the files in a repository.

`docs/format.md` lists the files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.codec.tso import physical_ms, to_datetime
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

META_NAME = "backupmeta"
LOCK_NAME = "backup.lock"
REPORT_NAME = "report.json"
TAGS_NAME = "tags.json"
CHECKPOINT_FOLDER = "checkpoint"
PARTS_FOLDER = "parts"
PARTS_DONE_FOLDER = "parts-done"
PART_SETTING = "part"
KEY_CHECK_SETTING = "crypter.key (a hash of it)"
"""The setting in backup.lock that holds a fingerprint of the encryption key."""
REPOSITORY_LOCK_NAME = "bkctl.lock"
LOCKS_FOLDER = ".bkctl-locks"
CHECKS_FOLDER = ".bkctl-checks"
CACHE_FOLDER = ".bkctl-cache"
MAX_BACKUP_NAME_BYTES = 200
LATEST = "latest"
"""The alias that commands accept for the newest backup."""


MAX_WRITER = 999_999


def backup_file_name(
    store_id: int,
    region_id: int,
    epoch_version: int,
    raw_start_key: bytes,
    unix_ms: int,
    cf: str,
    writer: int = 0,
    *,
    cipher: Cipher | None = None,
) -> str:
    """Return an SST file name in TiKV's format.

    The hash of the raw start key distinguishes the files of one Region, the time distinguishes
    retries, and the `writer` number (0 if there is only one) distinguishes machines. In an
    encrypted backup the hash is keyed, so that it cannot confirm a guess of the start key.
    """
    import hashlib

    digest = cipher.digest(raw_start_key) if cipher else hashlib.sha256(raw_start_key).digest()
    when = f"{unix_ms}{writer:06d}" if writer else f"{unix_ms}"
    return f"{store_id}_{region_id}_{epoch_version}_{digest.hex()}_{when}_{cf}.sst"


def default_backup_name(end_ts: int, kind: str) -> str:
    """Name a backup after the UTC time of its end timestamp (a TSO) and its kind.

    `kind` is `full`, `incr` or `raw`: `20261123T101500.000Z-full`. Names sort by time.
    """
    return f"{to_datetime(end_ts):%Y%m%dT%H%M%S}.{physical_ms(end_ts) % 1000:03d}Z-{kind}"


def check_new_name(name: str) -> None:
    """Raise UsageError if `name` is invalid or reserved, and so cannot name a new backup."""
    check_backup_name(name)
    if name == LATEST:
        raise UsageError(
            f"cannot name a backup '{LATEST}': that name always means the newest backup; specify "
            "a different --name"
        )


def check_backup_name(name: str) -> None:
    """Raise UsageError unless `name` is a valid directory name on every kind of storage."""
    problem = _backup_name_problem(name)
    if problem:
        shortened = name if len(name) <= 80 else name[:77] + "..."
        raise UsageError(
            f"backup name {shortened!a} {problem}; use letters, digits, '.', '-' and '_'"
        )


def is_backup_name(name: str) -> bool:
    """Return whether `check_backup_name` accepts `name`."""
    return not _backup_name_problem(name)


def _backup_name_problem(name: str) -> str:
    if not name:
        return "is empty"
    if not name.isprintable():
        return "contains control or unprintable characters"
    if "/" in name or "\\" in name:
        return "contains a path separator"
    if name.startswith("."):
        return "starts with a dot"
    if len(name.encode()) > MAX_BACKUP_NAME_BYTES:
        return f"is longer than {MAX_BACKUP_NAME_BYTES} bytes"
    return ""
