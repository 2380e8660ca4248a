"""`bkctl ranges`: shows the key ranges that a backup would read, as a dry run."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import Struct, structs

from bkctl.codec.tso import describe_ts
from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.framework.declare import ReadAll, notify, option, required
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.key_range import KeysOfKeyspace
from bkctl.commands.options.selection.raw_kv import RawOfVersion
from bkctl.commands.options.selection.table_filter import Filter, table_filter
from bkctl.commands.options.selection.time_range import Window
from bkctl.commands.options.source.region_map import (
    RegionMapFrom,
    StoreId,
    load_region_map,
    naming_region_map,
)
from bkctl.commands.options.source.store import Dbs, More, SourceAccess, check_region_map
from bkctl.commands.options.source.store_choice import overridden_options, with_defaults
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions, pd_of_topology, remote_workers
from bkctl.errors import BkctlError, UsageError
from bkctl.source.model.scope import Scope
from bkctl.store.datadir.store_ident import API_V1
from bkctl.ui.terminal import log
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.output import OutputRows

if TYPE_CHECKING:
    from collections.abc import Callable

    from bkctl import security
    from bkctl.keys import KeySet
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.regions.check import Mismatch
    from bkctl.regions.plan import Plan
    from bkctl.remote.topology.executor import RemoteCluster
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.planning_steps import CheckedPlan
    from bkctl.source.stores import StoreSource
    from bkctl.source.workers import Executor
    from bkctl.tidb.schema.meta_reader import SchemaReader

    Choose = Callable[[SchemaReader], KeySet]

HELP = """\
Shows the key ranges in order, the skipped Regions with the reason, and keys that no Region covers.
It takes no backup, and sets no service GC safe point.

With --db or --topology, it estimates each range's size, and warns if a backup would be refused: for
example, if GC has passed --end-ts, or a range conflicts with the store's own Region records. The
exit code is still 0. The repository and transaction locks are not checked.

If --db is repeated, the stores are read as one cluster: each Region comes from the store with the
newest Raft log, and the reason is shown. With --start-ts, ranges without later commits are omitted.

If the store has TiDB's table schemas, keys are shown with table names, and --filter selects the
matching tables plus the other keys that a backup of them needs.

With --region-map FILE, no store is needed. Without --db, --store-id selects one store's Regions;
the default is all Regions.

\b
Example:
  bkctl ranges --db /var/lib/tikv --region-map regions.json
  bkctl ranges --topology prod --filter 'shop.*'
  bkctl ranges --region-map regions.json --store-id 4 --csv

