"""Declare --region-map and --store-id, and load the selected Region map."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import option
from bkctl.errors import RegionBoundsError, RegionMapError, UsageError

if TYPE_CHECKING:
    from bkctl.raft.regions import RegionRecordSource
    from bkctl.regions.region_map import RegionMap, SkippedRegion
    from bkctl.security import Tls

RegionMapFrom = Annotated[
    str | None,
    option(
        "--region-map",
        metavar="FILE|pd|store|none",
        help=(
            "Where to get the list of Regions: a JSON file exported from PD, 'pd' (query --pd), "
            "'store' (the store's Region metadata), or 'none' (treat all keys as one Region)."
        ),
    ),
]
StoreId = Annotated[
    int | None,
    option(
        "--store-id",
        metavar="ID",
        min=1,
        help="ID of the TiKV store (default: the ID recorded in the store).",
    ),
]


@contextlib.contextmanager
def naming_region_map(choice: str) -> Iterator[None]:
    """Make a RegionMapError from the `with` block say where the list of Regions came from.

    `choice` is the value of --region-map.
    """
    try:
        yield
    except RegionBoundsError as e:
        raise RegionMapError(f"{choice}: {e}") from None


def region_map_loader(
    choice: str, store_id: int | None = None, pd: str | None = None, tls: Tls | None = None
) -> Callable[[RegionRecordSource], tuple[RegionMap, list[SkippedRegion]]]:
    """Return a function that loads the Regions from `choice`, the value of --region-map.

    The function takes the open TiKV store, and returns the same tuple as `load_region_map`. It
    reloads the list on every call, unless the source is a pipe, which can be read only once.
    """
    kept: list[tuple[RegionMap, list[SkippedRegion]]] = []

    def load(source: RegionRecordSource) -> tuple[RegionMap, list[SkippedRegion]]:
        if kept:
            return kept[0]
        loaded = load_region_map(choice, source, store_id, pd, tls)
        if choice not in ("store", "none", "pd") and not Path(choice).is_file():
            kept.append(loaded)
        return loaded

    return load


def own_regions_loader(
    store_id: int | None,
) -> Callable[[RegionRecordSource], tuple[RegionMap, list[SkippedRegion]]]:
    """Return a function that lists a store's Regions from its own metadata.

    A plain RocksDB directory has no Region metadata, and gets one Region that covers all keys.
    """

    def load(source: RegionRecordSource) -> tuple[RegionMap, list[SkippedRegion]]:
        # Count all records: stopping early would terminate the process that reads them.
        has_regions = sum(1 for _ in source.region_records())
        return load_region_map("store" if has_regions else "none", source, store_id)

    return load


def load_region_map(
    choice: str,
    source: RegionRecordSource | None,
    store_id: int | None = None,
    pd_urls: str | None = None,
    tls: Tls | None = None,
) -> tuple[RegionMap, list[SkippedRegion]]:
    """Load the Region map, the list of Regions and their key ranges, as --region-map specifies.

    Return a tuple of the map and the skipped Regions. A Region is skipped if the store has its
    metadata but not its data.

    `choice` is `store`, `pd`, `none` or a file path. A file with one of those names must be written
    like `./store`. If `store_id` is None, the store's own ID is used.

    Raise UsageError if `store` is selected without a store, or `pd` without a PD address. Loading
    may also raise RegionMapError, SourceError or CorruptionError.
    """
    from bkctl.regions import local_state, pd
    from bkctl.regions.region_map import RegionMap, whole_key_space

    if choice == "none":
        return whole_key_space(), []
    if choice == "pd":
        if pd_urls is None:
            raise UsageError("--region-map pd reads the Regions from PD; specify --pd URL")
        from bkctl.clients.pd_http.pd_map import fetch_regions

        return RegionMap.build(fetch_regions(pd_urls, tls)), []
    if choice != "store":
        return RegionMap.build(pd.load(Path(choice))), []
    if source is None:
        raise UsageError("--region-map store reads the Regions from a store; specify --db PATH")
    own_id = source.ident.store_id if store_id is None else store_id
    local = local_state.load_regions(source.region_records(), own_id or None)
    return RegionMap.build(local.regions, "store"), local.skipped
