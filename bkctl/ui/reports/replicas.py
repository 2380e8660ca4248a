"""Show the result of comparing replicas as text, as JSON, and as failures for hooks and metrics."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.source.model.replica_check import name_stores
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.lost_rows import known_tables, range_documents
from bkctl.ui.terminal.human import format_count, format_names
from bkctl.ui.terminal.keys import describe_key
from bkctl.ui.terminal.redaction import key_in_hex
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.source.model.replica_check import (
        Difference,
        DifferingKey,
        ReplicaCheck,
        StoredVersion,
    )

_MOST_DIFFERENCES, _MOST_NAMES = 10, 10
_REPLACE = (
    "Until the store is replaced, queries can return wrong rows, and only a backup with "
    "--compare-replicas is sure to be right. See docs/verify.md."
)
_SEVERAL = (
    "Several stores are damaged, and each may have the intact copy that another one lacks. Do not "
    "remove any of them yet. Take a backup with --compare-replicas, which combines the intact "
    "replicas, and then repair only the damaged Regions. See docs/verify.md."
)
_UNDECIDED = (
    "Where no majority agrees, bkctl cannot tell which replica is right. Add the cluster's other "
    "stores if there are any; otherwise, save these rows with --compare-replicas --skip-damaged, "
    "and compare them with an earlier backup."
)


def replicas_document(check: ReplicaCheck) -> dict[str, object]:
    """Return the result of comparing Region replicas as a JSON object, with known table names."""
    return {
        "regions": check.regions,
        "single_replica_regions": check.single,
        "differing_keys": sum(each.count for each in check.differences),
        "differences": list(map(_difference_document, check.differences)),
        "not_compared": range_documents(check.not_compared),
    }


def _difference_document(difference: Difference) -> dict[str, object]:
    tables = known_tables()
    return {
        "region_id": difference.region_id,
        **tables.document(difference.keys),
        "tables": list(tables.of(difference.keys)),
        "count": difference.count,
        "stores": difference.differing,
        "majority": difference.majority,
        "error": difference.error or None,
        "examples": [
            {
                "key": key_in_hex(each.key),
                "row": describe_key(each.key),
                "versions": [
                    {
                        "store_id": own.store_id,
                        "commit_ts": own.commit_ts,
                        "checksum": None if own.commit_ts is None else f"{own.checksum:016x}",
                        "lock_ts": own.lock_ts or None,
                    }
                    for own in each.versions
                ],
            }
            for each in difference.examples
        ],
    }


def replica_failures(check: ReplicaCheck) -> Iterator[Failure]:
    """Yield a failure for each difference between replicas, for hook commands and metrics."""
    return (Failure("corruption", str(each)) for each in check.differences)


def replica_lines(check: ReplicaCheck) -> Iterator[str]:
    """Yield the report lines of a replica comparison: verdict, example rows and remedies."""
    verdict = "they agree" if check.regions else "nothing to compare"
    if check.differences:
        regions = len({each.region_id for each in check.differences})
        verdict = f"they differ in {format_count(regions, 'Region')}"
    line = f"Replicas: {format_count(check.regions, 'Region')} compared, {verdict}"
    if check.single:
        line += f"; these stores have only one replica of {check.single:,} more"
    yield line
    for difference in check.differences[:_MOST_DIFFERENCES]:
        yield f"  {difference}"
        if tables := known_tables().of(difference.keys):
            yield f"    tables: {format_names(list(map(private, tables)), _MOST_NAMES)}"
        yield from (f"    {_describe_example(each)}" for each in difference.examples[:2])
    if (more := len(check.differences) - _MOST_DIFFERENCES) > 0:
        yield f"  and {more:,} more, which --json lists"
    if check.gaps:
        yield f"  {check.gaps}"
    if check.dropped:
        yield "  the stores are still deleting dropped tables or indexes, which were left out"
    if len(damaged := list(check.damaged_stores)) > 1:
        yield f"  {_SEVERAL}"
    elif damaged:
        yield f"  Replace store {damaged[0]}. {_REPLACE}"
    if not all(each.is_decided for each in check.differences):
        yield f"  {_UNDECIDED}"


def _describe_example(example: DifferingKey) -> str:
    same_ts = len({each.commit_ts for each in example.versions}) == 1
    stores: dict[str, list[int]] = {}
    for each in example.versions:
        stores.setdefault(_describe_version(each, shows_value=same_ts), []).append(each.store_id)
    parts = (f"{what} on {name_stores(ids)}" for what, ids in stores.items())
    return f"{describe_key(example.key, '(empty)')}: {'; '.join(parts)}"


def _describe_version(version: StoredVersion, *, shows_value: bool) -> str:
    lock = f" and locked by transaction {version.lock_ts}" if version.lock_ts else ""
    if version.commit_ts is None:
        return f"absent{lock}"
    if shows_value or not version.commit_ts:
        return f"a value with checksum {private(f'{version.checksum:016x}')}{lock}"
    return f"written at {format_ts(version.commit_ts)}{lock}"
