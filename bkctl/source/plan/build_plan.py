"""Plan the key ranges of a backup, and the store snapshots and SST files to read them from.

Each Region is read from the store that the base backup read it from, if that store is up to date.
The base backup recorded the SST files of that store only. On any other, all of the Region's keys
would have to be read to find its changes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct, structs
from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError
from bkctl.keys import KeySet
from bkctl.raft.replica_choice import Choice, ReplicaCandidate
from bkctl.raft.spread import is_identical
from bkctl.regions.check import Mismatch, find_mismatches
from bkctl.regions.plan import BackupRange, Plan, make_plan
from bkctl.regions.spans import group_by_store, keys_span
from bkctl.repository.backup_dir.report import NoteKind
from bkctl.repository.backupmeta.covered_keys import (
    UncoveredKeys,
    disjoint_lost_keys,
    without_lost_keys,
)
from bkctl.source.dispatch.unchanged_files import without_unchanged
from bkctl.source.model.context import Reading, ReadPlan, StoreReads
from bkctl.source.model.key_coverage import compute_coverage, limited_to, since_base
from bkctl.source.plan.assigned_plan import describe_repairs, reassigned, refuse_doubtful
from bkctl.source.plan.assignment import Assignment
from bkctl.source.plan.replica_checks import chosen_notes, find_raft_log_failures, replica_notes
from bkctl.source.results import RangeFailure
from bkctl.source.worker.messages import StoreSnapshotRef
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.tablecodec import META, META_END

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.regions import ClusterRegions
    from bkctl.raft.stores import Stores
    from bkctl.regions.plan import Plan
    from bkctl.regions.region_map import Origin, RegionMap, SkippedRegion
    from bkctl.repository.backupmeta.covered_keys import ContentDigest
    from bkctl.store.format.manifest import LiveFile


class Regions(Struct, frozen=True):
    """The Regions from which a backup is planned.

    They come either from a Region map, or from selecting a replica of each Region among several
    stores. For stores in salvage mode, `assignment` says where each key is read. Unless
    `skips_damaged` is set, the keys that it lists as lost or uncertain are refused.
    """

    region_map: RegionMap
    skipped: tuple[SkippedRegion, ...]
    chosen: ClusterRegions | None = None
    assignment: Assignment | None = None
    skips_damaged: bool = False


class CheckedPlan(Struct, frozen=True):
    """A backup plan that was checked against the stores, with the key ranges that failed the check.

    `notes` tell the user how often the plan was rebuilt, and from which Region metadata.
    """

    regions: Regions
    plan: Plan
    refused: tuple[Mismatch, ...]
    notes: tuple[str, ...] = ()


def plan_regions(
    regions: Regions, window: tuple[bytes, bytes], store_id: int | None, *, is_raw: bool
) -> Plan:
    """Build a backup plan with one key range for each Region to read within `window`.

    `window` is a range of raw user keys. If replicas were selected among several stores, each
    planned range refers to the store with its Region's selected replica.
    """
    chosen = regions.chosen
    plan = make_plan(None if chosen else store_id, *window, regions.region_map, is_raw)
    ranges: Iterable[BackupRange] = plan.ranges
    if chosen is not None:
        ranges = (
            structs.replace(brange, store_index=chosen.numbers.get(brange.region.id, 0))
            for brange in ranges
        )
    plan = structs.replace(plan, ranges=tuple(ranges), skipped=(*regions.skipped, *plan.skipped))
    if regions.assignment is None:
        return plan
    return reassigned(plan, regions.assignment, window, is_raw=is_raw)


def plan_reads(
    reading: Reading, found: CheckedPlan, lost: Sequence[UncoveredKeys] = ()
) -> ReadPlan:
    """Determine which key ranges and SST files the backup must read from each store.

    An incremental backup without a base skips the ranges that have no commit in its time range.

    - `found`: the planned key ranges. Those that were found unsafe to read become failures.
    - `lost`: the keys to skip because corruption has made them unreadable.
    """
    scope, stores, base = reading.scope, reading.stores, reading.base
    regions, plan = found.regions, found.plan
    asked = scope.asked
    if scope.keys is not None:
        plan = limited_to(plan, asked, scope.has_plain_keys)
    refused = tuple(RangeFailure(m.backup_range, m.kind, m.message) for m in found.refused)
    if regions.assignment is not None:
        refused = tuple(each for each in refused if _is_needed(each, asked))
    notes = [*_notes(regions.region_map.origin, stores.first), *found.notes]
    chosen = regions.chosen
    if stores.choices is not None and chosen is not None:
        choices = stores.choices
        if base.sums and regions.assignment is None:
            plan, choices = prefer_base_stores(plan, choices, stores.sources, base.sums)
        replicas = chosen_notes(plan, choices, stores.sources)
    else:
        replicas = replica_notes(plan, stores.replica_statuses, reading.store_id or None)
    planned = {brange.region.id for brange in plan.ranges}
    minority = [] if chosen is None else [each for each in chosen.minority if each in planned]
    if chosen is None and regions.region_map.origin == "pd":
        # Neither a quorum nor a leader shows that this store has the writes of these Regions.
        shared = {each.region_id for each in stores.replica_statuses if len(each.voters) > 1}
        minority = sorted(shared & {e.region.id for e in plan.ranges if e.region.leader is None})
    if regions.assignment is not None:
        minority = [each for each in minority if each not in regions.assignment.settled]
    if scope.compares:
        # Back up each range in full, unless its digest shows that it is unchanged.
        ranges = (structs.replace(brange, takes_all=True) for brange in plan.ranges)
        plan = structs.replace(plan, ranges=tuple(ranges))
    elif base.name:
        in_base, check = base.covered_keys, reading.request.replicas
        if check is not None:  # The chain may have been read from the replica that differs.
            in_base -= check.differing_keys
        plan = since_base(plan, in_base, scope.has_plain_keys)
        if full_count := sum(brange.takes_all for brange in plan.ranges):
            notes.append(
                f"{full_count} ranges are backed up in full, because base backup {base.name} "
                "does not cover them"
            )
    lost_keys = disjoint_lost_keys(lost, asked)
    if unreadable := KeySet.of(each.keys for each in lost_keys if each.region_id):
        asked -= unreadable
        plan = limited_to(plan, asked, scope.has_plain_keys)
    plan, reads = plan_store_reads(plan, reading)
    cover = compute_coverage(plan, asked, scope.start_ts, scope.has_plain_keys)
    cover = structs.replace(cover, covered=without_lost_keys(cover.covered, lost_keys))
    read = ReadPlan(plan, reads, cover, refused, replicas, tuple(notes), tuple(minority), lost_keys)
    return _with_damage(read, reading, regions)


def _is_needed(failure: RangeFailure, asked: KeySet) -> bool:
    """Return whether a failed range must be reported; corruption outside `asked` need not be."""
    return failure.kind != CorruptionError.kind or asked.meets(failure.backup_range.raw_keys)


def _with_damage(read: ReadPlan, reading: Reading, regions: Regions) -> ReadPlan:
    """Return the plan `read`, adding the stores' damage and the keys that may be outdated."""
    uncertain = list(reading.request.uncertain)
    if (found := regions.assignment) is not None:
        uncertain = [*(found.uncertain if regions.skips_damaged else ()), *uncertain]
        read = structs.replace(
            read,
            repairs=describe_repairs(found),
            moved=found.moved,
            current=found.current,
            doubtful=found.doubtful,
        )
    if not uncertain:
        return read
    covered = KeySet.of(each.keys for each in read.cover.covered)
    return structs.replace(
        read,
        uncertain=disjoint_lost_keys(uncertain, covered),
        doubtful=read.doubtful | KeySet.of(each.keys for each in uncertain),
    )


