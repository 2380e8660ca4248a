"""Load the little that an incremental backup needs to know about the chain that it continues.

Only the last backup's metadata is read. The earlier backups were the last one on an earlier night,
which has left their key ranges and an index of their files in the repository's cache.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import KeyRange, KeySet
from bkctl.regions.keyspace import Keyspace, merge_keyspaces
from bkctl.repository.backup_dir.recovery_point import RecoveryPoints
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.backup_dir.report_unknown import Unknown
from bkctl.repository.catalog import cache
from bkctl.repository.catalog.chain_coverage import ChainLink, ChainSoFar
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.catalog.restorability.unconfirmed import backup_with_backlog, load_backlog
from bkctl.repository.read.file_index import BackupRef, FileIndex
from bkctl.storage.base import Storage


class _Link(Struct, frozen=True):
    keys: ChainLink
    keyspaces: tuple[Keyspace, ...]


class BaseChain(Struct, frozen=True):
    """The chain that an incremental backup continues.

    - `backups`: its backups, oldest first.
    - `complete_keys`, `through`: the keys that it restores, and their recovery points.
    - `last`: the last backup's key ranges, with its digests and the state of its stores.
    - `full_size`: the bytes of the SST files of its full backup.
    - `confirmation`: how the last backup compared with TiKV's checksums, if it was compared.
    - `unknown`: what the last backup has met that its bkctl did not know.
    - `backlog`: the keys with changes that TiKV has yet to confirm, in the order of their turns.
    """

    backups: tuple[BackupRef, ...]
    complete_keys: KeySet
    through: RecoveryPoints
    keyspaces: tuple[Keyspace, ...]
    last: ChainLink
    full_size: int
    confirmation: Confirmation | None = None
    unknown: Unknown | None = None
    backlog: tuple[KeyRange, ...] = ()


def load_base_chain(storage: Storage, backups: Sequence[BackupSummary]) -> BaseChain:
    """Load a chain, one backup at a time; raise CorruptionError if metadata is corrupt."""
    so_far, references = ChainSoFar(), []
    keyspaces: tuple[Keyspace, ...] = ()
    for backup in backups:
        references.append(BackupRef(backup.name, backup.facts.sha256, backup.fingerprint))
        name, is_last = cache.entry_name(backup.name, "link"), backup is backups[-1]
        key = references[-1].entry_key("link")
        found = cached = cache.read_entry(storage, name, key, _Link)
        if found is None or is_last:
            loaded = load_chain(storage, [backup], with_contents=is_last)
            found = _Link(loaded.links[0], loaded.keyspaces)
            if cached is None and backup.fingerprint:
                FileIndex(storage, references[-1]).build(loaded)
                brief = replace(found.keys, uncovered=(), lineages=(), contents=())
                cache.write_entry(storage, name, key, replace(found, keys=brief))
        so_far = replace(so_far.with_link(found.keys), all_holes=())
        keyspaces = merge_keyspaces((keyspaces, found.keyspaces))
    assert so_far.last is not None
    full_size, report = backups[0].facts.size, loaded.backups[0].report
    unfinished = backup_with_backlog(backups)
    return BaseChain(
        tuple(references),
        so_far.complete_keys,
        so_far.through,
        keyspaces,
        so_far.last,
        full_size,
        report.confirmation if report else None,
        report.unknown if report else None,
        () if unfinished is None else load_backlog(storage, unfinished),
    )
