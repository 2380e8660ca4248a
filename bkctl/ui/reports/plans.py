"""Print backup plans and Region maps as text tables.

A cluster's plan can have a million ranges, so it is printed in batches. Each batch's columns are as
wide as needed, and never narrower than in the previous batch.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import zip_longest

from msgspec import Struct

from bkctl.codec.text.size import format_size
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange
from bkctl.raft.raft_apply.replica_status import Completeness, ReplicaStatus
from bkctl.regions.plan import BackupRange, Plan, to_raw_key, with_raw_keys
from bkctl.regions.region import Region
from bkctl.regions.region_map import SkippedRegion
from bkctl.ui.terminal.columns import MIN_KEY_WIDTH, TextColumn, print_columns, with_key_columns
from bkctl.ui.terminal.human import format_count, format_names
from bkctl.ui.terminal.keys import describe_ends
from bkctl.ui.terminal.output import Page

_MAX_LISTED = 10
# The number of rows that are laid out together.
_BATCH_ROWS = 8192
_MIB = 1 << 20
# The minimum page width for showing the reason for a replica selection in the same line.
_WIDE = 120


class MapProblem(Struct, frozen=True):
    """An inconsistency in a Region map, the list of Regions and their key ranges.

    kind       `overlap`, `duplicate`, `bad key` or `gap`
    region_id  the affected Region, or None for a gap between Regions
    keys       the affected key range, with the keys exactly as they appear in the map
    reason     a description of the problem for the user
    """

    kind: str
    region_id: int | None
    keys: KeyRange
    reason: str

    def as_json(self) -> dict[str, object]:
        """Return this Region map problem as a JSON object with its key range, Region ID and reason.

        A gap between Regions has only the key range.
        """
        if self.region_id is None:
            return self.keys.to_json_dict()
        return {"region_id": self.region_id, **self.keys.to_json_dict(), "reason": self.reason}


class ClusterRow(Struct, frozen=True):
    """One row of the plan for a backup of several stores: a Region and the store to read it from.

    store_id  the store whose replica of the Region was selected, if any
    why       the reason for selecting that replica
    lacking   a description of the voters that are missing for a Raft quorum, or "" if none are
    refusal   the error kind and message if the Region cannot be read, otherwise None
    """

    region: Region
    store_id: int | None
    why: str
    lacking: str
    refusal: tuple[str, str] | None


def raw_gaps(gaps: Iterable[KeyRange], is_raw: bool) -> list[KeyRange]:
    """Convert the key ranges that no Region covers from encoded keys to raw user keys.

    `is_raw` is true for RawKV data. Raises CorruptionError if a key cannot be decoded.
    """
    return [
        KeyRange(to_raw_key(gap.start_key, is_raw), to_raw_key(gap.end_key, is_raw)) for gap in gaps
    ]


def range_sizes(plan: Plan, estimates: Sequence[int]) -> list[int | None]:
    """Return each range's bytes as the Region map has them, or else from `estimates`, if any."""
    of_map = (each.region.approximate_size for each in plan.ranges)
    return [own if size is None else size * _MIB for size, own in zip_longest(of_map, estimates)]


def print_plan(
    page: Page,
    plan: Plan,
    is_raw: bool,
    chosen: dict[int, tuple[int, str]] | None = None,
    estimates: Sequence[int] = (),
) -> None:
    """Print a backup plan: its key ranges, their estimated total size, skipped Regions and gaps.

    `chosen` maps each Region ID to the ID of the store that it is read from and the reason for that
    choice. `estimates` has the bytes of each range in its store.
    """
    sizes = range_sizes(plan, estimates)
    has_keys = any(each.region.approximate_keys is not None for each in plan.ranges)
    columns: list[TextColumn] = []
    for first in range(0, len(plan.ranges), _BATCH_ROWS):
        batch = plan.ranges[first : first + _BATCH_ROWS]
        amounts = [TextColumn("size", list(map(_size, sizes[first : first + _BATCH_ROWS])))]
        if has_keys:
            counts = [_count(each.region.approximate_keys) for each in batch]
            amounts.append(TextColumn("keys", counts))
        columns = _plan_columns(page, batch, amounts, chosen, columns)
        notes: list[str] = []
        if chosen is not None and page.width < _WIDE:
            notes = [chosen.get(entry.region.id, ("", ""))[1] for entry in batch]
        print_columns(page, columns, notes, has_head=first == 0)
    page.line(_totals(plan, sizes))
    _print_skipped(page, plan.skipped)
    _print_gaps(page, raw_gaps(plan.gaps, is_raw))


