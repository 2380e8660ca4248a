"""`bkctl regions`: prints the Regions of a store or a cluster, or checks a Region map."""

from __future__ import annotations

import contextlib
import sys
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import structs

from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.framework.declare import notify, option
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.source.region_map import RegionMapFrom, StoreId, load_region_map
from bkctl.commands.options.source.store import Dbs, More, SourceAccess
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.errors import CorruptionError, SourceError, UsageError
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal.human import format_count

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.raft.stores import LocalStores
    from bkctl.regions.region import Region
    from bkctl.regions.region_map import RegionMap, SkippedRegion
    from bkctl.store.open_store import Source, SourceOptions
    from bkctl.ui.reports.plans import MapProblem

HELP = """\
With --db, prints the Regions whose data the store holds, in PD's JSON format, which --region-map
accepts. With --region-map FILE or --check, reports the problems in a Region map: overlapping or
duplicate Regions, keys that are invalid for the mode (transactional, or --raw), and keys that no
Region covers.

If --db is repeated, the stores are read as one cluster. Each Region is shown once, with the store
that has the newest Raft log, the reason for that choice, and whether the Region has a Raft quorum.
If a backup would reject the Region, the reason is shown below it; with --allow-minority, a missing
quorum is not a reason. Skipped Regions and keys that no store has are listed last.

With --db and --raft, shows the Raft status of each replica: its state, role and epoch (conf_ver and
version); the applied, committed and last log index; the term of the last entry and of the peer; and
the number of entries to apply and of entries beyond those. A replica is complete if it alone
determines what is committed, behind if it is known to be missing writes, and otherwise unknown.
With several stores, all replicas are shown and the selected one is marked.

\b
Example:
  bkctl regions --db /var/lib/tikv > regions.json
  bkctl regions --db /var/lib/tikv --raft
  bkctl regions --db /mnt/tikv1 --db /mnt/tikv2 --db /mnt/tikv3
  bkctl regions --region-map regions.json --check
  bkctl regions --region-map pd --pd 10.0.0.1:2379

\b
Exit codes: 0 success, or the Region map is valid; 1 the Region map has problems;
2 invalid option or unreadable input; 129/130/143 interrupted.
"""
_PLURALS = {
    "overlap": "overlaps",
    "duplicate": "duplicates",
    "bad key": "bad keys",
    "gap": "gaps",
}


Pd = Annotated[
    str | None,
    option(
        "--pd", metavar="URL", help="PD address to read the Regions from, with --region-map pd."
    ),
]
Raw = Annotated[
    bool,
    option(
        "--raw/--no-raw",
        show_default=False,
        help="Treat the store's data as RawKV instead of transactional.",
    ),
]


def regions(
    *,
    ctx: typer.Context,
    db: Dbs = None,
    more: More = None,
    region_map: RegionMapFrom = None,
    pd: Pd = None,
    tls: TlsOptions,
    store_id: StoreId = None,
    check: Annotated[
        bool,
        option(
            "--check",
            help=(
                "Check the Region map (or the store's own Regions) for overlaps, gaps and "
                "invalid keys."
            ),
        ),
    ] = False,
    show_raft: Annotated[
        bool, option("--raft", help="Show the Raft status of each Region replica.")
    ] = False,
    raw: Raw = False,
    access: SourceAccess,
    output: Output,
) -> None:
    """Run `bkctl regions`: print the Regions or Raft status of TiKV stores, or check a list of
    Regions for overlaps, gaps and invalid keys.
    """
    db = [*(db or ()), *(more or ())]
    if not db and region_map is None:
        raise UsageError(
            "no Regions to show; specify --db PATH, or --region-map FILE to check a Region map"
        )
    openings = access.openings(db)
    if len(openings) > 1 and store_id is not None:
        raise UsageError(
            "--store-id applies to a single store and cannot be used with several --db stores; "
            "remove it"
        )
    if show_raft:
        _show_raft(openings, access.allow_minority, output.json)
        return
    # A configuration file may set both --db and --region-map, so the command line decides.
    is_check = check or not db or is_typed(ctx, "region_map")
    choice = (region_map if is_check else None) or "store"
    if choice == "store" and len(openings) > 1:
        _show_cluster(
            openings, access.allow_minority, is_check=is_check, is_raw=raw, as_json=output.json
        )
        return
    with _opened(openings[0] if choice == "store" and openings else None) as source:
        loaded, skipped = load_region_map(choice, source, store_id, pd, tls.make() if pd else None)
    if is_check:
        _check(loaded, raw, output.json)
    else:
        _print(loaded, skipped)


@contextlib.contextmanager
def _opened(opening: SourceOptions | None) -> Iterator[Source | None]:
    if opening is None:
        yield None
        return
    from bkctl.raft.stores import open_source

    with open_source(opening) as source:
        yield source


def _open_current(
    openings: list[SourceOptions], allow_minority: bool, *, selects_replicas: bool
) -> LocalStores:
    """Open the stores that a backup would read, and name the others."""
    from bkctl.raft.stores import current_options, open_stores, without_old_disks

    stores = without_old_disks(
        lambda old: open_stores(
            current_options(openings, old),
            selects_replicas=selects_replicas,
            allow_minority=allow_minority,
        )
    )
    for each in stores.old_disks:
        notify(f"{each}; to see its Regions, specify it alone")
    return stores


def _show_cluster(
    openings: list[SourceOptions],
    allow_minority: bool,
    *,
    is_check: bool,
    is_raw: bool,
    as_json: bool,
) -> None:
    from bkctl.commands.query.regions_cluster import collect_cluster_regions, show_cluster

    with _open_current(openings, allow_minority, selects_replicas=True) as stores:
        cluster_regions = collect_cluster_regions(stores)
        chosen = stores.regions
    if is_check and chosen is not None:
        _check(chosen.region_map, is_raw, as_json)
    else:
        show_cluster(cluster_regions, is_raw=is_raw, as_json=as_json)


