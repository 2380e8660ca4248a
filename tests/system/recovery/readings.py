"""Reads a set of simulated disks with bkctl: in memory, or with the commands."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from bkctl.codec.memcomparable import decode, encode
from bkctl.errors import BkctlError
from bkctl.raft.histories import OldDisksError
from tests.cluster.judge import Taken
from tests.cluster.stores import Left, elect, write_rocksdb
from tests.support.console import bkctl


@dataclass(frozen=True, slots=True)
class Reading:
    """The Regions that a backup would read, and its errors. It is published if there are none.

    `left_out` has the IDs of the stores that were found to predate a recovery.
    """

    taken: list[Taken]
    errors: list[str]
    left_out: frozenset[int] = frozenset()


def read(lefts: Sequence[Left]) -> Reading:
    """Run the replica selection on the disks, in memory, and again without any old ones."""
    try:
        _, regions, views = elect(lefts)
    except OldDisksError as error:
        old = {each.disk.ident.store_id for each in error.old}
        rest = read([left for left in lefts if left.store.id not in old])
        return replace(rest, left_out=rest.left_out | old)
    except BkctlError as error:
        return Reading([], [str(error)])
    taken = [
        Taken(region.id, region.start_key, region.end_key, views[regions.numbers[region.id]])
        for region in regions.region_map.regions
        if region.id not in regions.refused
    ]
    errors = [f"Region {number}: {why.cause}" for number, why in regions.refused.items()]
    if regions.region_map.gaps(b"", b""):
        errors.append("some keys are in no Region")
    return Reading(taken, errors)


def difference_of_commands(lefts: Sequence[Left], reading: Reading, repository: Path) -> str:
    """Run `bkctl backup` on the disks, and return how it differs from `reading`, or ""."""
    for left in lefts:
        if not (left.folder / "db").exists():
            write_rocksdb(left)
    shutil.rmtree(repository, ignore_errors=True)
    stores = [f"--db={left.folder}" for left in lefts]
    done = bkctl("backup", *stores, "--storage", repository, "--jobs", 1, "--priority", "normal")
    if bool(done.code) != bool(reading.errors):
        return (
            f"exit code {done.code}, but the errors in memory are {reading.errors}: {done.stderr}"
        )
    if done.code:
        return ""
    pairs = bkctl("scan", "--storage", repository, "--json", "--limit", 0).document["pairs"]
    saved = {encode(bytes.fromhex(each["key"])): bytes.fromhex(each["value"]) for each in pairs}
    expected = _newest_values(reading.taken)
    keys = sorted(key for key in saved | expected if saved.get(key) != expected.get(key))
    return f"the backup has other values of {[decode(key) for key in keys]}" if keys else ""


def _newest_values(taken: Sequence[Taken]) -> dict[bytes, bytes]:
    found = {}
    for each in taken:
        # Newer versions of a key come later in this order.
        for (family, key), record in sorted(each.records.items(), reverse=True):
            if family == "write" and each.has(key[1:-8]):
                found[key[1:-8]] = record[record.rindex(b"v") :]
    return found