def _plan_columns(
    page: Page,
    ranges: Sequence[BackupRange],
    amounts: Sequence[TextColumn],
    chosen: dict[int, tuple[int, str]] | None,
    above: Sequence[TextColumn],
) -> list[TextColumn]:
    """Build the columns of the text table that lists a backup plan's key ranges.

    A long table is printed in several pieces, and this function builds one piece.
      ranges  the key ranges in this piece
      amounts the columns with their sizes and key counts
      chosen  for each Region ID, the store to read from and why it was selected; pass None
              if the table should not show stores
      above   the columns of the previous piece; the new columns are at least as wide
    """
    regions = [entry.region for entry in ranges]
    before = [
        TextColumn("region", [str(region.id) for region in regions]),
        TextColumn("epoch", [str(region.epoch.version) for region in regions]),
    ]
    after = list(amounts)
    if chosen is not None:
        selections = [chosen.get(region.id, ("", "")) for region in regions]
        after.append(TextColumn("store", [str(store_id) for store_id, _ in selections]))
        if page.width >= _WIDE:
            after.append(TextColumn("why", [why for _, why in selections], is_left=True))
    keys = [KeyRange(start_key, end_key) for _, start_key, end_key in with_raw_keys(ranges)]
    return with_key_columns(page, before, keys, after, above)


def print_cluster(
    page: Page,
    rows: Sequence[ClusterRow],
    skipped: Sequence[SkippedRegion],
    gaps: Sequence[KeyRange],
    *,
    is_raw: bool,
) -> None:
    """Print the plan for a backup of several stores: which store each Region is read from.

    It also shows why a Region cannot be read, and the key ranges that no Region covers. Keys are
    passed encoded, and are shown decoded where possible.
    """
    columns: list[TextColumn] = []
    for first in range(0, len(rows), _BATCH_ROWS):
        batch = rows[first : first + _BATCH_ROWS]
        columns = _cluster_columns(page, batch, columns, is_raw)
        notes = [_cluster_note(page, row) for row in batch]
        print_columns(page, columns, notes, has_head=first == 0)
    refused = sum(row.refusal is not None for row in rows)
    minority = sum(bool(row.lacking) for row in rows)
    page.line(
        f"total: {format_count(len(rows), 'region')}, {refused:,} refused, {minority:,} without a "
        "majority of voters available"
    )
    _print_skipped(page, skipped)
    _print_gaps(page, [_decoded_range(gap, is_raw) for gap in gaps])


def _cluster_note(page: Page, row: ClusterRow) -> str:
    if row.refusal is not None:
        return f"{row.refusal[0]}: {row.refusal[1]}"
    why = row.why if page.width < _WIDE else ""
    return "; ".join(filter(None, (why, row.lacking)))


def _cluster_columns(
    page: Page, rows: Sequence[ClusterRow], above: Sequence[TextColumn], is_raw: bool
) -> list[TextColumn]:
    epochs = [row.region.epoch for row in rows]
    before = [
        TextColumn("region", [str(row.region.id) for row in rows]),
        TextColumn("epoch", [f"{epoch.conf_ver}:{epoch.version}" for epoch in epochs]),
    ]
    after = [
        TextColumn("store", [_text(row.store_id) for row in rows]),
        TextColumn("majority", ["no" if row.lacking else "yes" for row in rows], is_left=True),
    ]
    if page.width >= _WIDE:
        after.append(TextColumn("why", [row.why for row in rows], is_left=True))
    keys = [_decoded_range(row.region, is_raw) for row in rows]
    return with_key_columns(page, before, keys, after, above)


def _text(number: int | None) -> str:
    return "" if number is None else str(number)


def print_replica_statuses(
    page: Page,
    replica_statuses: Sequence[ReplicaStatus],
    stores: Sequence[tuple[int, bool]] | None = None,
) -> None:
    """Print a table of each Region replica's Raft state, with any problem below its row.

    Pass `stores` if the replicas come from several stores. It has one pair per replica: the store
    ID, and whether this replica was selected as the one to read the Region from.
    """
    if not replica_statuses:
        return
    words: list[tuple[str, Callable[[ReplicaStatus], str]]] = [
        ("state", lambda each: each.state),
        ("role", lambda each: each.role),
        ("replica", lambda each: each.completeness.value),
    ]
    numbers: list[tuple[str, Callable[[ReplicaStatus], object]]] = [
        ("epoch", lambda each: f"{each.conf_ver}:{each.version}"),
        ("applied", lambda each: each.applied),
        ("commit", lambda each: each.commit),
        ("last", lambda each: each.last_index),
        ("last term", lambda each: each.last_term),
        ("term", lambda each: each.term),
        ("to apply", lambda each: format_size(each.size)),
        ("unapplied", lambda each: each.above),
    ]
    columns = [TextColumn("region", [str(each.region_id) for each in replica_statuses])]
    if stores is not None:
        columns.append(TextColumn("store", [str(store_id) for store_id, _ in stores]))
        chosen = ["chosen" if is_chosen else "" for _, is_chosen in stores]
        columns.append(TextColumn("read", chosen, is_left=True))
    columns += (
        TextColumn(name, list(map(get_value, replica_statuses)), is_left=True)
        for name, get_value in words
    )
    columns += (
        TextColumn(name, [str(get_value(each)) for each in replica_statuses])
        for name, get_value in numbers
    )
    print_columns(page, columns, [each.trouble for each in replica_statuses])
    page.line(summarize_replicas(replica_statuses))