def _show_raft(openings: list[SourceOptions], allow_minority: bool, as_json: bool) -> None:
    """Print the Raft status of each replica, and exit with code 1 if any has a problem."""
    from bkctl.ui.reports import plans as tables
    from bkctl.ui.terminal import output

    if not openings:
        raise UsageError(
            "--raft requires a TiKV store to read the Raft log from; specify --db PATH"
        )
    replicas = _replicas(openings, allow_minority)
    replica_statuses = [replica_status for _, replica_status, _ in replicas]
    is_several = len(openings) > 1
    if as_json:
        documents = [
            _replica_document(replica_status)
            | ({"store_id": store_id, "chosen": is_chosen} if is_several else {})
            for store_id, replica_status, is_chosen in replicas
        ]
        output.print_json({"regions": documents})
    else:
        stores = [(store_id, is_chosen) for store_id, _, is_chosen in replicas]
        tables.print_replica_statuses(
            output.Page.of_stdout(), replica_statuses, stores if is_several else None
        )
    if any(each.trouble for each in replica_statuses):
        raise typer.Exit(1)


def _replicas(
    openings: list[SourceOptions], allow_minority: bool
) -> list[tuple[int, ReplicaStatus, bool]]:
    """Open the TiKV stores and return one tuple for each Region replica in them.

    The tuple holds the store ID, the replica's Raft status, and whether a backup would read the
    Region from this replica. Raise SourceError if the stores have no readable Raft log.
    """
    from bkctl.commands.query.regions_cluster import list_replicas

    # A single store is shown as it is, without replica selection.
    with _open_current(openings, allow_minority, selects_replicas=len(openings) > 1) as stores:
        replicas = list_replicas(stores)
        if not replicas:
            raise SourceError(
                f"{stores.path}: cannot show the Raft status, because no Raft log was read from "
                "this store; specify the log with --raft-dir, and do not use --raft-log ignore"
            )
    return replicas


def _replica_document(replica_status: ReplicaStatus) -> dict[str, object]:
    """Convert a Region replica's Raft status to JSON, with keys in upper-case hexadecimal."""
    document = structs.asdict(replica_status)
    document["replica"] = document.pop("completeness").value
    for name in ("start_key", "end_key"):
        document[name] = document[name].hex().upper()
    return document | {"above": replica_status.above}


def _print(loaded: RegionMap, skipped: list[SkippedRegion]) -> None:
    """Print every Region in `loaded` in PD's JSON format, even overlapping and duplicate ones.

    `skipped` lists Regions that were left out because the store has their metadata but not their
    data. Their number is logged, grouped by the reason for leaving them out.
    """
    from bkctl.regions import pd

    every = [*loaded.regions, *(dropped.region for dropped in loaded.dropped)]
    every.sort(key=lambda region: (region.start_key, region.id))
    sys.stdout.write(pd.dump(every, redaction.document))
    for reason, count in Counter(entry.reason for entry in skipped).items():
        left_out = format_count(count, "Region")
        log.info("left_out", f"skipped {left_out}: {reason}", regions=count, reason=reason)


def _check(loaded: RegionMap, is_raw: bool, as_json: bool) -> None:
    """Print the problems in a Region map, and exit with code 1 if there are any."""
    from bkctl.ui.reports import plans as tables
    from bkctl.ui.terminal import output

    problems = list(find_problems(loaded, is_raw))
    count = len(loaded.regions) + len(loaded.dropped)
    if as_json:
        output.print_json(_document(problems, count))
    else:
        page = output.Page.of_stdout()
        tables.print_problems(page, problems, is_raw)
        found = Counter(problem.kind for problem in problems)
        verdict = ", ".join(
            format_count(found[kind], kind, plural) for kind, plural in _PLURALS.items()
        )
        page.line(f"{format_count(count, 'region')}: {verdict}")
    if problems:
        raise typer.Exit(1)


def find_problems(loaded: RegionMap, is_raw: bool) -> Iterator[MapProblem]:
    """Yield the problems in a Region map: overlaps, duplicates, invalid keys and gaps."""
    from bkctl.keys import KeyRange
    from bkctl.ui.reports.plans import MapProblem

    kept_ids = {region.id for region in loaded.regions}
    for dropped in loaded.dropped:
        lost = dropped.region
        kind = "duplicate" if lost.id in kept_ids else "overlap"
        yield MapProblem(kind, lost.id, KeyRange(lost.start_key, lost.end_key), dropped.reason)
    for region in loaded.regions:
        if reason := _bad_key(region, is_raw):
            keys = KeyRange(region.start_key, region.end_key)
            yield MapProblem("bad key", region.id, keys, reason)
    for gap in loaded.gaps(b"", b""):
        yield MapProblem("gap", None, gap, "no region covers these keys")


def _bad_key(region: Region, is_raw: bool) -> str | None:
    from bkctl.regions.plan import to_raw_key

    try:
        to_raw_key(region.start_key, is_raw)
        if region.end_key and not to_raw_key(region.end_key, is_raw):
            return (
                "the Region's end key is the encoded empty key, so the Region cannot contain "
                "any key"
            )
    except CorruptionError as e:
        return str(e)
    return None


def _document(problems: list[MapProblem], count: int) -> dict[str, object]:
    """Build the JSON output that lists the problems in a Region map, grouped by kind."""
    document: dict[str, object] = {"regions": count}
    for kind, plural in _PLURALS.items():
        document[plural.replace(" ", "_")] = [
            problem.as_json() for problem in problems if problem.kind == kind
        ]
    return document
