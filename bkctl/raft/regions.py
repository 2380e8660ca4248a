"""Builds the Region map of the available stores, with the selected store for each Region.

If Regions with different epochs overlap, the newest wins (`RegionMap.build`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from msgspec import Struct, structs

from bkctl.errors import CorruptionError
from bkctl.raft.replica_choice import Choice
from bkctl.regions.check import NOT_LEADER
from bkctl.regions.local_state import parse_region_record, parse_region_state_key
from bkctl.regions.region import Region, RegionEpoch
from bkctl.regions.region_map import RegionMap, SkippedRegion
from bkctl.store.datadir.store_ident import StoreIdent

QUORUM_ADVICE = (
    "include the missing stores with --topology (their hosts must be up), with bkctl backup --part "
    "on each host, or with more --db; --allow-minority backs up only the available data"
)


class RegionRecordSource(Protocol):
    """A local or remote store that provides its Region records."""

    @property
    def ident(self) -> StoreIdent:
        """The store's cluster ID and store ID."""

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the store's RegionLocalState key-value pairs, after Raft log replay."""


class Refusal(Struct, frozen=True):
    """The error to report for a Region that must not be backed up.

    `kind` is the error category, one of `bkctl.errors.KINDS`, and `cause` says what is wrong.
    """

    kind: str
    cause: str

    @property
    def message(self) -> str:
        """The error message, with the advice for `bkctl backup` if a quorum is missing."""
        return self.advising(QUORUM_ADVICE)

    def advising(self, quorum_advice: str) -> str:
        """Return the error message, with `quorum_advice` appended if a Raft quorum is missing."""
        if self.kind != NOT_LEADER:
            return self.cause
        return f"{self.cause}; {quorum_advice}"


class ClusterRegions(Struct, frozen=True):
    """The Regions that a set of stores holds, and the store from which to back up each Region.

    - `region_map`: the Regions in key order.
    - `skipped`: the Regions that are not in the map, because no replica has readable data.
    - `numbers`: by Region ID, the position of the Region's store in the list of stores.
    - `refused`: by Region ID, the error for each Region in the map that must not be read.
    - `minority`: the IDs of the Regions that have no Raft quorum among the available stores.
      They are also in `refused`, unless --allow-minority is set.
    """

    region_map: RegionMap
    skipped: tuple[SkippedRegion, ...]
    numbers: dict[int, int]
    refused: dict[int, Refusal]
    minority: tuple[int, ...]


def cluster_regions(
    choices: dict[int, Choice], sources: Sequence[RegionRecordSource], *, allow_minority: bool
) -> ClusterRegions:
    """Build the Region map of several stores, taking each Region from its selected replica.

    `choices` has the selected replica by Region ID, and `sources` are the stores. A Region without
    a Raft quorum is marked as refused, unless `allow_minority` is set. Raise CorruptionError for a
    corrupt Region record.
    """
    numbers = {
        choice.region_id: choice.best.number
        for choice in choices.values()
        if choice.best is not None and not choice.unfit
    }
    regions = list(_records(sources, numbers))
    found = {region.id for region in regions}
    skipped: list[SkippedRegion] = []
    refused: dict[int, Refusal] = {}
    minority: list[int] = []
    for choice in choices.values():
        region_id, config = choice.region_id, choice.config
        if region_id not in found:
            keys = config.start_key, config.end_key
            if choice.is_troubled:
                regions.append(_region(choice))
                refused[region_id] = Refusal(CorruptionError.kind, choice.unfit)
            elif not config.is_gone:
                skipped.append(SkippedRegion(region_id, choice.unfit, keys))
        elif not choice.has_majority:
            minority.append(region_id)
            if not allow_minority:
                refused[region_id] = Refusal(
                    NOT_LEADER, f"{choice.lacking}: acknowledged writes may be missing"
                )
    region_map = RegionMap.build(regions, "store")
    kept = {region.id for region in region_map.regions}
    return ClusterRegions(
        region_map,
        tuple(skipped),
        numbers,
        {region_id: why for region_id, why in refused.items() if region_id in kept},
        tuple(region_id for region_id in sorted(minority) if region_id in kept),
    )


def _records(sources: Sequence[RegionRecordSource], numbers: dict[int, int]) -> Iterator[Region]:
    """Yield each Region's metadata, read from the store that was selected for that Region.

    `numbers` maps a Region ID to the position of that store in `sources`.
    """
    for number, source in enumerate(sources):
        for key, value in source.region_records():
            region_id = parse_region_state_key(key)
            if region_id is None or numbers.get(region_id) != number:
                continue
            region = parse_region_record(region_id, value)[1]
            own = region.peer_on(source.ident.store_id)
            yield structs.replace(region, leader=own) if len(sources) > 1 else region


def _region(choice: Choice) -> Region:
    config = choice.config
    epoch = RegionEpoch(config.conf_ver, config.version)
    return Region(choice.region_id, config.start_key, config.end_key, epoch)
