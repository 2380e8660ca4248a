"""The checks that a restore makes before it reads data, for every command that judges a backup.

    check                                      a restore                     from
    the chain is linked, and has one key       fails                         `Chains.problem`
    all files exist with their sizes           fails                         a listing
    the key decrypts the files                 fails                         `key_refusal`
    with a key, all files are encrypted        warns or fails                `plaintext`
    the backup is not partial                  fails without --partial       `partial_refusal`
    no backup of the chain has left keys out   fails without --allow-gaps    `gap_refusal`
    all requested keys and writes are there    ends with 8                   `missing_data`

`status`, `verify`, `copy`, `prune` and the choice of a base use them through `RestoreChecks`, so
that none of them accepts a backup that a restore refuses.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CorruptionError, DamagedBackupError, UsageError, seen_from
from bkctl.keys import ALL_KEYS
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.catalog.chain_coverage import ChainHole, ChainSoFar
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.catalog.restorability.missing_files import find_backups_with_missing_files
from bkctl.storage.base import Storage

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


def partial_refusal(chain: Sequence[BackupSummary]) -> str:
    """Return why a chain is restored only with --partial, or ""."""
    if not chain[0].facts.is_partial:
        return ""
    return (
        f"backup {chain[0].name} is partial: its store was corrupt, so keys are missing (bkctl "
        "show lists them)"
    )


def gap_refusal(holes: Sequence[ChainHole]) -> str:
    """Return why a chain with these `holes` is restored only with --allow-gaps, or ""."""
    more = f" (and {len(holes) - 1} more)" if len(holes) > 1 else ""
    return f"{holes[0]}{more}" if holes else ""


def missing_data(backup: BackupSummary) -> str:
    """Return a warning if a restore of `backup` may lack requested keys or writes, or ""."""
    if not backup.facts.is_lacking:
        return ""
    return (
        f"backup {backup.name} may be missing writes that the cluster acknowledged, or entire key "
        "ranges (bkctl show has the details)"
    )


class RestoreChecks:
    """Checks the backups of a catalog as a restore would, and each of them only once.

    The methods raise StorageError if the storage fails.
    """

    def __init__(self, storage: Storage, catalog: Catalog) -> None:
        self.storage, self.catalog = storage, catalog
        self._checked = catalog
        self._listed: set[str] = set()
        self._coverages: dict[tuple[str, ...], ChainSoFar] = {}

    def with_files(self, backups: Iterable[BackupSummary]) -> Catalog:
        """List the files of `backups`, and return the catalog with all problems found so far."""
        new = [each for each in backups if each.is_complete and each.name not in self._listed]
        self._listed.update(each.name for each in new)
        return self._note(find_backups_with_missing_files(self.storage, new).values())

    def with_gaps(self, backups: Sequence[BackupSummary]) -> Catalog:
        """Do as `with_files` does, and also mark the `backups` whose chains have left keys out."""
        chains, found = self.with_files(backups).chains, []
        for backup in (chains.look_up(each.name) for each in backups):
            if backup.is_whole and not chains.problem(backup):
                chain = chains.chain_of(backup)
                if _may_have_holes(chain) and (gap := self._find_gap(chain)):
                    found.append(replace(backup, gap=gap))
        return self._note(found)

    def coverage(self, chain: Sequence[BackupSummary]) -> ChainSoFar:
        """Return the keys that a chain restores; raise CorruptionError if metadata is corrupt.

        Without the key of an encrypted chain, the result says only whether it has holes.
        """
        if any(each.facts.trust is Trust.PUBLIC for each in chain):
            hole = ChainHole(ALL_KEYS, chain[-1].name, "its chain", "some keys")
            return ChainSoFar(all_holes=(hole,) if chain[-1].facts.has_holes else ())
        so_far, names = ChainSoFar(), tuple[str, ...]()
        for backup in chain:
            names += (backup.name,)
            if names not in self._coverages:
                (link,) = load_chain(self.storage, [backup]).links
                self._coverages[names] = so_far.with_link(link)
            so_far = self._coverages[names]
        return so_far

    def key_refusal(self, chain: Sequence[BackupSummary], cipher: Cipher | None) -> str:
        """Return why `cipher` does not decrypt a chain, or ""."""
        readable = ("", *(cipher.check_values if cipher else ()))
        # The recorded fingerprint saves the download. It has no checksum, so the files decide.
        doubtful = (
            e
            for e in chain
            if e.claim is None or e.facts.key_check not in readable or e.facts.trust is Trust.PUBLIC
        )
        try:
            for backup in doubtful:
                with suppress(CorruptionError):  # A verification reports it.
                    load_chain(self.storage, [backup]).check_key(cipher)
        except UsageError as e:
            return seen_from(e, self.storage.url)
        return ""

    def plaintext(
        self, chain: Sequence[BackupSummary], cipher: Cipher | None, suspect: str = ""
    ) -> tuple[str, str]:
        """Return a restore's refusal of plaintext in a chain and its warning, or "" for each.

        A backup that records a key's fingerprint counts as encrypted, unless it is the `suspect`.
        """
        plain = [e for e in chain if e.name == suspect or (e.facts.files and not e.facts.key_check)]
        if cipher is None or not plain:
            return "", ""
        is_mixed = any(each.facts.key_check for each in chain)
        try:
            loaded = load_chain(self.storage, chain if is_mixed else plain[-1:])
        except (CorruptionError, UsageError):
            return "", ""  # A verification reports it.
        try:
            return "", "".join(loaded.check_plaintext(cipher))
        except DamagedBackupError as e:
            return str(e), ""

    def _find_gap(self, chain: Sequence[BackupSummary]) -> str:
        try:
            return gap_refusal(self.coverage(chain).holes)
        except (CorruptionError, UsageError) as e:
            return seen_from(e, self.storage.url)

    def _note(self, found: Iterable[BackupSummary]) -> Catalog:
        if found := list(found):
            self._checked = self._checked.updated(found)
        return self._checked


def _may_have_holes(chain: Sequence[BackupSummary]) -> bool:
    """Return whether a chain's metadata must be downloaded to tell if it has left keys out.

    A backup has a recovery point only if its chain had all requested keys when it was published.
    """
    return len(chain) > 1 and not all(each.facts.through for each in chain)
