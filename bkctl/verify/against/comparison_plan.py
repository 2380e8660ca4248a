"""Plan the comparison of a backup with stores: the key ranges, and the store for each.

With several stores, the source selects the store for each Region, as it does for a backup. Keys
without a usable replica are reported as not compared, and do not count as differences.

br saves the rows and public indexes of the tables in its backupmeta, and no meta keys. A bkctl
backup with `--filter` records its keys in its report. A store's other keys are no difference.
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.lock_summary import LocksByKey
from bkctl.raft.raft_apply.replica_status import raise_for_replay_errors
from bkctl.raft.regions import ClusterRegions
from bkctl.raft.stores import Stores
from bkctl.regions.plan import make_plan, to_raw_key
from bkctl.regions.region_map import is_before_end, whole_key_space
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.br_compat import is_by_br_of_tables
from bkctl.repository.backupmeta.covered_keys import CoveredKeys, KeyReasons
from bkctl.repository.backupmeta.meta import ANY_TIME, BackupMeta
from bkctl.repository.catalog.entries.claim import parse_claim
from bkctl.repository.read.table_key_ranges import tables_named_in
from bkctl.source.model.request import RegionMapLoader, SourceRequest
from bkctl.source.model.scope import Scope
from bkctl.source.planning_steps import Assignment
from bkctl.source.stores import StoreSource
from bkctl.source.workers import Executor
from bkctl.store.datadir.store_ident import API_V2, has_plain_keys
from bkctl.store.open_store import SourceOptions
from bkctl.tidb.tablecodec import TablePart
from bkctl.verify.against.chain_plan import ChainPlan, ComparedChain
from bkctl.verify.against.segments import ComparedRange, SnapshotSpec, split_into_segments
from bkctl.verify.files.file import DEFAULT, WRITE
from bkctl.verify.files.metadata import CheckedMetadata

_Parts = Iterator[tuple[ComparedRange, SnapshotSpec]]

_KEYSPACE_SIZE = 4


class Against(Struct, frozen=True):
    """The options of `verify --against`: which stores to compare a backup with, and how.

    - `source`, `others`: the first store, and further stores of the same cluster.
    - `load_regions`: loads the list of Regions, which reveals key ranges that the backup
      missed. Without it, only the key ranges that the backup's report or files cover are compared.
    - `selects_replicas`: pick one replica of each Region by the same rules as `bkctl backup`, and
      compare with that replica. This is always done if there are several stores.
    - `allow_minority`: accept Regions without a Raft quorum.
    - `safe_point`: returns the GC safe point, or None if it is unknown.
    """

    source: SourceOptions
    load_regions: RegionMapLoader | None = None
    others: tuple[SourceOptions, ...] = ()
    selects_replicas: bool = False
    allow_minority: bool = False
    safe_point: Callable[[], int | None] = lambda: None
    remote: Executor | None = None
    """The executor that reads the stores on their own hosts, or None if they are local."""


class Comparable(Struct, frozen=True):
    """A key range of a backup, and the store to compare it with.

    - `segment`: the key range and its backup files.
    - `number`: the index of the store in the list of opened stores.
    - `snapshot`: the time range and format of the store data to read.
    - `trouble`: why no store has a usable replica of the range; empty if one has.
    """

    segment: ComparedRange
    number: int
    snapshot: SnapshotSpec
    trouble: str = ""


def source_request(against: Against, meta: BackupMeta, jobs: int) -> SourceRequest:
    """Return the request for the stores as of the backup's end timestamp.

    Raise UsageError if the data has timestamps but the backup has no end timestamp.
    """
    is_plain = has_plain_keys(meta.is_raw_kv, meta.api_version)
    if not meta.end_version and not is_plain:
        raise UsageError(
            "cannot compare this backup with a store: it has no backup timestamp (br does not "
            "record one for RawKV backups). Run verify without --against"
        )
    family = _family_groups(meta)[0][0] if meta.is_raw_kv else DEFAULT
    scope = Scope(meta.end_version, is_raw=meta.is_raw_kv, family=family)
    # RawKV values are read in the backup's format, so the stores' configuration is not needed.
    first, *others = (
        replace(each, api_version=meta.api_version) if meta.is_raw_kv else each
        for each in (against.source, *against.others)
    )
    return SourceRequest(
        source=first,
        others=tuple(others),
        load_regions=against.load_regions or (lambda source: (whole_key_space(), [])),
        scope=scope.of_version(meta.api_version),
        selects_replicas=against.selects_replicas,
        allow_minority=against.allow_minority,
        allow_gaps=True,
        jobs=jobs,
    )


def check_stores(source: StoreSource, meta: BackupMeta) -> Assignment | None:
    """Check that the open stores can be compared with the backup that `meta` describes.

    If one of several stores is corrupt, return which stores have the affected key ranges intact.
    Otherwise return None.

    Raise CorruptionError if a Region's Raft log cannot be applied. If replicas are being selected,
    such a Region is skipped instead.
    """
    if source.stores.regions is None:
        raise_for_replay_errors(source.stores.replica_statuses)
    source.stores.require(*(family for group in _family_groups(meta) for family in group))
    return source.check(source.request.scope).regions.assignment if source.request.others else None


def avoid_damage(parts: Iterable[Comparable], assignment: Assignment) -> Iterator[Comparable]:
    """Split the ranges `parts`, so that each is compared only with a current, intact replica.

    `assignment` says which store has that replica. A range without one gets a `trouble` message.

    Damage to a store must not be reported as a difference from the backup.
    """
    doubtful = assignment.doubtful
    lost, uncertain = KeyReasons(assignment.lost), KeyReasons(assignment.uncertain)
    for part in parts:
        whole = part.segment.keys
        pieces = [
            (keys, replace(part, trouble=(lost.of([keys]) or uncertain.of([keys]))[0].reason))
            for keys in doubtful.within(whole).ranges
        ]
        left = KeySet((whole,)) - doubtful.within(whole)
        for number, moved in enumerate(assignment.moved):
            own = left & moved.within(whole)
            pieces += ((keys, replace(part, number=number, trouble="")) for keys in own.ranges)
            left -= own
        pieces += ((keys, part) for keys in left.ranges)
        for keys, piece in sorted(pieces, key=lambda each: each[0].start_key):
            segment = replace(part.segment, start_key=keys.start_key, end_key=keys.end_key)
            yield replace(piece, segment=segment)


def plan_comparison(
    stores: Stores,
    against: Against,
    backup_dir: BackupDir,
    meta: BackupMeta,
    description: CheckedMetadata,
    chain: ComparedChain | None = None,
) -> Iterator[Comparable]:
    """Yield the key ranges in which to compare a backup with the stores.

    The ranges of each column family are in key order. If `chain` is passed, the backup is compared
    together with its base backups wherever the chain is intact. Elsewhere, only the changes in the
    backup's own time range are compared.
    """
    report = description.report
    plain = has_plain_keys(meta.is_raw_kv, meta.api_version)
    scope = backup_scope(backup_dir, meta, report)
    if chain is not None and chain.comparable is not None:
        scope &= chain.comparable
    for families in _family_groups(meta):
        windows = list(_windows(backup_dir, meta, families[0]))
        planned = _planned(stores, against, windows, report, plain)
        if not meta.is_raw_kv or plain:
            planned += _ranges_with_own_start_ts(report)
        snapshot = SnapshotSpec(
            meta.start_version,
            meta.end_version,
            meta.is_raw_kv,
            families[0],
            meta.api_version,
        )
        segments = _outside_chain(split_into_segments(planned, meta.files, families), chain)
        parts = _single_backup_segments(segments, snapshot, report)
        if chain is not None:
            parts = itertools.chain(_chain_segments(chain, planned, families, snapshot), parts)
        for segment, own in _in_scope(parts, scope):
            if stores.regions is None:
                yield Comparable(segment, 0, own)
                continue
            for part, number, problem in place_segment(segment, stores.regions, plain):
                yield Comparable(part, number, own, problem)


def _in_scope(parts: _Parts, scope: KeySet) -> _Parts:
    """Clip each (key range, read settings) item to `scope`, the keys that the backup selected."""
    for segment, snapshot in parts:
        for keys in scope.within(segment.keys).ranges:
            yield replace(segment, start_key=keys.start_key, end_key=keys.end_key), snapshot


def _chain_segments(
    chain: ComparedChain,
    planned: Iterable[KeyRange],
    families: Sequence[str],
    snapshot: SnapshotSpec,
) -> _Parts:
    """Plan the comparison of a whole backup chain with a store.

    Yield (key range, settings for reading that range from the store). The settings are based on
    `snapshot`, but start at timestamp 0, because a chain also holds the data of its full backup.
    """
    decided = LocksByKey(chain.decided_locks)
    for segment in ChainPlan(chain, families).segments(planned):
        own = decided.within(segment.start_key, segment.end_key)
        yield segment, replace(snapshot, start_ts=0, decided=own)


def _single_backup_segments(
    segments: Iterable[ComparedRange], snapshot: SnapshotSpec, report: Report | None
) -> _Parts:
    """Plan the comparison of one backup, without its base backups, with a store.

    Yield (key range, settings for reading that range from the store). The settings are based on
    `snapshot`. They make the store be read as the backup read it: from the same start timestamp,
    and with the same decisions to commit or roll back locked transactions.
    """
    covered = sorted((report and report.covered) or (), key=_first_key)
    decided = LocksByKey((report and report.decided_locks) or ())
    for segment in segments:
        start_ts = _range_start_ts(segment, snapshot.start_ts, covered)
        if start_ts and snapshot.has_plain_keys:
            continue  # without timestamps, unchanged data in the base cannot be identified
        own = decided.within(segment.start_key, segment.end_key)
        yield segment, replace(snapshot, start_ts=start_ts, decided=own)


def _outside_chain(
    segments: Iterable[ComparedRange], chain: ComparedChain | None
) -> Iterator[ComparedRange]:
    """Yield the subranges of `segments` that the backup chain cannot restore completely."""
    for segment in segments:
        keys = segment.keys
        if chain is None:
            yield segment
        elif not chain.coverage.complete_keys.has(keys):
            for left in (KeySet((keys,)) - chain.coverage.complete_keys.within(keys)).ranges:
                yield replace(segment, start_key=left.start_key, end_key=left.end_key)


def place_segment(
    segment: ComparedRange, chosen: ClusterRegions, is_raw: bool
) -> Iterator[tuple[ComparedRange, int, str]]:
    """Split a key range according to which store each Region must be compared with.

    That is the store with the Region's selected replica, as recorded in `chosen`. Yield (subrange,
    store index, problem) in key order, joining adjacent subranges of the same store. The problem is
    a message if no store has a usable replica, and empty otherwise.
    """
    waiting: tuple[ComparedRange, int, str] | None = None
    for keys, number, problem in _split_by_region(segment, chosen, is_raw):
        part = replace(segment, start_key=keys.start_key, end_key=keys.end_key)
        if waiting is not None and waiting[1:] == (number, problem):
            waiting = replace(waiting[0], end_key=keys.end_key), number, problem
            continue
        if waiting is not None:
            yield waiting
        waiting = part, number, problem
    if waiting is not None:
        yield waiting


def _split_by_region(
    segment: ComparedRange, chosen: ClusterRegions, is_raw: bool
) -> Iterator[tuple[KeyRange, int, str]]:
    """Split a key range at Region boundaries, and find the store to compare each Region with.

    Yield (key range, store index, problem). The problem is a message if no store has a
    usable replica, and empty otherwise.
    """
    at = segment.start_key
    start, end = (
        key if is_raw or not key else encode(key) for key in (segment.start_key, segment.end_key)
    )
    for region in chosen.region_map.within(start, end):
        first = max(at, to_raw_key(region.start_key, is_raw))
        if first > at:
            yield KeyRange(at, first), 0, _why_no_replica(chosen, at, first, is_raw)
        is_last = is_before_end(end, region.end_key) if end else not region.end_key
        range_end = segment.end_key if is_last else to_raw_key(region.end_key, is_raw)
        refusal = chosen.refused.get(region.id)
        problem = "" if refusal is None else f"region {region.id}: {refusal.message}"
        yield KeyRange(first, range_end), chosen.numbers.get(region.id, 0), problem
        if is_last or range_end == segment.end_key:
            return
        at = range_end
    yield KeyRange(at, segment.end_key), 0, _why_no_replica(chosen, at, segment.end_key, is_raw)


def _why_no_replica(chosen: ClusterRegions, start_key: bytes, end_key: bytes, is_raw: bool) -> str:
    for each in chosen.skipped:
        if each.keys is None:
            continue
        first, range_end = (to_raw_key(key, is_raw) for key in each.keys)
        if is_before_end(start_key, range_end) and is_before_end(first, end_key):
            return f"region {each.region_id}: {each.reason}"
    return "no available store has a Region for these keys"


def not_compared_message(part: Comparable) -> str:
    """Return the message that a key range was not compared, with the reason."""
    keys = KeySet((part.segment.keys,))
    return f"keys {keys} were not compared: {part.trouble}"


def _planned(
    stores: Stores,
    against: Against,
    windows: Sequence[KeyRange],
    report: Report | None,
    is_raw: bool,
) -> list[KeyRange]:
    """Return the ranges of user keys that a complete backup of the store would cover.

    They are computed from the list of Regions. Without it, they are the ranges in the report.
    """
    covered = [each.keys for each in (report.covered or () if report is not None else ())]
    if against.load_regions is None:
        return covered
    store_id: int | None = 0 if report is None else report.store_id
    if stores.regions is None:
        region_map, _ = against.load_regions(stores.first)
        store_id = stores.ident.store_id if report is None else store_id
        covered = []
    else:
        if len(stores.sources) > 1 and store_id:
            # The backup has one store's Regions according to PD's map; only its report knows which.
            return covered
        region_map, store_id = stores.regions.region_map, None
    planned = covered
    for keys in windows:
        plan = make_plan(store_id or None, keys.start_key, keys.end_key, region_map, is_raw)
        planned += [KeyRange(brange.raw_start_key, brange.raw_end_key) for brange in plan.ranges]
    return planned


def _ranges_with_own_start_ts(report: Report | None) -> list[KeyRange]:
    """Return the key ranges that do not start at an incremental backup's overall `start_ts`.

    For example, a range that the base backup missed is backed up in full, from timestamp 0.
    """
    if report is None or not report.start_ts:
        return []
    return [each.keys for each in report.covered or () if each.start_ts != report.start_ts]


def _range_start_ts(segment: ComparedRange, start_ts: int, covered: Sequence[CoveredKeys]) -> int:
    """Return the start timestamp that the backup used for the key range `segment`.

    This is usually `start_ts`, that of the backup as a whole. It is 0 if the range was backed up in
    full.
    """
    if segment.files:
        own = segment.files[0].start_version
        # Differences from the base may have any timestamp; without the base, use the time range.
        return start_ts if own == ANY_TIME else own
    number = bisect_right(covered, segment.start_key, key=_first_key) - 1
    if number >= 0 and segment.start_key in KeySet((covered[number].keys,)):
        return covered[number].start_ts
    return start_ts


def _first_key(covered: CoveredKeys) -> bytes:
    return covered.keys.start_key


def _family_groups(meta: BackupMeta) -> list[tuple[str, ...]]:
    """Return the groups of column families to compare with the store, one group at a time.

    Transactional data has one group, (write, default). For RawKV, each CF is its own group.
    """
    if not meta.is_raw_kv:
        return [(WRITE, DEFAULT)]
    named = {raw_range.cf for raw_range in meta.raw_ranges} | {file.cf for file in meta.files}
    return [(family,) for family in sorted(named) or (DEFAULT,)]


def _windows(backup_dir: BackupDir, meta: BackupMeta, family: str) -> list[KeyRange]:
    """Return the ranges of user keys that the user asked to back up.

    If the backup does not record them, return one range that covers all keys.
    """
    if meta.raw_ranges:
        return [
            KeyRange(raw_range.start_key, raw_range.end_key)
            for raw_range in meta.raw_ranges
            if raw_range.cf == family
        ]
    try:
        claim = parse_claim(backup_dir.read_claim())
    except CorruptionError:
        claim = None
    window = claim.window if claim is not None else None
    return [KeyRange(b"", b"") if window is None else window]


def backup_scope(backup_dir: BackupDir, meta: BackupMeta, report: Report | None) -> KeySet:
    """Return the keys of a backup's selected tables, or all keys if it selected none."""
    of_files = KeySet.of(file.keys for file in meta.files)
    if is_by_br_of_tables(meta.br_version, is_raw_kv=meta.is_raw_kv, is_txn_kv=meta.is_txn_kv):
        try:
            of_tables = KeySet.of(_saved_by_br(backup_dir, meta))
        except CorruptionError:
            return of_files  # The check of the metadata reports the corrupt schemas.
        is_empty_of_br = bool(meta.br_version) and not meta.files
        return of_tables | of_files if of_tables or is_empty_of_br else ALL_KEYS
    try:
        claim = parse_claim(backup_dir.read_claim())
    except CorruptionError:
        claim = None
    if not ((claim and claim.filter_rules) or (report and report.filter)):
        return ALL_KEYS
    return of_files if report is None else of_files | report.requested_keys


def _saved_by_br(backup_dir: BackupDir, meta: BackupMeta) -> Iterator[KeyRange]:
    first_key = meta.files[0].start_key if meta.files else b""
    in_keyspace = meta.api_version == API_V2 and first_key.startswith(b"x")
    keyspace = first_key[:_KEYSPACE_SIZE] if in_keyspace else b""
    for table in tables_named_in(backup_dir):
        for physical_id in table.physical_ids:
            for index_id in (None, *(index.id for index in table.indexes)):
                part = TablePart(physical_id, index_id)
                yield KeyRange(keyspace + part.prefix, keyspace + part.end)