def summarize_replicas(replica_statuses: Sequence[ReplicaStatus]) -> str:
    """Return one line that summarizes the Raft state of the Region replicas.

    It shows how many Raft log entries were applied and how many were not. It also counts the
    replicas by how complete their data is.
    """
    entries = sum(each.entries for each in replica_statuses)
    above = sum(each.above for each in replica_statuses)
    size = format_size(sum(each.size for each in replica_statuses))
    found = Counter(each.completeness.value for each in replica_statuses if not each.is_gone)
    return (
        f"raft log: {format_count(entries, 'entry', 'entries')} applied ({size}), {above:,} not "
        "applied; replicas: "
        + ", ".join(f"{found[each.value]:,} {each.value}" for each in Completeness)
    )


def print_problems(page: Page, problems: Sequence[MapProblem], is_raw: bool) -> None:
    """Print a table of a Region map's problems and their reasons, if there are any."""
    if not problems:
        return
    before = [
        TextColumn("problem", [problem.kind for problem in problems], is_left=True),
        TextColumn("region", [str(problem.region_id or "") for problem in problems]),
    ]
    keys = [_decoded_range(problem.keys, is_raw) for problem in problems]
    columns = with_key_columns(page, before, keys)
    print_columns(page, columns, [problem.reason for problem in problems])


def _decoded_range(keys: KeyRange | Region, is_raw: bool) -> KeyRange:
    ends = keys.start_key, keys.end_key
    return KeyRange(*(_decode_key_for_display(key, is_raw) for key in ends))


def _decode_key_for_display(encoded_key: bytes, is_raw: bool) -> bytes:
    """Decode a Region boundary key for display; return it unchanged if it cannot be decoded."""
    try:
        return to_raw_key(encoded_key, is_raw)
    except CorruptionError:
        return encoded_key


def _print_skipped(page: Page, skipped: Sequence[SkippedRegion]) -> None:
    """Print the skipped Regions grouped by reason, if there are any."""
    if not skipped:
        return
    by_reason: dict[str, list[int]] = {}
    for entry in skipped:
        by_reason.setdefault(entry.reason, []).append(entry.region_id)
    page.line(f"skipped: {format_count(len(skipped), 'region')}")
    groups = sorted(by_reason.items(), key=lambda group: -len(group[1]))
    for reason, region_ids in page.limited(groups, _MAX_LISTED, "reason"):
        page.line(f"  {reason}: {format_names(list(map(str, region_ids)), _MAX_LISTED)}")


def _print_gaps(page: Page, gaps: Sequence[KeyRange]) -> None:
    """Print the key ranges that no Region covers, if there are any."""
    if not gaps:
        return
    page.line(f"gaps: {format_count(len(gaps), 'range')} of keys that no region covers")
    width = max(MIN_KEY_WIDTH, (page.width - len("   to ")) // 2)
    for gap in page.limited(gaps, _MAX_LISTED, "gap"):
        start, end = describe_ends(gap.start_key, gap.end_key, width)
        page.line(f"  {start} to {end}")


def _totals(plan: Plan, sizes: Sequence[int | None]) -> str:
    keys = [entry.region.approximate_keys for entry in plan.ranges]
    known_size = sum(size or 0 for size in sizes)
    known_keys = sum(count or 0 for count in keys)
    parts = [format_count(len(plan.ranges), "range")]
    if known_size:
        parts.append(f"{'over' if None in sizes else 'about'} {format_size(known_size)}")
    if known_keys:
        parts.append(f"{'over' if None in keys else 'about'} {format_count(known_keys, 'key')}")
    why = "" if plan.ranges or plan.unchanged else why_no_ranges(plan.skipped, plan.gaps)
    return "total: " + ", ".join(parts) + why


def why_no_ranges(skipped: Sequence[SkippedRegion], gaps: Sequence[KeyRange]) -> str:
    """Return a clause that says why a plan covers no keys, or "" if its Regions do not tell."""
    if skipped:
        return f", because the store leads no Region to read ({skipped[0].reason})"
    return ", because no Region covers these keys" if gaps else ""


@functools.lru_cache(maxsize=1 << 12)
def _size(size: int | None) -> str:
    return "" if size is None else format_size(size)


def _count(count: int | None) -> str:
    return "" if count is None else format_count(count)
