"""Check that an incomplete backup can be resumed.

A run records its settings when it reserves a name, and a resumed run must have the same settings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.backup.incremental.lineage import was_replaced_with_older_copy
from bkctl.backup.request import BackupRequest
from bkctl.codec.text.json_struct import decode
from bkctl.errors import UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import StoreLineage
from bkctl.repository.backup_dir.sealed_claim import run_id_in, seal_claim
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING, LOCK_NAME
from bkctl.repository.catalog.entries.claim import parse_claim, settings_in
from bkctl.source.checkpoints import is_of_any_base
from bkctl.source.model.scope import Scope
from bkctl.source.planning_steps import digest_of_keys
from bkctl.store.open_store import Source
from bkctl.tidb.table_filter import TableFilter
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.raft.stores import Stores

BY_TABLE = "by-table"
"""The setting that is true if files are split by table (`bkctl.source.worker.file_rotation`)."""
MERGED_SHA256 = "merged_sha256"
"""The setting that distinguishes a merge's source backups from later backups
with the same names.
"""
_BASE, _METHOD = "base", "crypter.method"


class _RecordedSettings(Struct, frozen=True):
    lineages: tuple[StoreLineage, ...] = ()


def was_any_store_reverted(claim: bytes | None, stores: Stores) -> bool:
    """Return whether a store was provably replaced with an older copy since the backup started.

    `claim` is the content of the backup's in-progress marker, which has the stores' earlier state.
    """
    try:
        recorded = decode(claim or b"{}", _RecordedSettings)
    except ValueError:
        return False  # not bkctl's marker; `check_same_settings` reports that
    lineages_at_start = {each.store_id: each.lineage for each in recorded.lineages}
    return any(
        was_replaced_with_older_copy(source, lineages_at_start[source.ident.store_id])
        for source in stores.sources
        if isinstance(source, Source) and source.ident.store_id in lineages_at_start
    )


def build_resume_settings(
    request: BackupRequest, scope: Scope, cluster_id: int, store_id: int, base: str
) -> dict[str, object]:
    """Return the settings that must be the same in a resumed run as in the original run."""
    return {
        "cluster_id": cluster_id,
        "store_id": store_id,
        "start_ts": scope.start_ts,
        "end_ts": scope.end_ts,
        "start_key": scope.start_key.hex().upper(),
        "end_key": scope.end_key.hex().upper(),
        "mode": scope.mode,
        "cf": scope.family if scope.is_raw else "",
        **request.sst.settings(),
        **({_BASE: base} if base else {}),
        **({"filter": list(rules)} if (rules := request.filter_rules) else {}),
        **request.compared,
        **cipher_settings(request.cipher),
    }


def lost_settings(lost: Iterable[UncoveredKeys]) -> dict[str, object]:
    """Return a backup setting that holds a digest of the keys omitted because of corruption.

    A backup can be resumed only with the same settings. This setting therefore prevents resuming if
    the set of unreadable keys has changed.
    """
    return {"skip-damaged (a hash of the lost keys)": digest_of_keys(lost)}


def check_same_settings(backup_dir: BackupDir, settings: Mapping[str, object]) -> None:
    """Raise UsageError unless the incomplete backup was started with these settings.

    Also raise it if the backup does not exist or is already complete.
    """
    if backup_dir.is_complete():
        raise UsageError(
            f"{backup_dir.where} is already a complete backup; there is nothing to resume. For a "
            "new backup, remove --resume and specify a different --name"
        )
    claim = backup_dir.read_claim()
    if claim is None:
        raise UsageError(
            f"cannot resume {backup_dir.where}: no such backup was started; run the command "
            "without --resume"
        )
    if (parsed := parse_claim(claim)) is not None and parsed.is_deleted:
        raise UsageError(
            f"{backup_dir.where} is being deleted; run bkctl prune to finish deleting it, and "
            "start a new backup with a different --name"
        )
    recorded = settings_in(claim)
    if not recorded:
        raise UsageError(
            f"{backup_dir.where} was not started by bkctl and cannot be resumed; start a new "
            "backup with a different --name"
        )
    if parsed is not None and parsed.window and (rules := parsed.filter_rules):
        # Releases before 0.11.0 recorded the rules as they were typed, and a narrower key range.
        wanted = TableFilter.of_recorded(rules)
        recorded = {
            **recorded,
            "filter": list(rules if wanted is None else wanted.recorded),
            "start_key": parsed.window.start_key.hex().upper(),
            "end_key": parsed.window.end_key.hex().upper(),
        }
    takes_any_base = is_of_any_base(claim)
    # The key comes first, because most settings are sealed with it.
    for name in dict.fromkeys([_METHOD, KEY_CHECK_SETTING, *settings, *recorded]):
        if name == _BASE and takes_any_base:
            continue
        if name == MERGED_SHA256 and name not in recorded:
            continue  # earlier releases did not record this setting
        value = settings.get(name)
        if recorded.get(name) != value and name == MERGED_SHA256:
            raise UsageError(
                f"cannot resume the merge into {backup_dir.where}: a source backup was replaced "
                "after the merge started; start a new merge with a different --name"
            )
        if recorded.get(name) != value:
            raise UsageError(
                f"{backup_dir.where} was started with {name} {private(repr(recorded.get(name)))}, "
                f"but this run has {private(repr(value))}; a backup can be continued only with the "
                "same settings, so use the original setting, or start a new backup with a "
                "different --name"
            )


def lacks_seal(backup_dir: BackupDir) -> bool:
    """Return whether there is a key, which does not authenticate the backup's backup.lock."""
    return backup_dir.storage.meta_cipher is not None and not run_id_in(backup_dir.read_claim())


def reseal_claim(backup_dir: BackupDir, claim: bytes) -> None:
    """Replace a resumed encrypted backup's backup.lock with `claim`, unless it is authenticated.

    That is so if an earlier release has started the backup. Its checkpoints are then not used.
    """
    storage = backup_dir.storage
    if lacks_seal(backup_dir):
        sealed = seal_claim(claim, backup_dir.name, storage.meta_cipher)
        storage.write(backup_dir.object_name(LOCK_NAME), sealed)


def was_started_by_table(backup_dir: BackupDir, schemas: bool | None) -> bool:
    """Return whether an interrupted backup wrote separate SST files for each table, as br needs.

    The resumed backup must do the same. `schemas` is True for `--schemas`, False for
    `--no-schemas`, and otherwise None. Raise UsageError if that option contradicts the interrupted
    backup.
    """
    if (claim := backup_dir.read_claim()) is None:
        return False
    is_by_table = settings_in(claim).get(BY_TABLE) is True
    if schemas is not None and schemas != is_by_table:
        conflicting_flag, with_or_without = (
            ("--schemas", "without") if schemas else ("--no-schemas", "with")
        )
        raise UsageError(
            f"{backup_dir.where} was started {with_or_without} schemas; remove "
            f"{conflicting_flag} to resume it, or start a new backup with a different --name"
        )
    return is_by_table


def cipher_settings(cipher: Cipher | None) -> dict[str, object]:
    """Return the encryption settings to record in a backup's in-progress marker file.

    These are the encryption method, and a check value that identifies the key.
    """
    if cipher is None:
        return {}
    return {_METHOD: cipher.method, KEY_CHECK_SETTING: cipher.check_value}