def may_have_schemas(files: Iterable[LiveFile]) -> bool:
    """Return whether the key range of any of the SST files overlaps TiDB's meta keys."""
    start, end = (b"z" + encode(key) for key in (META, META_END))
    return any(
        file.family == "write" and file.largest_key >= start and file.smallest_key < end
        for file in files
    )


def may_have_schemas_in(stores: Stores) -> bool:
    """Return whether any SST file of the stores can contain TiDB meta keys."""
    is_v1 = stores.ident.api_version == API_V1
    return is_v1 and may_have_schemas(
        file for source in stores.sources for file in source.live_files()
    )


def plan_store_reads(plan: Plan, reading: Reading) -> tuple[Plan, tuple[StoreReads, ...]]:
    """Decide which SST files a backup must read from each store.

    Return the plan without its unchanged key ranges, and each store's snapshot and files.
    """
    scope, stores = reading.scope, reading.stores
    families = (scope.family,) if scope.is_raw else ("write", "default")
    skips_unchanged = scope.kind == "incr" and not (
        reading.reads_all or scope.is_raw or reading.base.name
    )
    parts: list[Plan] = []
    reads: list[StoreReads] = []
    for source, own in zip(
        stores.sources, group_by_store(plan.ranges, len(stores.sources)), strict=True
    ):
        part = structs.replace(plan, ranges=tuple(own), skipped=())
        files = [file for file in source.live_files() if file.family in families]
        db_dir = source.db_dir
        if skips_unchanged:
            part, unread = without_unchanged(part, source, scope.start_ts, scope.end_ts)
            left_out = set(unread)
            files = [file for file in files if file not in left_out]
            db_dir = source.without(unread) if unread else db_dir
        own_id = source.ident.store_id if stores.is_several else reading.store_id
        parts.append(part)
        blobs = source.blob_files if BLOB_FAMILY in families else ()
        snapshot = structs.replace(snapshot_ref_of(source, own_id), db_dir=db_dir)
        reads.append(StoreReads(snapshot, files, blobs))
    return _joined(plan, parts), tuple(reads)


def snapshot_ref_of(source: OpenStore, store_id: int) -> StoreSnapshotRef:
    """Return the reference that workers use to open a store snapshot with all of its files."""
    return StoreSnapshotRef(source.db_dir, source.path, store_id, source.db_dir, source.place)


