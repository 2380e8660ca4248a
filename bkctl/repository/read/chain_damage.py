"""Collect the key ranges that a backup chain does not have as of its end timestamp."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from bkctl.keys import ALL_KEYS, KeySet
from bkctl.repository.catalog.loaded_chain import LoadedChain
from bkctl.repository.read.lost_keys import Loss, losses_within

_NOT_COVERED = "not in the backup"


class ChainDamage(Struct, frozen=True):
    """The key ranges of a backup chain that cannot be restored exactly.

    - `lost`: a corrupt store or a damaged backup file has lost them.
    - `absent`: the chain never covered them, or one of its backups left them out.
    - `uncertain`: rows in them may be missing, outdated or already deleted.
    - `older`: they were lost or absent, and are filled from an older backup.
    """

    lost: tuple[Loss, ...] = ()
    absent: tuple[Loss, ...] = ()
    uncertain: tuple[Loss, ...] = ()
    older: tuple[Loss, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.lost or self.absent or self.uncertain or self.older)

    @property
    def missing(self) -> KeySet:
        """The keys that the chain has no data for, because they were lost or not backed up."""
        return keys_of((*self.lost, *self.absent))

    @property
    def doubted(self) -> KeySet:
        """The keys whose values may be wrong, or were filled in from an older backup."""
        return keys_of((*self.uncertain, *self.older))

    def within(self, keys: KeySet) -> ChainDamage:
        """Return a copy in which all damaged key ranges are clipped to `keys`."""
        kinds = self.lost, self.absent, self.uncertain, self.older
        return ChainDamage(*(tuple(losses_within(losses, keys)) for losses in kinds))


def chain_damage(chain: LoadedChain, unreadable: Iterable[Loss] = ()) -> ChainDamage:
    """Return the key ranges that a backup chain cannot restore exactly, according to its metadata.

    `unreadable` are further ranges to count as lost, because their backup files are corrupt.
    """
    coverage = chain.coverage
    reports = [each.report for each in chain.backups if each.report is not None]
    older = losses_within((each for own in reports for each in own.older), ALL_KEYS)
    unfilled = ALL_KEYS - keys_of(older)
    lost = losses_within((each for own in reports for each in own.lost), unfilled)
    lost += unreadable
    gaps = KeySet.of(keys for hole in coverage.holes for keys in hole.keys.ranges)
    absent = (gaps | coverage.uncovered) - keys_of(lost)
    return ChainDamage(
        tuple(sorted(lost, key=lambda each: each.keys.start_key)),
        tuple(Loss(keys, _NOT_COVERED) for keys in absent.ranges),
        tuple(losses_within((each for own in reports for each in own.uncertain), unfilled)),
        tuple(older),
    )


def keys_to_take(chain: LoadedChain) -> tuple[KeySet, ...]:
    """Return the keys to take from the files of each backup of a chain, oldest first.

    For a backup of a corrupt store, the result also includes the lost keys. Its files have no
    records there, so excluding these keys would only split the files needlessly.
    """
    usable = chain.coverage.usable
    if not chain.backups or not chain.backups[0].meta.is_partial:
        return usable
    filled = KeySet.of(keys for link in chain.links[1:] for keys in link.in_full.ranges)
    return (ALL_KEYS - filled, *usable[1:])


def keys_of(losses: Iterable[Loss]) -> KeySet:
    """Return the union of the key ranges of `losses`."""
    return KeySet.of(each.keys for each in losses)
