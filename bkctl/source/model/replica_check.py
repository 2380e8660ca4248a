"""Define the result of comparing the replicas of each Region."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding, replicas_subject


class StoredVersion(Struct, frozen=True):
    """The version of a key that one store has.

    - `commit_ts`: the commit timestamp of the visible version, or None if no version is visible.
      It is 0 for RawKV data without timestamps.
    - `checksum`: a hash of the value, or 0 if no version is visible.
    - `lock_ts`: the start timestamp of the transaction that has locked the key, or 0.
    """

    store_id: int
    commit_ts: int | None
    checksum: int = 0
    lock_ts: int = 0


class DifferingKey(Struct, frozen=True):
    """A raw user key, and its version in each of the compared stores."""

    key: bytes
    versions: tuple[StoredVersion, ...]


class Difference(Struct, frozen=True):
    """A range of one Region in which replicas differ. It has the keys of at most one table.

    - `keys`: the range from the first differing key to the last one.
    - `count`: the number of keys that differ, or 0 if `error` is set.
    - `differing`: the IDs of the stores that a majority contradicts; without one, of all stores.
    - `majority`: the IDs of the stores that agree, or () if no majority does.
    - `fullest`: without a majority, the ID of the store that has the newest versions.
    - `error`: why the store in `differing` cannot be read in this range, or "".
    """

    region_id: int
    keys: KeyRange
    count: int
    differing: tuple[int, ...]
    majority: tuple[int, ...]
    examples: tuple[DifferingKey, ...] = ()
    fullest: int = 0
    error: str = ""

    @property
    def is_decided(self) -> bool:
        """Whether it is known that the stores in `differing` are the damaged ones."""
        return bool(self.majority or self.error)

    def __str__(self) -> str:
        region, differing = f"Region {self.region_id}", name_stores(self.differing)
        if self.error:
            return f"{region}: the replica on {differing} cannot be read: {self.error}"
        keys = "1 key" if self.count == 1 else f"{self.count:,} keys"
        if not self.majority:
            return f"{region}: {differing} differ in {keys}, and no majority agrees"
        verb = "differs" if len(self.differing) == 1 else "differ"
        return f"{region}: {differing} {verb} from {name_stores(self.majority)} in {keys}"


class ReplicaCheck(Struct, frozen=True):
    """The result of comparing the replicas of all Regions.

    - `regions`: the number of Regions with at least two replicas among the stores.
    - `single`: the number of Regions with only one.
    - `not_compared`: the keys that a store has a replica of, but that could not be compared.
    - `dropped`: the number of ranges that differ only in the keys of dropped tables and indexes.
    - `of_all_voters`: the keys for which the replicas of all voters took part.
    """

    regions: int = 0
    single: int = 0
    differences: tuple[Difference, ...] = ()
    not_compared: tuple[UncoveredKeys, ...] = ()
    dropped: int = 0
    of_all_voters: KeySet = NO_KEYS

    def record(self, records: CheckRecords, cluster_id: int, *, hides_keys: bool) -> None:
        """Save in the repository's `records` which replicas differ from their Region's majority.

        Earlier findings are cleared where all replicas now agree. With `hides_keys`, as for
        encrypted backups, a finding is saved for the entire key space, so that it reveals no key.
        """
        subject, now = replicas_subject(cluster_id), time.time()
        found = [
            OpenFinding(
                FindingKind.REPLICAS,
                str(replace(each, error="it is corrupt") if hides_keys and each.error else each),
                now,
                keys=KeyRange(b"", b"") if hides_keys else each.keys,
                stores=each.differing,
            )
            for each in self.differences
            if each.majority and not each.error
        ]
        undecided = (each for each in self.differences if each.error or not each.majority)
        decided = self.of_all_voters - KeySet.of(e.keys for e in undecided)
        decided -= KeySet.of(each.keys for each in self.not_compared)
        records.update(
            subject, found, [e for e in records.findings(subject) if decided.has(e.keys)]
        )

    @property
    def differing_keys(self) -> KeySet:
        """The key ranges in which replicas differ."""
        return KeySet.of(each.keys for each in self.differences)

    @property
    def damaged_stores(self) -> dict[int, str]:
        """A message, by store ID, for each store that is unreadable or differs from a majority."""
        regions: dict[int, set[int]] = {}
        for each in self.differences:
            for store_id in each.differing if each.is_decided else ():
                regions.setdefault(store_id, set()).add(each.region_id)
        return {
            store_id: f"its data differs from the other replicas in {_name_regions(own)}"
            for store_id, own in sorted(regions.items())
        }

    @property
    def gaps(self) -> str:
        """A message about the replicas that could not be compared, or ""."""
        if not self.not_compared:
            return ""
        regions = _name_regions({each.region_id for each in self.not_compared})
        return f"not all replicas of {regions} were compared: {self.not_compared[0].reason}"

    @property
    def notes(self) -> tuple[str, ...]:
        """A few messages that summarize the replica comparison, for the report of a backup."""
        keys = sum(each.count for each in self.differences)
        differ = "1 key differs" if keys == 1 else f"{keys:,} keys differ"
        verdict = differ if self.differences else "they agree"
        note = f"the replicas of {self.regions:,} Regions were compared, and {verdict}"
        if not self.regions:
            note = "no replicas were compared, because these stores have only one of each Region"
        return (note, self.gaps) if self.gaps else (note,)

    def doubts(self, store_id: int, held: KeySet) -> Iterator[UncoveredKeys]:
        """Yield the key ranges in which the replica comparison casts doubt on a store's data.

        There, the store is unreadable or differs from the majority, or no majority agrees. `held`
        are the keys of which the store has replicas.
        """
        for each in self.differences:
            if store_id in each.differing or (not each.is_decided and held.meets(each.keys)):
                yield UncoveredKeys(each.keys, each.region_id, str(each))

    def last_resort(self, store_id: int) -> KeySet:
        """Return the keys that should be read from this store only if no other replica is usable.

        The comparison found the store's replica unreadable or different there. Where no majority
        agrees, the store with the newest versions is exempt.
        """
        return KeySet.of(
            each.keys
            for each in self.differences
            if store_id in each.differing and store_id != each.fullest
        )


def _name_regions(region_ids: set[int]) -> str:
    return f"Region {min(region_ids)}" if len(region_ids) == 1 else f"{len(region_ids):,} Regions"


def name_stores(store_ids: Iterable[int]) -> str:
    """Return a phrase such as "store 1" or "stores 1, 4 and 5"."""
    *first, last = map(str, sorted(store_ids))
    return f"stores {', '.join(first)} and {last}" if first else f"store {last}"