def plan_changes(plan: Plan, stores: Stores, start_ts: int, end_ts: int) -> Plan:
    """Return the plan without the ranges that cannot have changed in (start_ts, end_ts]."""
    parts = []
    for source, own in zip(
        stores.sources, group_by_store(plan.ranges, len(stores.sources)), strict=True
    ):
        part = structs.replace(plan, ranges=tuple(own), skipped=())
        parts.append(without_unchanged(part, source, start_ts, end_ts)[0])
    return _joined(plan, parts)


def _joined(plan: Plan, parts: list[Plan]) -> Plan:
    ranges = [brange for part in parts for brange in part.ranges]
    unchanged = [brange for part in parts for brange in part.unchanged]
    ranges.sort(key=lambda brange: brange.start_key)
    unchanged.sort(key=lambda brange: brange.start_key)
    skipped = [each for part in parts for each in part.skipped]
    return structs.replace(
        plan,
        ranges=tuple(ranges),
        skipped=(*plan.skipped, *skipped),
        unchanged=tuple(unchanged),
    )


def find_refused(
    plan: Plan, regions: Regions, stores: Stores, store_id: int | None
) -> list[Mismatch]:
    """Return the planned key ranges that are unsafe to read, each once with its reason.

    A range is unsafe if the store's Region metadata contradicts the Region map, if its Raft log
    cannot be applied, or if its Region has no Raft quorum.
    """
    if regions.chosen is not None:
        refused, assignment = regions.chosen.refused, regions.assignment
        doubtful: list[Mismatch] = []
        if assignment is not None:
            refused = {n: why for n, why in refused.items() if n not in assignment.settled}
            if not regions.skips_damaged:
                usable = tuple(each for each in plan.ranges if each.region.id not in refused)
                doubtful += refuse_doubtful(structs.replace(plan, ranges=usable), assignment)
        return doubtful + [
            Mismatch(brange, why.kind, why.message)
            for brange in plan.ranges
            if (why := refused.get(brange.region.id)) is not None
        ]
    source = stores.first
    found = find_raft_log_failures(plan, source.replica_statuses)
    if regions.assignment is not None:
        reported = regions.assignment.doubtful
        found = [each for each in found if not reported.has(each.backup_range.raw_keys)]
    if regions.region_map.origin == "pd" and source.has_region_records():
        found += find_mismatches(plan.ranges, source.region_records(), store_id)
    first = {mismatch.backup_range.start_key: mismatch for mismatch in reversed(found)}
    return [first[key] for key in sorted(first)]


def _notes(origin: Origin, source: OpenStore) -> list[str]:
    if source.is_log_ignored:
        return [
            f"{NoteKind.UNREAD_RAFT_LOG} (it is unusable, or --raft-log ignore is set): "
            "acknowledged writes that were not applied yet are missing"
        ]
    if origin != "none" or not source.has_region_records():
        return []
    return [
        (
            "without a region map, it is unknown which regions are up to date on this store: "
            "writes to regions led by other stores, and writes that this store has not applied "
            "yet, may be missing"
        )
    ]


def prefer_base_stores(
    plan: Plan,
    choices: dict[int, Choice],
    sources: Sequence[OpenStore],
    sums: Sequence[ContentDigest],
) -> tuple[Plan, dict[int, Choice]]:
    """Return the plan and the selected replicas, with Regions moved to the base backup's stores.

    A Region is moved only to a replica that is identical to the selected one. `sums` are the base
    backup's descriptions of its key ranges, in key order.
    """
    if len(sources) == 1:
        return plan, choices
    # Imported here because it loads NumPy, which planning a full backup does not need.
    from bkctl.mvcc.scan.changed_segments import decode_segments

    numbers = {source.ident.store_id: number for number, source in enumerate(sources)}
    statuses = [{each.region_id: each for each in source.replica_statuses} for source in sources]
    spans = [keys_span(each.keys, is_raw=False) for each in sums]
    moved: dict[int, Choice] = {}
    for brange in plan.ranges:
        place = bisect_right(spans, brange.data_start_key, key=lambda span: span[1])
        if place == len(spans) or (choice := choices.get(brange.region.id)) is None:
            continue
        number = numbers.get(decode_segments(sums[place].digest, *spans[place]).store_id)
        if number is None or number == brange.store_index:
            continue
        status = statuses[number].get(choice.region_id)
        if status is not None and is_identical(choice, number, status):
            moved[choice.region_id] = replace(choice, best=ReplicaCandidate(number, status))
    return _read_from(plan, moved), choices | moved


def _read_from(plan: Plan, moved: Mapping[int, Choice]) -> Plan:
    numbers = {region: each.best.number for region, each in moved.items() if each.best is not None}
    ranges = (
        replace(each, store_index=numbers.get(each.region.id, each.store_index))
        for each in plan.ranges
    )
    return replace(plan, ranges=tuple(ranges))
