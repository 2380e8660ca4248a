"""Build the output of `bkctl regions` for several stores: their Regions or all replicas."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.keys import KeyRange, KeySet
from bkctl.ui.reports.plans import ClusterRow, print_cluster
from bkctl.ui.terminal.output import OutputRows, Page, print_json_lists

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.raft.stores import Stores
    from bkctl.regions.region import Region
    from bkctl.regions.region_map import SkippedRegion

_COLUMNS = (
    *("region_id", "conf_ver", "version", "start_key", "end_key"),
    *("store_id", "why", "majority", "lacking"),
)
_REFUSED = ("region_id", "kind", "message")
_SKIPPED = ("region_id", "reason", "start_key", "end_key")


class Shown(Struct, frozen=True):
    """The data that `bkctl regions` prints for a cluster.

    - `rows`: the Regions in key order, each with the store that a backup would read it from.
    - `skipped`: the Regions that a backup would skip, with the reason.
    - `gaps`: the ranges of encoded keys that no store covers.
    """

    rows: tuple[ClusterRow, ...]
    skipped: tuple[SkippedRegion, ...]
    gaps: tuple[KeyRange, ...]


def collect_cluster_regions(stores: Stores) -> Shown:
    """Combine the Regions of several TiKV stores into one list for `bkctl regions`.

    Each Region appears once, with the replica that a backup would read. A Region without a readable
    replica is listed as skipped. Its key range is not reported as a gap.
    """
    chosen, choices = stores.regions, stores.choices
    assert chosen is not None
    assert choices is not None
    region_map = chosen.region_map
    rows = []
    for region in region_map.regions:
        choice, refusal = choices[region.id], chosen.refused.get(region.id)
        number = chosen.numbers.get(region.id)
        rows.append(
            ClusterRow(
                region,
                None if number is None else stores.sources[number].ident.store_id,
                choice.why if number is not None else "",
                choice.lacking,
                None if refusal is None else (refusal.kind, refusal.message),
            )
        )
    known = (KeyRange(*each.keys) for each in chosen.skipped if each.keys is not None)
    left = KeySet.of(region_map.gaps(b"", b"")) - KeySet.of(known)
    return Shown(tuple(rows), (*chosen.skipped, *region_map.skipped), left.ranges)


def show_cluster(cluster_regions: Shown, *, is_raw: bool, as_json: bool) -> None:
    """Print a cluster's Regions as text or JSON.

    `is_raw` says that the cluster holds RawKV data. It changes how keys are shown in text, but not
    in JSON.
    """
    if as_json:
        print_json_lists(_lists(cluster_regions))
    else:
        print_cluster(
            Page.of_stdout(),
            cluster_regions.rows,
            cluster_regions.skipped,
            cluster_regions.gaps,
            is_raw=is_raw,
        )


def _lists(cluster_regions: Shown) -> Iterator[tuple[str, OutputRows]]:
    yield "regions", OutputRows(_COLUMNS, map(_entry, cluster_regions.rows))
    refused = (
        (row.region.id, *row.refusal) for row in cluster_regions.rows if row.refusal is not None
    )
    yield "refused", OutputRows(_REFUSED, refused)
    yield "skipped", OutputRows(_SKIPPED, map(_skipped_entry, cluster_regions.skipped))
    gaps = ((_hex(gap.start_key), _hex(gap.end_key)) for gap in cluster_regions.gaps)
    yield "gaps", OutputRows(("start_key", "end_key"), gaps)


def _entry(row: ClusterRow) -> tuple[int | str | None, ...]:
    region: Region = row.region
    return (
        *(region.id, region.epoch.conf_ver, region.epoch.version),
        *(_hex(region.start_key), _hex(region.end_key)),
        *(row.store_id, row.why or None, not row.lacking, row.lacking or None),
    )


def _skipped_entry(each: SkippedRegion) -> tuple[int | str | None, ...]:
    start_key, end_key = (None, None) if each.keys is None else map(_hex, each.keys)
    return each.region_id, each.reason, start_key, end_key


def _hex(key: bytes) -> str:
    return key.hex().upper()


def list_replicas(stores: Stores) -> list[tuple[int, ReplicaStatus, bool]]:
    """List every Region replica on the stores as (store ID, Raft status, is selected).

    The selected replica is the one that a backup would read. A skipped Region has none. The list is
    sorted by start key, Region ID and store ID.
    """
    numbers = {} if stores.regions is None else stores.regions.numbers
    found = [
        (source.ident.store_id, replica_status, numbers.get(replica_status.region_id) == number)
        for number, source in enumerate(stores.sources)
        for replica_status in source.replica_statuses
    ]
    found.sort(key=lambda each: (each[1].start_key, each[1].region_id, each[0]))
    return found
