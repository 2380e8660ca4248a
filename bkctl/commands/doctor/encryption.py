"""Choose the encryption of the backup that `bkctl doctor` recommends, so that it runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer

from bkctl.commands.framework.config_file import settings_for
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.parsing.storage_url import parse_storage_option

if TYPE_CHECKING:
    from bkctl.doctor.diagnosis import Rescue


def choose_encryption(
    ctx: typer.Context, rescue: Rescue, destination: str | None
) -> tuple[Encryption, tuple[str, ...]]:
    """Return the --crypter.* options for a backup to `destination`, and a note that explains them.

    A configured method is kept. Without one, the backup asks for plaintext if it may be refused.
    """
    settings = settings_for(ctx, "backup")
    reason = ""
    if any(store.is_encrypted for store in rescue.stores):
        reason = "the stores are encrypted at rest"
    if "crypter.method" in settings:
        note = f"{reason}; the command uses the configured crypter.method"
        return Encryption(), (note,) if reason else ()
    if not reason and {"crypter.key", "crypter.key-file"}.intersection(settings):
        reason = "an encryption key is configured without crypter.method"
    if not (reason := reason or _reason_in_repository(rescue, destination)):
        return Encryption(), ()
    note = (
        f"{reason}, but the command stores the backup in plaintext. To encrypt it, replace "
        "--crypter.method plaintext with --crypter.method aes256-ctr --crypter.key-file FILE"
    )
    return Encryption(crypter_method="plaintext"), (note,)


def _reason_in_repository(rescue: Rescue, destination: str | None) -> str:
    """Return why the repository may refuse a backup without a method, or ""."""
    from bkctl.backup.plaintext import catalog_if_readable, newest_if_encrypted
    from bkctl.storage.url import open_storage

    spec = None if destination is None else parse_storage_option(destination)
    if spec is None or spec.scheme not in ("local", "noop"):
        # A diagnosis must not wait for a storage service.
        return "the repository may have encrypted backups"
    with open_storage(spec) as storage:
        catalog = catalog_if_readable(storage, fills_cache=False)
    cluster_id = max((each.ident.cluster_id for each in rescue.stores if each.ident), default=0)
    name = catalog and newest_if_encrypted(catalog, cluster_id)
    return f"the cluster's newest backup, {name}, is encrypted" if name else ""