\b
Exit codes: 0 success; 1 failure; 2 invalid option or unreadable input;
129/130/143 interrupted.
"""
_MAX_SHOWN = 20
_MIB = 1 << 20
_PLACE = ("region_id", "epoch_version", "start_key", "end_key")


Pd = Annotated[
    str | None,
    option(
        "--pd",
        metavar="URL",
        help="PD address, used for the GC safe point, --region-map pd and a --keyspace name.",
    ),
]


def ranges(
    ctx: typer.Context,
    *,
    db: Dbs = None,
    more: More = None,
    hosts: TopologyOptions,
    region_map: RegionMapFrom = None,
    store_id: StoreId = None,
    window: Window,
    tables: Filter = None,
    keys: KeysOfKeyspace,
    pd: Pd = None,
    tls: TlsOptions,
    access: SourceAccess,
    raw: RawOfVersion,
    read_all: ReadAll = False,
    csv: Annotated[bool, option("--csv", help="Print the key ranges as CSV on stdout.")] = False,
    output: Output,
) -> None:
    """Run `bkctl ranges`: print the key ranges that a backup with these options would read, without
    taking it.
    """
    if output.json and csv:
        raise UsageError("--json and --csv cannot be used together; specify only one")
    window.warn_of_future()
    ignored = overridden_options(ctx)
    is_map_typed = region_map not in (None, "store") and not value_origin(ctx, "region_map")
    if is_map_typed and value_origin(ctx, "topology"):
        ignored = frozenset({"topology"})  # a Region map from a file or from PD needs no stores
    hosts, access = with_defaults(hosts, ignored), with_defaults(access, ignored)
    store_id = None if "store_id" in ignored else store_id
    db = [] if "db" in ignored else [*(db or ()), *(more or ())]
    remote = hosts.stores(access, pd, tls, db=db, store_id=store_id)
    if remote is not None and keys.has_name:
        pd, tls = pd_of_topology(remote, pd, tls)
    if not (region_map or remote):
        required("--db", db or None)
    choice = region_map or "store"
    scope = Scope(window.end, window.start, is_raw=raw.raw, family=raw.family())
    opening = access.openings(db if remote is None else remote.paths, api_version=raw.api_number)
    if len(opening) > 1 or remote:
        check_region_map(choice)
    secured = tls.make() if pd else None
    opening = access.with_proofs(opening, pd, secured)
    wanted, read_window, choose = table_filter(tables), keys.window_reader(is_raw=raw.raw), None
    if wanted is not None or read_window is not None:
        from bkctl.repository.read.table_key_ranges import key_selector  # It loads NumPy.

        choose = key_selector(wanted, read_window)
    if choose is not None and (raw.raw or not opening):
        raise UsageError(
            "cannot select keys by table name without the table schemas from a TiDB store; "
            "specify the store with --db, and do not use --raw"
        )
    if not keys.named:
        start_key, end_key = keys.window_of(pd, secured, is_raw=raw.raw)
        scope = structs.replace(scope, start_key=start_key, end_key=end_key)

    with naming_region_map(choice):
        if opening:
            request = access.request(opening, scope, store_id, choice, pd, secured)
            request = structs.replace(request, select_keys=choose)
            shows_names = not (output.json or csv)
            plan = partial(
                _plan_stores,
                choose=choose,
                shows_names=shows_names,
                read_all=read_all,
                pd=pd,
                tls=secured,
            )
            plan_output = _read_stores(request, remote, plan)
        else:
            plan_output = _plan_map(
                choice, store_id, scope.of_version(raw.api_number or API_V1), pd, secured
            )
    _show(plan_output, scope, output.json, csv)


def _read_stores(
    request: SourceRequest, remote: RemoteCluster | None, plan: Callable[[StoreSource], _PlanOutput]
) -> _PlanOutput:
    from bkctl.process.events import Listener
    from bkctl.source.model.context import RunContext
    from bkctl.source.stores import opened_stores
    from bkctl.source.workers import LocalExecutor, range_workers

    with contextlib.ExitStack() as stack:
        executor: Executor
        if remote is None:  # The worker starts only if the schemas are read.
            executor = LocalExecutor(stack.enter_context(range_workers(0)), 1)
        else:
            executor = stack.enter_context(remote_workers(remote))
        context = RunContext(executor, Listener(), lambda: False, notify)
        return stack.enter_context(opened_stores(request, context, plan))


class _PlanOutput(Struct, frozen=True):
    """The data that `bkctl ranges` prints: a backup plan and the results of checking it.

    - `plan`: the key ranges that a backup would read.
    - `refused`: the planned key ranges that conflict with the Region metadata in the stores.
    - `plain`: true if the Regions' start and end keys are not memcomparable-encoded.
    - `replica_statuses`: the Raft status of the replicas in the stores.
    - `chosen`: for each Region ID, the ID of the store to read it from and why that store was
      chosen. It is None if bkctl did not choose among replicas.
    - `estimates`: the bytes of each planned range in its store, if stores were opened.
    - `problems`: the other reasons for which a backup would fail.
    """

    plan: Plan
    refused: list[Mismatch]
    plain: bool
    replica_statuses: tuple[ReplicaStatus, ...] = ()
    chosen: dict[int, tuple[int, str]] | None = None
    estimates: Sequence[int] = ()
    problems: Sequence[str] = ()


def _plan_map(
    choice: str, store_id: int | None, scope: Scope, pd: str | None, tls: security.Tls | None
) -> _PlanOutput:
    """Plan a backup's key ranges from the Region map alone, without opening a store."""
    from bkctl.source.planning_steps import Regions, plan_regions

    region_map, without_data = load_region_map(choice, None, store_id, pd, tls)
    regions, plain = Regions(region_map, tuple(without_data)), scope.has_plain_keys
    plan = plan_regions(regions, (scope.start_key, scope.end_key), store_id, is_raw=plain)
    return _PlanOutput(plan, [], plain)


def _plan_stores(
    source: StoreSource,
    *,
    choose: Choose | None,
    shows_names: bool,
    read_all: bool,
    pd: str | None,
    tls: security.Tls | None,
) -> _PlanOutput:
    from bkctl.backup.dry_run import plan_dry_run
    from bkctl.source.planning_steps import may_have_schemas_in

    scope = source.request.scope.of_version(source.stores.ident.api_version)
    found, plain = source.check(scope), scope.has_plain_keys
    stores = source.stores
    for note in found.notes:
        log.info("planned", note)
    if any(each.is_encrypted for each in stores.sources):
        log.info("planned", "the data is encrypted at rest, so a backup needs --crypter.method")
    needs_schemas = choose or (shows_names and not scope.is_raw and may_have_schemas_in(stores))
    if needs_schemas and (keys := _read_tables(source, found, choose)) is not None:
        scope = structs.replace(scope, keys=keys)
    reading = structs.replace(source.reading(scope), reads_all=read_all)
    run = plan_dry_run(source, reading, found, pd, tls)
    return _PlanOutput(
        run.plan,
        list(found.refused),
        plain,
        stores.replica_statuses,
        stores.chosen(),
        run.sizes,
        run.problems,
    )


