"""Read the settings that all per-store backups share, as the first one recorded them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field

from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.state import settings_digest
from bkctl.codec.text.json_struct import Count, Hex, convert
from bkctl.errors import CorruptionError, OutageError, ReadError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backup_dir.sealed_claim import run_id_in
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING, PART_SETTING
from bkctl.repository.catalog.entries.claim import parse_claim, settings_in
from bkctl.source.model.scope import Scope
from bkctl.storage.base import DeniedError
from bkctl.store.datadir.store_ident import has_plain_keys

ROUND_SETTING = "open_until"
_MAX_KEY = 32 << 10
_Text = Annotated[str, Meta(max_length=1024)]


class PartSettings(Struct, frozen=True):
    """The settings that all stores of a multi-machine backup (`--part`) must share.

    - `start_key`, `end_key`: the key range to back up, as unencoded user keys.
    - `family`: the column family of a RawKV backup, and otherwise empty.
    - `tables`: the values of `--filter`.
    - `open_until`: until when stores can join a round, in Unix milliseconds; 0 if it is no round.
    - `all`: the complete mapping of settings, as the first store recorded it.
    """

    cluster_id: Count
    start_ts: Count
    end_ts: Count
    start_key: Hex
    end_key: Hex
    mode: Literal["txn", "raw"]
    family: _Text = field(name="cf")
    codec: _Text = field(name="compression")
    base: _Text = ""
    allow_minority: bool = field(default=False, name="allow-minority")
    tables: tuple[str, ...] = field(default=(), name="filter")
    open_until: Count = field(default=0, name=ROUND_SETTING)
    all: Mapping[str, Any] = {}

    @property
    def digest(self) -> str:
        """A digest of these settings, which each store records to show that it uses them."""
        return settings_digest(self.all)

    @property
    def window(self) -> KeyRange:
        """The key range to back up."""
        return KeyRange(self.start_key, self.end_key)

    def scope(self, api_version: int) -> Scope:
        """Return the time range and key range, for stores of `api_version`."""
        keys, is_raw = (self.start_key, self.end_key), self.mode == "raw"
        return Scope(self.end_ts, self.start_ts, *keys, is_raw, self.family, api_version)

    def has_plain_keys(self, api_version: int) -> bool:
        return has_plain_keys(self.mode == "raw", api_version)


def read_settings(parts_folder: PartsFolder) -> PartSettings:
    """Read the shared settings from the backup's in-progress marker.

    Raise UsageError if there is no unsealed `--part` backup of that name, and CorruptionError if
    the settings are invalid.
    """
    backup_dir = parts_folder.backup_dir
    if backup_dir.is_complete():
        raise UsageError(
            f"{backup_dir.where} is already a complete backup; there is nothing to seal"
        )
    claim = backup_dir.read_claim()
    if claim is None:
        raise UsageError(
            f"{backup_dir.where} was never started; check the name with bkctl list, or start the "
            "backup with bkctl backup --part"
        )
    if (parsed := parse_claim(claim)) is not None and parsed.is_deleted:
        raise UsageError(
            f"{backup_dir.where} is being deleted; run bkctl prune to finish deleting it"
        )
    settings = settings_in(claim)
    if settings.get(PART_SETTING) is not True:
        raise UsageError(
            f"cannot seal {backup_dir.where}: it was not started with --part; resume it with "
            "bkctl backup --resume, or remove it with bkctl prune"
        )
    check_sealed_settings(backup_dir, claim)
    try:
        return _parse(settings)
    except ValueError:
        raise CorruptionError(
            f"{backup_dir.where}: the backup's settings (backup.lock) are corrupt",
            remedy="back up the stores again with a different --name",
        ) from None


def check_sealed_settings(backup_dir: BackupDir, claim: bytes) -> None:
    """Raise UsageError unless the key, or its absence, fits a `--part` backup's `claim`."""
    cipher, recorded = backup_dir.storage.meta_cipher, settings_in(claim).get(KEY_CHECK_SETTING)
    if recorded and (cipher is None or cipher.check_value != recorded):
        raise UsageError(
            f"{backup_dir.where} is encrypted{' with another key' if cipher else ''}; specify "
            "the --crypter.method and --crypter.key-file that bkctl backup --part was given"
        )
    if cipher is not None and not recorded:
        raise UsageError(
            f"{backup_dir.where} was started without encryption; remove the --crypter.* options, "
            "or back up the stores again with a different --name"
        )
    if cipher is not None and not run_id_in(claim):
        raise UsageError(
            f"{backup_dir.where}: its settings (backup.lock) were altered, or written by an "
            "earlier release; upgrade bkctl on all hosts, and back up the stores again with a "
            "different --name"
        )


def find_round_settings(parts_folder: PartsFolder) -> PartSettings | None:
    """Return the settings of a `--part` backup whose end timestamp the first store chose.

    Return None for any other backup, and if the settings are corrupt or unreadable, or if there
    is a key that does not authenticate them.
    """
    try:
        claim = parts_folder.backup_dir.read_claim()
        parsed = parse_claim(claim)
        if claim is None or parsed is None or parsed.is_deleted:
            return None
        if parts_folder.storage.meta_cipher is not None and not run_id_in(claim):
            return None
        settings = settings_in(claim)
        return _parse(settings) if ROUND_SETTING in settings else None
    except (ValueError, CorruptionError, DeniedError):
        return None
    except ReadError as e:
        if isinstance(e, OutageError) or not parts_folder.backup_dir.is_complete():
            raise
        return None  # No store can join a published backup.


def _parse(settings: dict[str, Any]) -> PartSettings:
    found = convert({**settings, "all": settings}, PartSettings)
    if max(len(found.start_key), len(found.end_key)) > _MAX_KEY:
        raise ValueError(
            "the recorded backup settings are corrupt: the backup's start key or end key is "
            "too long"
        )
    if found.start_ts > found.end_ts or b"" < found.end_key <= found.start_key:
        raise ValueError(
            "the recorded backup settings are corrupt: the backup's time range or key range "
            "is empty"
        )
    return found
