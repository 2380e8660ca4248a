"""The option that says where the regions come from, and what it stands for."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import option
from bkctl.errors import RegionMapError, UsageError

if TYPE_CHECKING:
    from bkctl.cluster.regions import RecordSource
    from bkctl.regions.region_map import RegionMap, Skipped
    from bkctl.security import Tls

RegionMapFrom = Annotated[
    str | None,
    option(
        "--region-map",
        metavar="FILE|pd|store|none",
        help="Regions: a file of PD's JSON, --pd itself, the store's own records, or one over all "
        "keys.",
    ),
]
StoreId = Annotated[
    int | None,
    option("--store-id", metavar="ID", min=1, help="Which store this is; default: its own record."),
]


@contextlib.contextmanager
def naming_region_map(choice: str) -> Iterator[None]:
    """Within the block, an error of the region map that cannot know its file names it."""
    try:
        yield
    except RegionMapError as e:
        text = str(e)
        if text.startswith("region map:"):
            text = f"{choice}{text.removeprefix('region map')}"
        raise RegionMapError(text) from None


def region_map_loader(
    choice: str, store_id: int | None = None, pd: str | None = None, tls: Tls | None = None
) -> Callable[[RecordSource], tuple[RegionMap, list[Skipped]]]:
    """Load the regions each time anew, as they are then; of a pipe, which ends, only once."""
    kept: list[tuple[RegionMap, list[Skipped]]] = []

    def load(source: RecordSource) -> tuple[RegionMap, list[Skipped]]:
        if kept:
            return kept[0]
        loaded = load_region_map(choice, source, store_id, pd, tls)
        if choice not in ("store", "none", "pd") and not Path(choice).is_file():
            kept.append(loaded)
        return loaded

    return load


def load_region_map(
    choice: str,
    source: RecordSource | None,
    store_id: int | None = None,
    pd_urls: str | None = None,
    tls: Tls | None = None,
) -> tuple[RegionMap, list[Skipped]]:
    """The regions that --region-map stands for, and those the store has a record of but no data.

    A file called `store`, `pd` or `none` is meant by `./store`. `store_id` None is the store's own.
    Raises RegionMapError, SourceError, CorruptionError, or UsageError for `store` without a store.
    """
    from bkctl.regions import local_state, pd
    from bkctl.regions.region_map import RegionMap, whole_key_space

    if choice == "none":
        return whole_key_space(), []
    if choice == "pd":
        if pd_urls is None:
            raise UsageError("--region-map pd asks PD for the regions; give --pd URL")
        from bkctl.regions.pd_map import fetch_regions

        return RegionMap.build(fetch_regions(pd_urls, tls)), []
    if choice != "store":
        return RegionMap.build(pd.load(Path(choice))), []
    if source is None:
        raise UsageError("--region-map store takes the regions from a store; give --db PATH")
    own_id = source.ident.store_id if store_id is None else store_id
    local = local_state.load_regions(source.region_records(), own_id or None)
    return RegionMap.build(local.regions, "store"), local.skipped