def _read_tables(source: StoreSource, found: CheckedPlan, choose: Choose | None) -> KeySet | None:
    """Load the table names from the stores' schemas, so that printed keys can show them.

    If the function `choose` is set, return the key ranges that it selects from those schemas.
    Otherwise return None.
    """
    from bkctl.tidb.schema.table_names import TableNames

    try:
        with source.schemas(found, source.request.scope.end_ts) as schemas:
            naming.use(TableNames.of(schemas.all_tables()))
            return None if choose is None else choose(schemas)
    except BkctlError as e:
        if choose is not None:
            raise
        log.detail("no_names", f"cannot read table names, so table IDs are shown instead: {e}")
        return None


def _show(plan_output: _PlanOutput, scope: Scope, as_json: bool, as_csv: bool) -> None:
    from bkctl.ui.reports import plans as tables
    from bkctl.ui.terminal import output

    for problem in plan_output.problems:
        log.warning("backup_refused", problem)
    for mismatch in plan_output.refused[:_MAX_SHOWN]:
        message = f"region {mismatch.backup_range.region.id}: {mismatch.kind}: {mismatch.message}"
        log.warning("range_refused", message)
    if len(plan_output.refused) > _MAX_SHOWN:
        log.warning(
            "range_refused",
            f"and {len(plan_output.refused) - _MAX_SHOWN:,} more ranges cannot be backed up; "
            "--json lists them",
        )
    if as_json:
        output.print_json_lists(_lists(plan_output))
    elif as_csv:
        output.print_csv(_columns(plan_output, "approximate_size"), _rows(plan_output, _MIB))
    else:
        page = output.Page.of_stdout()
        tables.print_plan(
            page, plan_output.plan, plan_output.plain, plan_output.chosen, plan_output.estimates
        )
        page.line(f"window: {_describe_scope(scope)}")
        if plan_output.replica_statuses:
            page.line(tables.summarize_replicas(plan_output.replica_statuses))


def _describe_scope(scope: Scope) -> str:
    if scope.is_raw:
        return f"RawKV data in column family {scope.family}"
    until = describe_ts(scope.end_ts)
    if scope.start_ts == 0:
        return f"full, as of {until}"
    return f"incremental, after {describe_ts(scope.start_ts)} up to {until}"


def _lists(plan_output: _PlanOutput) -> Iterator[tuple[str, OutputRows]]:
    from bkctl.ui.reports.plans import raw_gaps

    plan = plan_output.plan
    yield "ranges", OutputRows(_columns(plan_output, "approximate_bytes"), _rows(plan_output, 1))
    skipped = ((entry.region_id, entry.reason) for entry in plan.skipped)
    yield "skipped", OutputRows(("region_id", "reason"), skipped)
    gaps = (
        (gap.start_key.hex().upper(), gap.end_key.hex().upper())
        for gap in raw_gaps(plan.gaps, plan_output.plain)
    )
    yield "gaps", OutputRows(("start_key", "end_key"), gaps)
    if plan_output.refused:
        columns = ("region_id", "start_key", "end_key", "kind", "message")
        yield "failed", OutputRows(columns, map(_failed, plan_output.refused))
    if plan_output.problems:
        yield "problems", OutputRows(("message",), ((each,) for each in plan_output.problems))


def _failed(mismatch: Mismatch) -> tuple[int | str, ...]:
    return (
        mismatch.backup_range.region.id,
        mismatch.backup_range.raw_start_key.hex().upper(),
        mismatch.backup_range.raw_end_key.hex().upper(),
        mismatch.kind,
        mismatch.message,
    )


def _columns(plan_output: _PlanOutput, size: str) -> tuple[str, ...]:
    selection = () if plan_output.chosen is None else ("store_id", "why")
    return (*_PLACE, size, "approximate_keys", *selection)


def _rows(plan_output: _PlanOutput, unit: int) -> Iterator[tuple[int | str | None, ...]]:
    """Yield the values of `_columns` for each range, with its size rounded up to `unit` bytes."""
    from bkctl.regions.plan import with_raw_keys
    from bkctl.ui.reports.plans import range_sizes

    chosen = plan_output.chosen
    selection: tuple[int | str | None, ...] = ()
    raw_key, text = b"", ""
    plan = plan_output.plan
    sized = zip(with_raw_keys(plan.ranges), range_sizes(plan, plan_output.estimates), strict=True)
    for (entry, raw_start_key, raw_end_key), size in sized:
        start = text if raw_start_key is raw_key else raw_start_key.hex().upper()
        raw_key, text = raw_end_key, raw_end_key.hex().upper()
        region = entry.region
        if chosen is not None:
            selection = chosen.get(region.id, (None, None))
        yield (
            region.id,
            region.epoch.version,
            start,
            text,
            None if size is None else -(-size // unit),
            region.approximate_keys,
            *selection,
        )
